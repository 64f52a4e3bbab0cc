"""The queues of client.py whose jobs have a key and three steps: on Tenure, Restate and DBOS.

Each is made for a number of slots, and `enqueue_many` adds the jobs with that many callers. The
peers import their libraries only when they are used.
"""

import asyncio
import http.client
import json
import threading
import time

import tenure

from launch import reserve_port

STEPS = ["stock", "charge", "mail"]


def key_of(payload):
    return f"order-{payload['id']}"


def in_thread(function):
    thread = threading.Thread(target=function, daemon=True)
    thread.start()
    return thread


def in_threads(count, payloads, call):
    remaining = iter(payloads)

    def caller():
        for payload in remaining:
            call(payload)

    for thread in [in_thread(caller) for _ in range(count)]:
        thread.join()


def run_until_stopped(worker, run):
    thread = in_thread(run)

    def stop():
        worker.stop()
        thread.join()

    return stop


class TenureQueue:
    def __init__(self, address, slots):
        self.client, self.slots = tenure.Client(address), slots

    def enqueue_many(self, payloads):
        in_threads(self.slots, payloads, lambda it: self.client.enqueue("bench", it, key=key_of(it)))

    def start_worker(self, slots, handle):
        def handler(job):
            for name in STEPS:
                job.step(name, lambda _: 1)
            handle(job.json())

        worker = self.client.worker("bench", handler, concurrency=slots)
        return run_until_stopped(worker, worker.run)


class TenureAsyncioQueue:
    def __init__(self, address, slots):
        self.address, self.slots = address, slots

    def enqueue_many(self, payloads):
        remaining = iter(payloads)

        async def caller(client):
            for payload in remaining:
                await client.enqueue("bench", payload, key=key_of(payload))

        async def all_callers():
            async with tenure.AsyncClient(self.address) as client:
                await asyncio.gather(*(caller(client) for _ in range(self.slots)))

        asyncio.run(all_callers())

    def start_worker(self, slots, handle):
        async def step(_):
            return 1

        async def handler(job):
            for name in STEPS:
                await job.step(name, step)
            handle(job.json())

        worker = tenure.AsyncClient(self.address).worker("bench", handler, concurrency=slots)
        return run_until_stopped(worker, lambda: asyncio.run(worker.run()))


class DbosQueue:
    """The callers run the workflows themselves, which costs DBOS less than one of its queues."""

    def __init__(self, address, _slots):
        import dbos

        steps = [dbos.DBOS.step(name=name)(lambda: 1) for name in STEPS]

        @dbos.DBOS.workflow()
        def workflow(payload):
            for step in steps:
                step()
            self.handle(payload)

        def run(payload):
            with dbos.SetWorkflowID(key_of(payload)):
                workflow(payload)

        self.run = run
        config = {
            "name": "bench",
            "application_version": "1",
            "system_database_url": f"postgresql://postgres@{address}/postgres",
            "db_engine_kwargs": {"pool_pre_ping": False},
            "log_level": "ERROR",
        }
        dbos.DBOS(config=config)
        dbos.DBOS.launch()

    def enqueue_many(self, payloads):
        self.backlog = payloads

    def start_worker(self, slots, handle):
        self.handle = handle
        return in_thread(lambda: in_threads(slots, self.backlog, self.run)).join


class RestateQueue:
    """Restate calls its handlers at once. They wait at a gate, so that a backlog forms."""

    def __init__(self, addresses, slots):
        import restate
        import uvloop
        from granian.server.embed.asyncio import Server

        self.ingress, admin = addresses.split(",")
        self.slots, self.connections = slots, threading.local()
        self.loop, self.gate = uvloop.new_event_loop(), asyncio.Event()
        service = restate.Service("bench")

        async def step():
            return 1

        @service.handler()
        async def job(context, payload: dict):
            await self.gate.wait()
            for name in STEPS:
                await context.run_typed(name, step)
            self.handle(payload)

        port = reserve_port()

        async def serve():
            await Server(restate.app([service]), port=port, interface="asginl", http="2", log_enabled=False).serve()

        in_thread(lambda: self.loop.run_until_complete(serve()))
        self.post(http.client.HTTPConnection(admin), "/deployments", {"uri": f"http://127.0.0.1:{port}"}, {})

    def post(self, connection, path, body, headers):
        """Repeats the request until it succeeds, because Restate refuses some while it starts."""
        while True:
            connection.request("POST", path, json.dumps(body).encode(), {"content-type": "application/json", **headers})
            response = connection.getresponse()
            response.read()
            if response.status < 300:
                return
            time.sleep(0.2)

    def enqueue(self, payload):
        if not hasattr(self.connections, "own"):
            self.connections.own = http.client.HTTPConnection(self.ingress)
        self.post(self.connections.own, "/bench/job/send", payload, {"idempotency-key": key_of(payload)})

    def enqueue_many(self, payloads):
        in_threads(self.slots, payloads, self.enqueue)

    def start_worker(self, _slots, handle):
        self.handle = handle
        self.loop.call_soon_threadsafe(self.gate.set)
        return self.gate.clear


QUEUES = {"tenure": TenureQueue, "tenure-asyncio": TenureAsyncioQueue, "dbos": DbosQueue, "restate": RestateQueue}
