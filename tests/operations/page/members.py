"""Members and clusters with calls of their API, for the tests of the page."""

import http.client
import itertools
import json
import threading
import urllib.parse
import uuid

import launch
from launch import UNREACHABLE, WAIT, until

# The TTL of whatever must not expire during the tests, in ms.
HOUR = 3_600_000


class ApiError(Exception):
    """A call was refused; `problem` is the response."""

    def __init__(self, problem):
        super().__init__(problem.get("detail"))
        self.problem = problem
        self.code = problem.get("code")


class Calls:
    """Calls to a member or a cluster, which define `send`."""

    def call(self, call, **message):
        """`call("locks:acquire", name="a", session=7)` returns the response, or raises `ApiError`."""
        return self.send("POST", f"/v1/{call}", message)

    def get(self, path, **fields):
        """`get("locks", prefix="jobs/")` is a GET with a query."""
        return self.send("GET", f"/v1/{path}?{urllib.parse.urlencode(fields)}", None)

    def batch(self, call, messages):
        """Makes one call for each message, and returns the responses."""
        calls = [{"path": f"/v1/{call}", "body": body, "idempotency_key": str(uuid.uuid4())} for body in messages]
        parts = (self.call("batch", calls=calls[at : at + 100]) for at in range(0, len(calls), 100))
        replies = [reply for part in parts for reply in part["replies"]]
        assert not [reply for reply in replies if reply["status"] >= 400]
        return [reply["body"] for reply in replies]

    def put(self, key, value):
        return self.call("kv:put", key=key, value=value)

    def wait(self, call, **message):
        """Sends a call that waits, and returns when it is in the queue. The response is not read."""
        before = self.waiters()
        connection = http.client.HTTPConnection("127.0.0.1", self.port)
        headers = {"content-type": "application/json", "idempotency-key": str(uuid.uuid4())}
        connection.request("POST", f"/v1/{call}", json.dumps(message), headers)
        self.open.append(connection)
        until(lambda: self.waiters() > before, f"{call} to wait")

    def waiters(self):
        return int(self.get("status")["waiters"])


class Member(launch.Member, Calls):
    DEFAULTS = {"--bcrypt-cost": 4, "--auth-token-ttl": "1h"}

    def __init__(self, *flags, label="test", **options):
        super().__init__(*flags, *(["--label", label] if label else []), **options)
        self.token, self.open = None, []

    @property
    def port(self):
        return self.port_of("--listen")

    @property
    def url(self):
        return f"http://{self.endpoint}/"

    def log_in(self, user, password):
        """Makes all further calls as this user."""
        self.token = self.call("access:login", user=user, password=password)["token"]

    def send(self, verb, path, message):
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=WAIT)
        try:
            body = None if message is None else json.dumps(message)
            headers = {"content-type": "application/json", "idempotency-key": str(uuid.uuid4())} if body else {}
            if path == "/v1/batch":
                del headers["idempotency-key"]
            if self.token:
                headers["authorization"] = f"Bearer {self.token}"
            connection.request(verb, path, body, headers)
            response = connection.getresponse()
            text = response.read()
            if response.status >= 400:
                raise ApiError(json.loads(text))
            return json.loads(text)
        finally:
            connection.close()


class Cluster(launch.Cluster, Calls):
    """Calls go to the first running member."""

    MEMBER = Member

    def __init__(self, size=3, *flags, label="production"):
        super().__init__(size, *flags, label=label)
        self.pids, self.open, self.over, self.threads = itertools.count(4_000), [], threading.Event(), []

    def close(self):
        self.over.set()
        for thread in self.threads:
            thread.join()
        super().close()

    def send(self, verb, path, message):
        return next(member for member in self if member.running).send(verb, path, message)

    @property
    def url(self):
        return self[0].url

    @property
    def port(self):
        return self[0].port

    def run(self, work, every):
        """Repeats `work` in the background."""

        def loop():
            while not self.over.wait(every):
                try:
                    work()
                except (ApiError, *UNREACHABLE):
                    pass  # A member is down, or a test has changed something that the background work needs.

        thread = threading.Thread(target=loop, daemon=True)
        thread.start()
        self.threads.append(thread)

    def session(self, host, command, verb="lock"):
        """A session like those of the command line."""
        metadata = {"command": command, "host": host, "pid": str(next(self.pids))}
        return self.call("sessions:create", ttl_ms=HOUR, name=f"tenure {verb}", metadata=metadata)["id"]

    def hold(self, name, host="web-1", command="./work.sh", **more):
        """Takes a lock under a new session, and returns the grant."""
        return self.call("locks:acquire", name=name, session=self.session(host, command, f"lock {name}"), **more)
