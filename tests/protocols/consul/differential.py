"""Sends the same seeded programs to Consul v1.16.3 and to Tenure, and compares every response.

Status, body and headers must be equal, except that:

- Indexes are compared by their order, and sessions by the order in which they were created.
- If a read finds nothing, or reads sessions, its index only must not be 0 and must not go back.
- An error sentence may continue after Consul's words, and may omit `raft apply failed: ` and Go's
  `time: invalid duration`. For 400, 404, 405 and 413, any sentence will do.
- Where Consul returns 500 to a number or a duration that it cannot parse, Tenure may return 400.
- A transaction with an unknown verb or without a key may get 400 instead of 409.
- A transaction that only reads may respond without Consul's undocumented fields, such as `Backend`.

Consul redirects paths with `//`, so only transactions use such keys here.
TENURE and CONSUL are the paths of the binaries.
"""

import argparse
import base64
import functools
import json
import random
import re
from urllib.parse import quote

from cluster import Cluster, Consul, request
from results import run_all

STEPS = 150
NAMES = ["a", "b", "a/b", "a/c", "a/b/c", "a/", "ab", "b/a"]
ODD_NAMES = ["a b#c", "a%2Fb", "ü/é", "A", "a+b", "a?b=c&d", "a/.x", 'a"\\<b>', "a-b-c"]
PREFIXES = ["", "a", "a/", "a/b", "b", "c", "ü"]
VALUES = [b"", b"1", b"1", b"2", b"\x00\xff\xfe", b'{"a": "<b>"}', b"x" * 3000]
FLAGS = [0, 0, 1, 42, 2**63, 2**64 - 1]
READS = ["get", "get-or-empty", "get-tree", "check-index", "check-session", "check-not-exists"]
WRITES = ["set", "set", "cas", "lock", "unlock", "delete", "delete-tree", "delete-cas"]
NO_SESSION = "00000000-1111-2222-3333-444444444444"
HEADERS = ["X-Consul-KnownLeader", "Allow"]
RAW_HEADERS = ["X-Content-Type-Options", "Content-Security-Policy"]
INDEX_IN_TEXT = re.compile(r"(?:(?<=current modify index )|(?<=\d != ))\d+")
UNDOCUMENTED = [
    "Index",
    "LastContact",
    "KnownLeader",
    "ConsistencyLevel",
    "NotModified",
    "Backend",
    "ResultsFilteredByACLs",
]
MALFORMED = re.compile("unknown KV verb|Must provide key")
INTERNALS = re.compile("^(raft )?apply failed: |time: invalid duration.*")
UNPARSED = re.compile(r"strconv\.Parse|Session TTL '.*' invalid")


