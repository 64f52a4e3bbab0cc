"""Members with a record store, and the calls that the tests make."""

import base64
import json
import re
import subprocess
import urllib.error
import urllib.parse
import urllib.request
import uuid

import launch
from launch import TENURE, WAIT, environment, until

# The number of records in a file, which is also the smallest window.
FILE = 1024
MINUTE = 60_000
HOUR = 3_600_000
UNAVAILABLE = "STORE_UNAVAILABLE"
STALLED = "STORE_STALLED"
# The exit code of a command that gets STORE_UNAVAILABLE.
TRY_AGAIN = 75


def store_flags(url, window=FILE):
    return [f"--record-store={url}", f"--record-store-window={window}"]


def tenure(*words, check=True, **variables):
    """Runs a command. `stdout` includes its standard error."""
    output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    done = subprocess.run([TENURE, *words], env=environment(**variables), timeout=2 * WAIT, **output)
    assert done.returncode == 0 or not check, f"tenure {words}: {done.stdout}"
    return done


class Member(launch.Member):
    variables = ()
    login = None
    """The `user:password` that calls send."""

    def command(self):
        return ["env", *self.variables, *super().command()]

    def restart(self, url, window=FILE):
        """Restarts with another store, or with none."""
        self.kill()
        self.flags = [flag for flag in self.flags if not flag.startswith("--record-store")]
        if url:
            self.flags += store_flags(url, window)
        return self.start()

    def run(self, *words, **options):
        return tenure(*words, TENURE_ENDPOINTS=self.endpoint, **options)

    def store(self, *words, check=True):
        """Runs `tenure store`. Like `decide`, it waits until the store responds."""

        def decided():
            done = self.run("store", *words, check=False)
            return done.returncode != TRY_AGAIN and done

        done = self.until(decided, f"the store to serve {words}")
        assert done.returncode == 0 or not check, done.stdout
        return done

    def open(self, path, **fields):
        url = f"http://{self.endpoint}/v1/{path}"
        body = None
        if ":" in path or path == "batch":
            body = json.dumps(fields).encode()
        else:
            url += "?" + urllib.parse.urlencode(fields)

        request = urllib.request.Request(url, body, {"content-type": "application/json"})
        if self.login:
            credentials = base64.b64encode(self.login.encode()).decode()
            request.add_header("authorization", f"Basic {credentials}")

        try:
            return urllib.request.urlopen(request, timeout=WAIT)
        except urllib.error.HTTPError as error:
            return error

    def send(self, path, **fields):
        """Makes one request, and returns its reply or its error."""
        with self.open(path, **fields) as response:
            return json.load(response)

    def decide(self, path, **fields):
        """Like `send`, but waits for the store: on a busy machine, any lookup can time out, and a
        member that has just started may not have checked the store yet."""

        def decided():
            reply = self.send(path, **fields)
            if reply.get("code") in (UNAVAILABLE, "RATE_LIMITED"):
                raise ConnectionError(reply["detail"])
            return [reply]  # An empty reply would count as false.

        return self.until(decided, f"the store to serve {path}")[0]

    def call(self, path, **fields):
        reply = self.decide(path, **fields)
        assert "code" not in reply, reply
        return reply

    def begin(self, key, **fields):
        return self.call("idempotency:begin", key=key, attempt_ttl_ms=HOUR, **fields)

    def pay(self, key, scope="", namespace=None, body=None, **fields):
        """Begins and completes a key that must be new. Returns its effect key."""
        name = {"key": key, "scope": scope, "namespace": namespace}
        granted = self.begin(**name, **fields)["granted"]

        result = {"body": body or f"paid {key}"}
        self.call("idempotency:complete", **name, attempt=granted["attempt"], result=result)
        return granted["effect_key"]

    def record(self, key, **fields):
        return self.call("idempotency:get", key=key, **fields)["record"]

    def pages(self, path, **fields):
        page = self.call(path, **fields)
        yield page
        while page.get("next"):
            page = self.call(path, **fields, after=page["next"])
            yield page

    def keys(self, **fields):
        pages = self.pages("idempotency", limit=1000, **fields)
        return sorted(record["key"] for page in pages for record in page.get("records", []))

    def search(self, key, kind="records", **fields):
        return [match for page in self.pages("search", key=key, **fields) for match in page.get(kind, [])]

    def once(self, keys, namespace=None, **fields):
        """Stores a record for each key, and returns the keys that were new."""
        new = []
        for start in range(0, len(keys), 64):
            batch = keys[start : start + 64]
            ops = [{"once": {"record": {"key": key, "result": {"body": f"paid {key}"}, **fields}}} for key in batch]

            replies = self.call("txn:run", then=ops, namespace=namespace)["replies"]
            new += [key for key, reply in zip(batch, replies, strict=True) if not reply["once"].get("already_done")]
        return new

    def fill(self, files, **fields):
        keys = [f"filler-{uuid.uuid4().hex}" for _ in range(files * FILE)]
        assert self.once(keys, **fields) == keys
        return keys

    def evict(self, **fields):
        """Pushes all finished records out of the smallest window. Returns the keys that it adds."""
        keys = self.fill(2, **fields)
        self.await_drop()
        return keys

    def await_drop(self, window=FILE):
        def is_dropped():
            status = self.call("record-store")
            if status["problem"]:
                raise ConnectionError(status["problem"])

            is_all_copied = not int(status["uncopied_records"])
            return is_all_copied and int(status["member_records"]) < window + FILE

        self.until(is_dropped, "old records to leave the members")

    def count(self, field):
        return int(self.call("record-store").get(field, 0))

    def problems(self):
        problems = self.status()["health"].get("problems", [])
        return {
            problem["kind"]: "{member}: {text}".format(**problem)
            for problem in problems
            if problem["kind"] in (UNAVAILABLE, STALLED)
        }

    def await_problem(self, kind, pattern="."):
        """Waits until the status reports a problem with a matching text, and returns the text."""

        def reported():
            problems = self.problems()
            if not re.search(pattern, problems.get(kind, "")):
                raise ConnectionError(problems)
            return problems[kind]

        return self.until(reported, f"{kind} with `{pattern}`")

    def await_health(self):
        until(lambda: not self.problems(), "the store's problems to end")

    def follow(self, text, command):
        """Runs a command that `text` must recommend."""
        assert f"`tenure {command}`" in text
        return self.store(*command.split()[1:])

    def assert_needs_accept_loss(self, command):
        refused = self.store(command, check=False)
        assert refused.returncode and "--accept-loss" in refused.stdout, refused.stdout

    def assert_paid(self, *keys, **fields):
        for key in keys:
            reply = self.begin(key, **fields)
            assert "replay" in reply and reply["replay"]["result"]["body"] == f"paid {key}", reply

    def assert_refuses(self, *keys):
        for key in keys:
            reply = self.send("idempotency:begin", key=key)
            assert reply.get("code") == UNAVAILABLE, reply
            assert reply["retryable"] and reply["outcome"] == "not_applied"


class Cluster(launch.Cluster):
    MEMBER = Member


class Backup(Member):
    """`tenure backup run`, which stores into `data`."""

    def command(self):
        return [TENURE, "backup", "run", self.data, *self.flags]
