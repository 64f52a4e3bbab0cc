"""The outside world of a cell: a provider that counts effects."""

import collections
import concurrent.futures
import contextlib
import http.server
import json
import threading

from recipes import DECLINED, KEYED, UNKEYED, Job


class Provider(http.server.ThreadingHTTPServer):
    """Counts the effects of each step. The first call of `step` waits until the mishap has set
    `first_status`. In a recipe without steps, all calls belong to the step `None`."""

    def __init__(self, recipe, step):
        super().__init__(("127.0.0.1", 0), ProviderRequest)
        self.url, self.step = f"http://127.0.0.1:{self.server_port}", step
        self.kinds = recipe.all_steps() if isinstance(recipe, Job) else {None: KEYED if recipe.has_keys else UNKEYED}
        self.calls, self.effects, self.lock = [], [], threading.Lock()
        self.first_status = concurrent.futures.Future()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def take_effect(self, step, key):
        if self.kinds.get(step) == DECLINED:
            return
        with self.lock:
            if not (self.kinds.get(step) == KEYED and key and (step, key) in self.effects):
                self.effects.append((step, key))

    def counts(self):
        return collections.Counter(step for step, _ in self.effects)

    def status(self, action, key):
        step = None if None in self.kinds else action
        with self.lock:
            is_first = step == self.step and not self.calls
            if is_first:
                self.calls.append(key)

        if is_first:
            status = self.first_status.result()
        else:
            self.take_effect(step, key)
            status = 200
        return 402 if status == 200 and self.kinds.get(step) == DECLINED else status


class ProviderRequest(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if status := self.server.status(self.path[1:], body.get("key", "")):
            self.respond(status, {"id": "receipt"})

    def do_GET(self):
        key = self.path.removeprefix("/find?key=")
        self.respond(200, {"data": [{"id": "receipt"} for _, it in self.server.effects if it == key]})

    def respond(self, status, value):
        body = json.dumps(value).encode()
        with contextlib.suppress(ConnectionError):
            self.wfile.write(b"HTTP/1.0 %d \r\nContent-Length: %d\r\n\r\n%s" % (status, len(body), body))