class Program:
    """The requests of one seed for one server, with that server's own sessions and indexes."""

    def __init__(self, server, seed):
        self.server, self.rng, self.base = server, random.Random(seed), f"s{seed}/"
        self.sessions, self.indexes, self.modified, self.holders = [], [0], {}, {}
        self.live, self.written = [], None
        # Use few keys, so that requests conflict.
        self.names = self.rng.sample(NAMES, self.rng.randint(2, 5)) + self.rng.sample(ODD_NAMES, 1)

    def key(self):
        return self.base + self.rng.choice(self.names)

    def prefix(self):
        return self.base + self.rng.choice(PREFIXES)

    def session(self, key=None):
        likely = self.live[-3:] * 4 + self.holders.get(key, []) * 8
        return self.rng.choice([*likely, *self.sessions[:1], NO_SESSION])

    def index(self, key):
        last = self.modified.get(key, 0)
        return self.rng.choice([last, last, last, 0, self.rng.choice(self.indexes), 2**40])

    def next(self):
        written, self.written = self.written, None
        if written and self.rng.random() < 0.5:
            return "GET", f"/v1/kv/{quote(written)}", None
        if len(self.live) < 2:
            return self.create_session()
        kinds = {
            self.put: 10,
            self.get: 3,
            self.list: 5,
            self.delete: 2,
            self.transaction: 6,
            self.create_session: 0.5,
            self.use_session: 3,
            self.bad: 1.5,
        }
        return self.rng.choices(list(kinds), list(kinds.values()))[0]()

    def put(self):
        key, pick = self.key(), self.rng.choice
        self.written = key
        acquire, release = f"acquire={self.session(key)}", f"release={self.session(key)}"
        query = [
            pick(["", "", f"cas={self.index(key)}", acquire, acquire, release]),
            pick(["", "", f"flags={pick(FLAGS)}"]),
        ]
        return "PUT", f"/v1/kv/{quote(key)}?{'&'.join(filter(None, query))}", pick(VALUES)

    def get(self):
        query = self.rng.choice(["", "", "", "raw", "stale", "consistent", "dc=dc1", "pretty"])
        return "GET", f"/v1/kv/{quote(self.key())}?{query}", None

    def list(self):
        query = self.rng.choice(
            [
                "recurse",
                "recurse",
                "recurse=true",
                "recurse&raw",
                "keys",
                "keys&recurse",
                "keys&separator=/",
                "keys&separator=%2F",
                "keys&seperator=/",
                "keys&separator=b",
                "keys&separator=-b-",
                "keys&separator=",
                "recurse&separator=/",
            ]
        )
        prefix = self.prefix() if self.rng.random() < 0.9 else ""
        return "GET", f"/v1/kv/{quote(prefix)}?{query}", None

    def delete(self):
        key = self.key()
        return (
            "DELETE",
            "/v1/kv/"
            + self.rng.choice(
                [
                    quote(key),
                    quote(key),
                    f"{quote(key)}?cas={self.index(key)}",
                    f"{quote(key)}?cas={self.index(key)}",
                    f"{quote(self.prefix())}?recurse",
                ]
            ),
            None,
        )

    def transaction(self):
        verbs = self.rng.choice([READS, WRITES, WRITES + READS, ["set", "get-tree", "delete"]])
        count = self.rng.choice([1, 1, 2, 2, 3, 6])
        return "PUT", "/v1/txn", [self.operation(self.rng.choice(verbs)) for _ in range(count)]

    def operation(self, verb):
        key = self.prefix() if verb.endswith("tree") else self.key()
        if self.rng.random() < 0.03:
            key = self.base + "a//b"
        fields = {"Verb": verb, "Key": key}
        if verb in ("set", "cas", "lock", "unlock"):
            value = base64.b64encode(self.rng.choice(VALUES)).decode()
            fields |= {"Value": value or None, "Flags": self.rng.choice(FLAGS)}
        if verb in ("cas", "delete-cas", "check-index"):
            fields["Index"] = self.index(key)
        if verb in ("lock", "unlock", "check-session"):
            fields["Session"] = self.session(key)
        return {"KV": self.any_case(fields)}

    def any_case(self, fields):
        lower = self.rng.random() < 0.2
        return {name.lower() if lower else name: it for name, it in fields.items()}

    def create_session(self):
        # No delay or TTL is so short that it could end during a program.
        choices = {
            "Name": ["", "worker", "ü <x>"],
            "Behavior": ["release", "delete", "delete", ""],
            "LockDelay": ["0s", "0s", "0s", 0, "30s", 20, 25_000_000_000, "2m"],
            "TTL": ["", "30s", "90s", "1h", "24h", "0s"],
            "Node": [self.server.name],
            "NodeChecks": [[], ["serfHealth"]],
            "Checks": [[], ["serfHealth"]],
        }
        fields = {
            name: self.rng.choice(values)
            for name, values in choices.items()
            if self.rng.random() < (0.15 if "Checks" in name else 0.7)
        }
        body = self.any_case(fields) if self.rng.random() < 0.9 else None
        return "PUT", "/v1/session/create", body

    def use_session(self):
        session = self.session()
        method, path = self.rng.choice(
            [
                ("GET", f"info/{session}"),
                ("GET", "list"),
                ("GET", f"node/{self.server.name}"),
                ("GET", "node/unknown"),
                ("PUT", f"renew/{session}"),
                ("PUT", f"destroy/{session}"),
                ("PUT", f"destroy/{session}"),
            ]
        )
        return method, f"/v1/session/{path}", None

    def bad(self):
        key, session = self.key(), self.session()
        path, create = f"/v1/kv/{quote(key)}", "/v1/session/create"
        write = {"KV": {"Verb": "set", "Key": key, "Value": "eA=="}}
        return self.rng.choice(
            [
                ("GET", "/v1/kv/", None),
                ("PUT", "/v1/kv/", b"x"),
                ("DELETE", "/v1/kv/", None),
                ("POST", path, b"x"),
                ("GET", create, None),
                ("PUT", "/v1/session/list", None),
                ("GET", "/v1/txn", None),
                ("GET", "/v1/unknown", None),
                ("GET", f"{path}?stale&consistent", None),
                ("GET", f"{path}?index=x", None),
                ("GET", f"{path}?index=1&wait=x", None),
                ("GET", f"{path}?dc=other", None),
                ("PUT", f"{path}?flags=x", b"x"),
                ("PUT", f"{path}?flags=-1", b"x"),
                ("PUT", f"{path}?flags={2**64}", b"x"),
                ("PUT", f"{path}?cas=x", b"x"),
                ("PUT", f"{path}?cas=0&acquire={session}", b"x"),
                ("PUT", f"{path}?acquire={session}&release={session}", b"x"),
                ("PUT", f"{path}?acquire=", b"x"),
                ("PUT", f"{path}?release=", b"x"),
                ("PUT", path, bytes(512 * 1024 + 1)),
                ("DELETE", f"{path}?recurse&cas=1", None),
                ("DELETE", f"{path}?cas=x", None),
                ("PUT", create, b"{"),
                ("PUT", create, {"Name": 1}),
                ("PUT", create, {"Other": 1}),
                ("PUT", create, {"TTL": "1s"}),
                ("PUT", create, {"TTL": "25h"}),
                ("PUT", create, {"TTL": "x"}),
                ("PUT", create, {"LockDelay": "x"}),
                ("PUT", create, {"Behavior": "x"}),
                ("PUT", create, {"Node": "unknown"}),
                ("PUT", create, {"NodeChecks": ["unknown"]}),
                ("PUT", "/v1/session/renew/", None),
                ("PUT", "/v1/session/destroy/", None),
                ("GET", "/v1/session/info/", None),
                ("GET", "/v1/session/node/", None),
                ("PUT", "/v1/txn", b"["),
                ("PUT", "/v1/txn", {}),
                ("PUT", "/v1/txn", []),
                ("PUT", "/v1/txn", [write] * 129),
                ("PUT", "/v1/txn", [write, {"KV": {"Verb": "set", "Key": key, "Value": "!"}}]),
                ("PUT", "/v1/txn", [write, {"KV": {"Verb": "unknown", "Key": key}}]),
                ("PUT", "/v1/txn", [write, {"KV": {"Verb": "set", "Key": ""}}]),
                ("PUT", "/v1/txn", [write, {"KV": {"Verb": "lock", "Key": key}}]),
            ]
        )

    def run(self, method, path, body):
        """Sends the request. Returns the response, and its comparable form with the indexes
        separated out."""
        response = request(self.server.http, method, path, body)
        if path == "/v1/session/create" and response.status == 200:
            self.sessions.append(response.json["ID"])
            self.live.append(response.json["ID"])
        self.live = [it for it in self.live if path != f"/v1/session/destroy/{it}"]
        text, indexes = response.body.decode("latin-1"), []
        for at, session in enumerate(self.sessions):
            text = text.replace(session, f"session-{at:03}")
        # The error of a refused transaction can contain its own index, which Tenure later reuses.
        text = INDEX_IN_TEXT.sub("#", text)
        kind = response.headers.get("Content-Type", "").split(";")[0]
        form = {"status": response.status, **{name: response.headers[name] for name in HEADERS}}
        if response.status in (200, 409):
            form["X-Consul-LastContact"] = "X-Consul-LastContact" in response.headers
            form["Content-Type"] = kind
        if response.status == 200 and kind != "application/json":
            form |= {name: response.headers[name] for name in RAW_HEADERS}
        if response.status in (200, 409) and kind == "application/json":
            value = json.loads(text.encode("latin-1"))
            if path.startswith("/v1/session/") and isinstance(value, list):
                value.sort(key=lambda it: it["ID"])
            form["body"] = self.without_indexes(value, indexes)
        else:
            form["body"] = text
        return response, form, indexes

    def without_indexes(self, value, indexes):
        if isinstance(value, list):
            return [self.without_indexes(it, indexes) for it in value]
        if not isinstance(value, dict):
            return value
        if "Key" in value and "ModifyIndex" in value:
            self.modified[value["Key"]] = value["ModifyIndex"]
            holder = value.get("Session")
            self.holders[value["Key"]] = [self.sessions[int(holder[-3:])]] if holder else []
        for name in "CreateIndex", "ModifyIndex":
            if name in value:
                indexes.append(value[name])
                value[name] = "#"
        return {name: self.without_indexes(value[name], indexes) for name in sorted(value)}

    def clean_up(self):
        for session in self.sessions:
            self.server.put(f"/v1/session/destroy/{session}")
        self.server.delete("/v1/kv/?recurse")


