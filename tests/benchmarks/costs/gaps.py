"""Uses that have a floor of their own: the same job without protection, or in its easiest shape."""

import contextlib
import functools
import http.client
import http.server
import pathlib
import re
import tempfile
import threading
import time
from collections.abc import Callable, Iterator

import psycopg

import launch
from database import Postgres
from measure import LONG_WAIT, Inputs, Program, Row, Server, cost, least, new_name, post, running

FORM = "application/x-www-form-urlencoded"
BODY_MAX = 16_000_000
# For how long a program that only waits is watched, in seconds.
PERIOD = 10

type Measurement = Callable[[Inputs, Server], Iterator[Row]]


def with_server(measurement: Measurement) -> Callable[[Inputs], Iterator[Row]]:
    @functools.wraps(measurement)
    def run(inputs: Inputs) -> Iterator[Row]:
        with contextlib.ExitStack() as stack:
            yield from measurement(inputs, Server(stack))

    return run


# ---- Requests ----


class Shop(http.server.BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response(201)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


def request_cost(pid: int, address: str, path: str, body: bytes, **headers: str) -> float:
    with contextlib.closing(http.client.HTTPConnection(address, timeout=LONG_WAIT)) as connection:
        return least(lambda: cost(lambda: post(connection, path, body, **headers), pid))


def listens(address: str) -> bool:
    with contextlib.closing(http.client.HTTPConnection(address)) as connection:
        connection.connect()
    return True


@with_server
def gate(inputs: Inputs, server: Server) -> Iterator[Row]:
    shop = server.stack.enter_context(http.server.ThreadingHTTPServer(("127.0.0.1", 0), Shop))
    threading.Thread(target=shop.serve_forever, daemon=True).start()
    server.stack.callback(shop.shutdown)

    address = launch.reserve_address()
    flags = "--listen", address, "--admin-listen", "127.0.0.1:0", "--service", "shop"
    pid = server.stack.enter_context(server.start("gate", f"http://127.0.0.1:{shop.server_port}", *flags)).pid
    launch.until(lambda: listens(address), "the gate")

    sizes = inputs.sizes(100_000, 15_000_000, BODY_MAX)
    for use, kind, make in (
        ("a form (bytes)", FORM, lambda size: b"a=1&" * (size // 4)),
        ("a JSON request (bytes)", "application/json", lambda size: inputs.document(size).encode()),
    ):
        bodies = [make(size) for size in sizes]
        costs = [request_cost(pid, address, "/", body, content_type=kind) for body in bodies]
        floor = request_cost(pid, address, "/", bodies[1], content_type=kind, idempotency_key="")

        [peak] = re.findall(r"VmHWM:\s+(\d+)", pathlib.Path(f"/proc/{pid}/status").read_text())
        yield Row(use, "gate", sizes, costs, floor, f"without a key; peak memory {int(peak) >> 10} MiB")


@with_server
def middleware(inputs: Inputs, server: Server) -> Iterator[Row]:
    sizes = inputs.sizes(10_000, 1_000_000, BODY_MAX)
    bodies = [inputs.document(size).encode() for size in sizes]

    for language in "Python", "TypeScript", "Go":
        program, port = Program(server, language), launch.reserve_port()
        program.do("serve", "shop", port)
        address = f"127.0.0.1:{port}"
        launch.until(functools.partial(listens, address), "the application")

        costs = [request_cost(program.pid, address, "/protected", body) for body in bodies]
        floor = request_cost(program.pid, address, "/plain", bodies[1])
        yield Row("a JSON request (bytes)", language, sizes, costs, floor, "the route without the middleware")


@with_server
def go_json(inputs: Inputs, server: Server) -> Iterator[Row]:
    program = Program(server, "Go")
    file = pathlib.Path(server.stack.enter_context(tempfile.TemporaryDirectory()), "document.json")

    def job_cost(job: str, size: int) -> float:
        file.write_text(inputs.document(size))
        return least(lambda: cost(lambda: program.do(job, new_name(), size, str(file)), program.pid))

    sizes = inputs.sizes(2_000, 200_000, 250_000)
    costs = [job_cost("first", size) for size in sizes]
    yield Row("20 × OnceJSON (bytes)", "Go", sizes, costs, job_cost("json", sizes[1]), "encoding and decoding")


# ---- Guards ----


def guarded_database(server: Server) -> tuple[str, psycopg.Connection]:
    url = server.stack.enter_context(Postgres()).admin_url
    database = server.stack.enter_context(psycopg.connect(url, autocommit=True))
    database.execute(server.command("guard", "sql", "postgres").encode())
    return url, database


@with_server
def guards(inputs: Inputs, server: Server) -> Iterator[Row]:
    url, database = guarded_database(server)

    def statement_cost(statement: str, rows: int, is_protected: bool) -> float:
        table = f"t{new_name()}"
        database.execute(f"create table {table} as select id, 0 as stock from generate_series(1, {rows}) id".encode())
        if is_protected:
            database.execute("select tenure_protect(%s, %s)", (table, table))
            statement = f"begin; select tenure_fence('TABLE', 34); {statement}; commit"

        return cost(lambda: database.execute(statement.replace("TABLE", table).encode()), database.info.backend_pid)

    def row(use: str, sizes: tuple[int, int], plain: str, fenced: str = "") -> Row:
        def of(statement: str, rows: int, is_protected: bool) -> float:
            return least(lambda: statement_cost(statement.replace("ROWS", str(rows)), rows, is_protected))

        costs = [of(fenced or plain, rows, not fenced) for rows in sizes]
        return Row(use, "PostgreSQL", sizes, costs, of(plain, sizes[1], False), "without a guard")

    update = "update TABLE set stock = 4"
    copy = "copy TABLE (id) from program 'seq ROWS'"
    fenced = f"{update} where tenure_fence('TABLE', 34) = 34"
    yield row("the fence inside `where` (rows)", inputs.sizes(1_000, 16_000), update, fenced)

    sizes = inputs.sizes(2_000, 100_000)
    yield row("update a protected table (rows)", sizes, update)
    yield row("copy into a protected table (rows)", sizes, copy)

    # A dump keeps its snapshot, and with it every old version of the fence's row.
    with psycopg.connect(url) as dump:
        dump.execute("set transaction isolation level repeatable read; select from tenure_fence")
        database.execute("do $$ begin for n in 1..2000 loop perform tenure_fence('other', n); commit; end loop; end $$")
        yield row("the update beside a dump (rows)", sizes, update)
        yield row("the copy beside a dump (rows)", sizes, copy)


@with_server
def relay(inputs: Inputs, server: Server) -> Iterator[Row]:
    url, database = guarded_database(server)
    pid = server.stack.enter_context(server.start("relay", "--database", url, "--admin-listen", "127.0.0.1:0")).pid

    def relay_rows(rows: int, queues: int) -> None:
        insert = (
            "insert into tenure_outbox (queue, payload) select %s::text || n %% %s, 'x' from generate_series(1, %s) n"
        )
        database.execute(insert, (new_name(), queues, rows))
        while database.execute("select from tenure_outbox limit 1").rowcount:
            time.sleep(0.1)

    # The relay has opened its connections after its first row.
    relay_rows(1, 1)
    others = "select pid from pg_stat_activity where backend_type = 'client backend' and pid <> pg_backend_pid()"
    pids = [pid, server.pid, *(backend for (backend,) in database.execute(others))]

    def rows_cost(rows: int, queues: int) -> float:
        return least(lambda: cost(lambda: relay_rows(rows, queues), *pids))

    sizes = inputs.sizes(50, 1_000)
    costs = [rows_cost(5 * queues, queues) for queues in sizes]
    yield Row("5 rows for each queue (queues)", "relay", sizes, costs, rows_cost(5 * sizes[1], 1), "all in one queue")


# ---- Waiting ----


def waiting(inputs: Inputs) -> Iterator[Row]:
    def idle_cost(job: str, language: str, size: int) -> float:
        with contextlib.ExitStack() as stack:
            server = Server(stack)
            server.call("locks:acquire", name="held", ttl_ms=600_000)
            program = Program(server, language)
            program.do(job, "held", size)
            time.sleep(2)
            return cost(lambda: time.sleep(PERIOD), program.pid, server.pid)

    sizes = inputs.sizes(50, 500)
    uses = [("wait", "Python", "wait for 10 s (threads)")]
    uses += [("hold", language, "hold for 10 s (locks)") for language in ("Python", "TypeScript", "Go")]
    for job, language, use in uses:
        costs = [idle_cost(job, language, size) for size in sizes]
        yield Row(use, language, sizes, costs, idle_cost(job, language, 1), "only one")


# ---- Commands ----


@with_server
def processes(inputs: Inputs, server: Server) -> Iterator[Row]:
    def jobs_cost(others: int) -> float:
        queue = new_name()
        server.enqueue(queue, 100)
        with contextlib.ExitStack() as stack:
            for _ in range(others):
                stack.enter_context(running("sleep", str(LONG_WAIT)))

            def work() -> None:
                with server.start("queue", "work", queue, "true") as worker:
                    server.await_done(queue, 100)
                    worker.terminate()
                    worker.wait()

            return cost(work)

    sizes = inputs.sizes(50, 1_200)
    costs = [least(functools.partial(jobs_cost, others)) for others in sizes]
    yield Row("100 jobs beside others (processes)", "shell", sizes, costs, least(lambda: jobs_cost(0)), "alone")


@with_server
def decisions(inputs: Inputs, server: Server) -> Iterator[Row]:
    def decisions_cost(count: int, in_batches: bool = False) -> float:
        keys = [{"key": new_name()} for _ in range(count)]
        begun = server.batch("idempotency:begin", keys)
        attempts = [{**key, "attempt": reply["granted"]["attempt"]} for key, reply in zip(keys, begun, strict=True)]
        server.batch("idempotency:fail", ({**it, "unknown": True, "reason": "timeout"} for it in attempts))

        if in_batches:
            releases = [{**it, "release": True} for it in attempts]
            return cost(lambda: server.batch("idempotency:reconcile", releases), server.pid)
        return cost(
            lambda: server.command("once", "reconcile-all", "release", "--contains", "timeout", "--yes"), server.pid
        )

    sizes = inputs.sizes(100, 5_000)
    costs = [least(functools.partial(decisions_cost, count)) for count in sizes]
    floor = least(lambda: decisions_cost(sizes[1], in_batches=True))
    yield Row("reconcile-all (keys)", "shell", sizes, costs, floor, "the server alone, with batches")


def job_lists(inputs: Inputs) -> Iterator[Row]:
    def list_cost(jobs: int, queues: int) -> float:
        with contextlib.ExitStack() as stack:
            server = Server(stack)
            server.batch(
                "queues:enqueue", ({"queue": f"q{n % queues}", "jobs": [{"payload": "x"}]} for n in range(jobs))
            )
            return least(lambda: cost(lambda: server.command("queue", "jobs", "--limit", str(jobs)), server.pid))

    sizes = inputs.sizes(100, 5_000)
    costs = [list_cost(queues, queues) for queues in sizes]
    yield Row("queue jobs, one in each (queues)", "shell", sizes, costs, list_cost(sizes[1], 1), "all in one queue")


@with_server
def scopes(inputs: Inputs, server: Server) -> Iterator[Row]:
    def command_cost(*arguments: str) -> float:
        return least(lambda: cost(lambda: server.command("once", *arguments, "--scope", "rare"), server.pid))

    server.call("idempotency:once", scope="rare", key="wanted")
    sizes, costs, stored = inputs.sizes(2_000, 100_000), [], 0
    for size in sizes:
        result = {"body": "x" * 1_000}
        server.batch(
            "idempotency:once", ({"scope": "shop", "key": new_name(), "result": result} for _ in range(stored, size))
        )
        stored = size
        costs.append(command_cost("list"))

    yield Row("once list --scope (other keys)", "shell", sizes, costs, command_cost("get", "wanted"), "once get")


ALL = gate, middleware, go_json, guards, relay, waiting, processes, decisions, job_lists, scopes