def tolerate(wanted, got):
    """Removes from `got` the differences that the top of this file lists."""
    statuses = wanted["status"], got["status"]
    if isinstance(wanted["body"], dict) and isinstance(got["body"], dict):
        got["body"] |= {name: it for name, it in wanted["body"].items() if name in UNDOCUMENTED}
    if statuses == (500, 400) and UNPARSED.search(wanted["body"]):
        got.update(wanted)
    elif statuses == (409, 400) and MALFORMED.match(wanted["body"]["Errors"][0]["What"]):
        got.update(wanted)
    elif statuses == (500, 500):
        if INTERNALS.sub("", got["body"]).startswith(INTERNALS.sub("", wanted["body"]).strip()):
            got["body"] = wanted["body"]
    elif statuses == (409, 409) and isinstance(got["body"], dict):
        for theirs, ours in zip(wanted["body"]["Errors"], got["body"].get("Errors") or [], strict=False):
            if ours["What"].startswith(theirs["What"]):
                ours["What"] = theirs["What"]
    elif wanted["status"] in (400, 404, 405, 413) and wanted["body"] and got["body"]:
        got["body"] = wanted["body"]
    if 400 in statuses or statuses == (500, 500):
        got["X-Consul-KnownLeader"] = wanted["X-Consul-KnownLeader"]


def play(reference, tested, seed, monotonic):
    """Returns the steps so far, and the first difference as text or None."""
    theirs, ours = programs = Program(reference, seed), Program(tested, seed)
    pairs, newest, history = {(0, 0)}, {}, []
    try:
        for step in range(STEPS):
            method, path, body = sent = ours.next()
            original, wanted, their_indexes = theirs.run(*theirs.next())
            response, got, our_indexes = ours.run(*sent)
            history.append(f"  {step}: {method} {path} {body!r:.600} -> {response!r:.200}")
            tolerate(wanted, got)
            problem = "the responses differ" if wanted != got else None
            if method == "GET" and original.status in (200, 404) and not problem:
                if "X-Consul-Index" in original.headers:
                    index = int(response.headers.get("X-Consul-Index", 0))
                    if index < (newest.get(path, 1) if monotonic else 1):
                        problem = f"X-Consul-Index is {index}, after {newest.get(path)}"
                    newest[path] = index
                    if path.startswith("/v1/kv/") and original.body != b"[]":
                        if original.status == 200:
                            their_indexes.append(original.index)
                            our_indexes.append(index)
            for a, b in [] if problem else zip(their_indexes, our_indexes, strict=True):
                for c, d in pairs:
                    if (a < c, a == c) != (b < d, b == d):
                        problem = f"Consul's indexes {a} and {c} are {b} and {d} in Tenure"
                pairs.add((a, b))
                theirs.indexes.append(a)
                ours.indexes.append(b)
            if problem:
                return history, (
                    f"{problem}\n{history[-1]}\n"
                    f"  Consul: {wanted!r:.1500} {their_indexes}\n"
                    f"  Tenure: {got!r:.1500} {our_indexes}"
                )
        return history, None
    finally:
        for program in programs:
            program.clean_up()


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=200)
    parser.add_argument("--first", type=int, default=1)
    parser.add_argument("--history", action="store_true", help="show the steps of a failed seed")
    parser.add_argument("--self-test", action="store_true", help="compare Consul with Consul")
    args = parser.parse_args()

    def compare(seed):
        # In Consul, an index can go back after a tree was deleted.
        history, problem = play(reference[0], tested[0], seed, monotonic=not args.self_test)
        assert not problem, "\n".join([*history[:-1] * args.history, problem])

    with Consul() as reference, Consul() if args.self_test else Cluster() as tested:
        run_all(
            [
                (f"seed {seed}", f"--first {seed} --seeds 1", functools.partial(compare, seed))
                for seed in range(args.first, args.first + args.seeds)
            ]
        )


if __name__ == "__main__":
    main()
