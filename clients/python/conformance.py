"""The driver for the conformance suite: reads one call from each line, and writes its result.

`tests/clients/conformance` starts it. Its README describes the calls.
"""

import asyncio
import contextlib
import contextvars
import functools
import json
import logging
import os
import sys
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, as_completed
from dataclasses import asdict
from datetime import UTC, datetime, timedelta
from queue import Queue
from typing import Any

import tenure
from opentelemetry import context, trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

Args = dict[str, Any]

trace.set_tracer_provider(TracerProvider())
client = tenure.Client()
# The objects that calls have created, keyed by the name in each call's `as` field.
made: dict[str, Any] = {}
# Only a worker in the main thread gets SIGTERM. `None` means that the input has ended.
main_worker: Queue[Callable[[], None] | None] = Queue()


def session(a: Args) -> Any:
    return client.session(a["ttl_ms"] / 1000)


def lock(a: Args) -> Any:
    under = made[a["session"]] if "session" in a else None
    ttl = None if under else a["ttl_ms"] / 1000
    return client.lock(a["name"], ttl=ttl, wait=a["wait_ms"] / 1000, session=under).acquire()


def lead(a: Args) -> Any:
    ttl, wait = a["ttl_ms"] / 1000, a["wait_ms"] / 1000
    return client.leader(a["name"], a["value"], ttl=ttl, wait=wait).acquire()


class Block:
    """The block of a lock, which a thread keeps open."""

    def __init__(self, a: Args) -> None:
        self.may_end = threading.Event()
        self.entered: Future[int] = Future()
        self.ended: Future[None] = Future()

        outer = made[a["inside"]].context.copy() if "inside" in a else contextvars.Context()
        threading.Thread(target=outer.run, args=(self.hold, a), daemon=True).start()
        self.token = self.entered.result()

    def hold(self, a: Args) -> None:
        try:
            with client.lock(a["name"], ttl=a["ttl_ms"] / 1000) as held:
                self.context = contextvars.copy_context()
                self.entered.set_result(held.token)
                self.may_end.wait()
            self.ended.set_result(None)
        except Exception as error:
            (self.ended if self.entered.done() else self.entered).set_exception(error)

    def end(self) -> None:
        self.may_end.set()
        self.ended.result()


def write_unnamed(a: Args) -> None:
    """A write that does not name its lock."""
    writer = tenure.Client() if a.get("other_client") else client_of(a)
    key, value, fence = a["key"], a["value"], not a.get("unfenced")

    how = a.get("how", "put")
    if how == "delete":
        writer.delete(key, fence=fence)
    elif how == "update":
        writer.update(key, lambda text: value, fence=fence)
    elif how == "txn":
        writer.transaction(tenure.Transaction().put(key, value), fence=fence)
    else:
        writer.put(key, value, fence=fence)


def change_inside(a: Args) -> None:
    """A change other than a write of keys, which names no lock either."""
    name, how, fence = a["name"], a["how"], not a.get("unfenced")

    if how == "add":
        client.counter(name).add(fence=fence)
    elif how == "set":
        client.counter(name).set(10, fence=fence)
    elif how == "next":
        client.next(name, fence=fence)
    elif how == "enqueue":
        client.enqueue(name, "", key=a.get("key"), merge_key=a.get("merge_key"), fence=fence)
    elif how == "enqueue_many":
        jobs = [tenure.NewJob("", key=key or None) for key in a["keys"]]
        client.enqueue_many(name, jobs, fence=fence)
    else:
        client.reserve(name, key=a.get("key"), ttl=600, renew=False, fence=fence)


def retry_period(a: Args) -> float | None:
    return a["retry_for_ms"] / 1000 if "retry_for_ms" in a else None


class Warnings(logging.StreamHandler):  # type: ignore[type-arg]
    """Prints the client's warnings and errors, and keeps them for `log.warnings`."""

    def __init__(self) -> None:
        super().__init__()
        self.messages: list[str] = []
        self.setLevel(logging.WARNING)
        logging.getLogger("tenure").addHandler(self)

    def emit(self, record: logging.LogRecord) -> None:
        self.messages.append(record.getMessage())
        super().emit(record)

    def count(self, a: Args) -> Any:
        return {"count": sum(a["contains"] in message for message in self.messages)}


class Campaign:
    """A call of `run_as_leader` in a thread."""

    def __init__(self, a: Args) -> None:
        self.a = a
        self.terms: list[Args] = []
        self.stuck: list[object] = []
        self.finishes: Queue[Args] = Queue()
        self.stop = threading.Event()
        self.options: Args = {
            "value": a["value"],
            "ttl": a["ttl_ms"] / 1000,
            "priority": a.get("priority", 0),
            "lock_delay": a.get("lock_delay_ms", 0) / 1000,
            "stop": self.stop,
            "on_stuck": self.stuck.append,
        }

        self.result: Future[Any] = Future()
        threading.Thread(target=self.run_and_report, daemon=True).start()

    def run_and_report(self) -> None:
        try:
            self.result.set_result(self.run())
        except Exception as error:
            self.result.set_exception(error)

    def run(self) -> Any:
        return client.run_as_leader(self.a["name"], self.work, **self.options)

    def work(self, term: tenure.Term) -> Any:
        with self.recording(term.token) as state:
            while (finish := self.next_finish()) is None:
                if "writes" in self.a:
                    with contextlib.suppress(tenure.TenureError):
                        client.put(self.a["writes"], str(term.token))

                if state["told"]:
                    time.sleep(0.1)
                state["told"] = term.wait_lost(0.1)
                if state["told"] and not self.a.get("lingers"):
                    return None
            return finish.get("result")

    @contextlib.contextmanager
    def recording(self, token: int) -> Iterator[Args]:
        state = {"token": token, "told": False, "running": True}
        self.context = contextvars.copy_context()
        self.terms.append(state)
        try:
            yield state
        finally:
            state["running"] = False

    def next_finish(self) -> Args | None:
        """Obeys a `campaign.finish`. Returns its arguments if the work must return."""
        if self.finishes.empty():
            return None

        a = self.finishes.get()
        if "error" in a:
            raise WorkError(a["error"])
        if "put" not in a:
            return a

        try:
            client.put(a["put"], "x", timeout=1)
        except tenure.TenureError as error:
            raise WorkError("the plan was not written") from error
        return None

    def state(self) -> Any:
        return {"terms": self.terms, "stuck": len(self.stuck), "ended": self.result.done()}


class AsyncCampaign(Campaign):
    """A `Campaign` with asyncio."""

    def run(self) -> Any:
        self.client = tenure.AsyncClient()
        return asyncio.run(self.client.run_as_leader(self.a["name"], self.work, **self.options))

    async def work(self, term: Any) -> Any:
        with self.recording(term.token) as state:
            while (finish := self.next_finish()) is None:
                try:
                    if "writes" in self.a:
                        with contextlib.suppress(tenure.TenureError):
                            await self.client.put(self.a["writes"], str(term.token))
                    await asyncio.sleep(0.1)
                except asyncio.CancelledError:
                    state["told"] = True
                    if not self.a.get("lingers"):
                        raise
            return finish.get("result")


def timeout(a: Args) -> float | None:
    return a["timeout_ms"] / 1000 if "timeout_ms" in a else None


def client_of(a: Args) -> tenure.Client:
    return tenure.Client(namespace=a["namespace"]) if "namespace" in a else client


def get(a: Args) -> Any:
    record = client_of(a).get(a["key"])
    return {"value": record and record.text, "revision": record.revision if record else 0}


def put(a: Args) -> Any:
    revision = a.get("if_revision")
    return {"revision": client.put(a["key"], a["value"], if_revision=revision, timeout=timeout(a))}


def txn(a: Args) -> Any:
    txn = tenure.Transaction()
    for one in a["if"]:
        if one["value"] is None:
            txn.if_absent(one["key"])
        else:
            txn.if_value(one["key"], one["value"])
    for one in a["put"]:
        txn.put(one["key"], one["value"])
    return {"succeeded": client.transaction(txn).succeeded}


def once(a: Args) -> Any:
    def work(attempt: tenure.Attempt) -> str:
        time.sleep(a["work_ms"] / 1000)
        if a.get("unknown"):
            raise tenure.UnknownError("the scenario wants this error")
        return str(a["result"]) * int(a.get("repeat", 1))

    ttl, retention = a["ttl_ms"] / 1000, a["retention_ms"] / 1000 if "retention_ms" in a else None
    done = client.once(
        a["key"],
        work,
        scope=a.get("scope", ""),
        ttl=ttl,
        on_unknown=a["on_unknown"],
        retry_for=retry_period(a),
        retention=retention,
        fingerprint=a.get("fingerprint"),
    )
    return {"result": done.result, "ran": done.ran, "unconfirmed": done.unconfirmed}


def once_json(a: Args) -> Any:
    done = client.once(a["key"], lambda attempt: a["result"], scope=a.get("scope", ""))
    return {"result": done.result, "ran": done.ran}


class WorkError(Exception):
    """An ordinary error of an application."""


class StatusError(WorkError):
    def __init__(self, status: int) -> None:
        super().__init__(f"the provider responded with {status}")
        self.status_code = status


class ProviderError(WorkError):
    """The one error class of a provider's library."""

    def __init__(self, status: int | None = None) -> None:
        super().__init__(f"status {status}" if status else "no response")
        self.status_code = status
        self.code = f"http_{status}" if status else None


class Declined(WorkError):
    """An application's own error for a decline, without a status."""


class Undone(Exception):
    """A `try` has run its `undo`, so the handler returns `declined`."""


class OddError(Exception):
    def __str__(self) -> str:
        raise self


def fetch(a: Args, effect_key: str, body: bytes | None = b"") -> tuple[str, int]:
    """Calls the provider, and returns its body and status."""
    request = urllib.request.Request(a["url"], body, {"Effect-Key": effect_key})
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        try:
            with tenure.retryable_if_refused() if a.get("if_refused") else contextlib.nullcontext():
                response = opener.open(request, timeout=timeout(a))
        except urllib.error.HTTPError as refusal:
            response = refusal
        with response:
            return response.read().decode(), response.status
    except Exception as error:
        raise WorkError("the charge has failed") from error


def settle_at(url: str | None) -> Any:
    def settle(attempt: tenure.UnknownAttempt, request: object = None) -> tenure.Decision:
        body, status = fetch({"url": url}, attempt.effect_key, None)
        if status == 200:
            return tenure.Done(body)
        if status == 402:
            return tenure.Failed(ProviderError(status))
        return tenure.NotDone() if status == 404 else tenure.Undecided()

    return settle if url else None


def once_charge(a: Args) -> Any:
    def work(attempt: tenure.Attempt) -> str:
        if a.get("declined"):
            raise tenure.RetryableError("nothing was charged")
        body, status = fetch(a, attempt.effect_key)
        if not 200 <= status < 300:
            raise refusal(a, status) if "declare" in a else StatusError(status)
        if a.get("after") == "raise":
            raise WorkError("the receipt is unreadable")
        return body

    on_unknown, settle = a.get("on_unknown", "ask"), settle_at(a.get("settle"))
    done = client.once(
        a["key"],
        work,
        scope=a.get("scope", ""),
        ttl=600,
        on_unknown=on_unknown,
        settle=settle,
        fails_with=declared(a),
    )
    return {"result": done.result, "ran": done.ran}


def enqueue(a: Args) -> Any:
    token = context.attach(TraceContextTextMapPropagator().extract(a))
    try:
        job = client.enqueue(a["queue"], a["body"], key=a.get("key"), merge_key=a.get("merge_key"))
        return {"id": job.id}
    finally:
        context.detach(token)


def enqueue_many(a: Args) -> Any:
    producer = tenure.Client(timeout=timeout(a)) if "timeout_ms" in a else client
    jobs = [tenure.NewJob(str(number)) for number in range(a["count"])]
    try:
        counts = [len(producer.enqueue_many(a["queue"], jobs)), 0, 0]
    except tenure.EnqueueManyError as error:
        counts = [len(error.enqueued), len(error.unknown), len(error.not_enqueued)]
    return dict(zip(["enqueued", "unknown", "not_enqueued"], counts, strict=True))


def job_handle(a: Args) -> tenure.JobHandle:
    return client.job(a.get("id"), queue=a.get("queue"), key=a.get("key"))


def job_status(a: Args) -> Any:
    status = asdict(job_handle(a).status())
    return {name: status[name] for name in ("id", "state", "progress", "waiting_for", "unread")}


class Step:
    """One entry in the `steps` of `work`."""

    def __init__(self, job: tenure.Job, a: Args, client: tenure.Client) -> None:
        self.client = client
        self.job = job
        self.a = a

    def run_and_report(self) -> Any:
        value = self.run_and_catch()
        report_seen(self.a, value)
        if "outcome" in self.a:
            self.run_list(branch_after(self.a, value))
        return value

    def run_and_catch(self) -> Any:
        if not self.a.get("catch"):
            return self.run()
        try:
            return self.run()
        except tenure.FailedError as error:
            return failure_fields(error)
        except BaseException:
            with contextlib.suppress(BaseException):
                self.client.put("compensated", "yes")
            return "caught"

    def call_without_work(self, attempt: object = None) -> Any:
        value = begin_without_work(self.job, self.a)
        if "patched" in self.a:
            return self.run_list(patched_branch(self.a, value))
        return value_without_work(self.a, value)

    def run(self) -> Any:
        a = self.a
        if "join" in a:
            return self.join()
        if "try" in a:
            return self.try_or_undo()
        if "outcome" in a:
            return self.read_outcome()
        if "ended" in a:
            return ended_fields(self.job)
        if "locked" in a:
            with self.client.lock(a["locked"], **lock_options(a)):
                return self.run_list(a["steps"])
        if "ignore" in a:
            return ended_job(self.job).ignore(*a["ignore"])

        if "pause_ms" in a:
            return time.sleep(a["pause_ms"] / 1000)
        if "until_key" in a:
            return self.await_key(a["until_key"])
        if "keyed" in a and a.get("inside") == "step":
            return self.job.step(a["name"], self.call_keyed, on_unknown="retry", ttl=600)
        if "keyed" in a:
            return self.call_keyed()
        if "keyless" in a and a.get("inside") == "step":
            return self.job.step(a["name"], self.call_keyless, on_unknown="retry", ttl=600)
        if "keyless" in a:
            return self.call_keyless()

        call = self.call_without_work if lacks_work(a) else self.step
        if a.get("inside") == "step":
            return self.job.step("outer", call, ttl=600)
        if a.get("inside") == "once":
            return self.client.once("outer", call, scope="", ttl=600).result
        return call()

    def step(self, attempt: object = None) -> Any:
        value = self.job.step(self.a["name"], self.work, **step_options(self.a))
        bool(value)  # A placeholder raises here.
        return value

    def run_list(self, steps: list[Args]) -> list[Any]:
        return run_steps(self.job, steps, self.client)

    def join(self) -> list[Any]:
        branches = [start_thread(self.run_list, steps) for steps in self.a["join"]]
        for branch in as_completed(branches):
            branch.result()
        return [branch.result() for branch in branches]

    def try_or_undo(self) -> list[Any]:
        try:
            return self.run_list(self.a["try"])
        except tenure.FailedError:
            self.run_list(self.a["undo"])
        raise Undone

    def read_outcome(self) -> Any:
        outcome = ended_job(self.job).outcome(self.a["outcome"], settle_at(self.a.get("settle")))
        return outcome_value(outcome)

    def await_key(self, key: str) -> None:
        while self.client.get(key) is None:
            time.sleep(0.02)

    def call_keyed(self, attempt: object = None) -> None:
        call, key = self.a["keyed"], self.a["name"]
        if call == "once":
            self.client.once(key, lambda attempt: None, scope="", ttl=600)
        elif call == "enqueue":
            self.client.enqueue("mails", key, key=key)
        elif call == "take":
            self.client.pool("stock").take(key)
        else:
            self.client.reserve("stock", key=key, ttl=600).confirm()

    def call_keyless(self, attempt: object = None) -> None:
        if self.a["keyless"] == "enqueue":
            self.client.enqueue("mails", self.a["name"])
        elif self.a["keyless"] == "update":
            self.client.update(self.a["name"], lambda _: "x")
        elif self.a["keyless"] == "schedule":
            self.client.schedule(self.a["name"]).run()
        elif self.a["keyless"] == "publish":
            self.client.change("configs:publish", {"key": self.a["name"], "content": "1"})
        elif self.a["keyless"] == "put":
            self.client.put(self.a["name"], "yes")
        else:
            self.client.counter(self.a["name"]).add()

    def work(self, attempt: tenure.Attempt) -> object:
        a = self.a
        if "gate" in a:
            self.await_key(a["gate"])
            self.client.put(a["gate"] + "/passed", "yes")
        while a.get("awaits_cancel") and not self.job.cancel_requested:
            time.sleep(0.02)

        check(a, self.job, attempt)
        body = self.post(attempt.effect_key)
        check(a, self.job, attempt)
        return step_value(a, body)

    def post(self, effect_key: str) -> str:
        body = call_provider(self.a, effect_key)
        if key := self.a.get("enqueue"):
            self.client.enqueue("mails", key, key=key)
        return body


class AsyncStep:
    """A `Step` in an asyncio worker."""

    def __init__(self, job: tenure.Job, a: Args, client: tenure.AsyncClient) -> None:
        self.client = client
        self.job = job
        self.a = a

    async def run_and_report(self) -> Any:
        value = await (self.run_and_catch() if self.a.get("catch") else self.run())
        if "seen" in self.a:
            await in_thread(report_seen, self.a, value)
        if "outcome" in self.a:
            await self.run_list(branch_after(self.a, value))
        return value

    async def run_and_catch(self) -> Any:
        try:
            return await self.run()
        except tenure.FailedError as error:
            return failure_fields(error)
        except BaseException:
            with contextlib.suppress(BaseException):
                await self.client.put("compensated", "yes")
            return "caught"

    async def call_without_work(self, attempt: object = None) -> Any:
        value = await begin_without_work(self.job, self.a)
        if "patched" in self.a:
            return await self.run_list(patched_branch(self.a, value))
        return value_without_work(self.a, value)

    async def run(self) -> Any:
        a = self.a
        if "join" in a:
            return await self.join()
        if "try" in a:
            return await self.try_or_undo()
        if "outcome" in a:
            return await self.read_outcome()
        if "ended" in a:
            return ended_fields(self.job)
        if "locked" in a:
            async with self.client.lock(a["locked"], **lock_options(a)):
                return await self.run_list(a["steps"])
        if "ignore" in a:
            return ended_job(self.job).ignore(*a["ignore"])

        if "pause_ms" in a:
            return await asyncio.sleep(a["pause_ms"] / 1000)
        if "until_key" in a:
            return await self.await_key(a["until_key"])
        if "keyed" in a and a.get("inside") == "step":
            return await self.job.step(a["name"], self.call_keyed, on_unknown="retry", ttl=600)
        if "keyed" in a:
            return await self.call_keyed()
        if "keyless" in a and a.get("inside") == "step":
            return await self.job.step(a["name"], self.call_keyless, on_unknown="retry", ttl=600)
        if "keyless" in a:
            return await self.call_keyless()

        call = self.call_without_work if lacks_work(a) else self.step
        if a.get("inside") == "step":
            return await self.job.step("outer", call, ttl=600)
        if a.get("inside") == "once":
            return (await self.client.once("outer", call, scope="", ttl=600)).result
        return await call()

    async def step(self, attempt: object = None) -> Any:
        options = step_options(self.a)
        if settle := options["settle"]:
            options["settle"] = functools.partial(in_thread, settle)

        value = await self.job.step(self.a["name"], self.work, **options)
        bool(value)  # A placeholder raises here.
        return value

    async def run_list(self, steps: list[Args]) -> list[Any]:
        return await run_steps_async(self.job, steps, self.client)

    async def join(self) -> list[Any]:
        branches = [self.run_list(steps) for steps in self.a["join"]]
        if self.a.get("cancels"):
            return await join_in_group(branches)
        return list(await asyncio.gather(*branches))

    async def try_or_undo(self) -> list[Any]:
        try:
            return await self.run_list(self.a["try"])
        except Exception as error:
            if not is_or_groups(error, tenure.FailedError):
                raise
            await self.run_list(self.a["undo"])
        raise Undone

    async def read_outcome(self) -> Any:
        if settle := settle_at(self.a.get("settle")):
            settle = functools.partial(in_thread, settle)
        outcome = await ended_job(self.job).outcome(self.a["outcome"], settle)
        return outcome_value(outcome)

    async def await_key(self, key: str) -> None:
        while await self.client.get(key) is None:
            await asyncio.sleep(0.02)

    async def call_keyed(self, attempt: object = None) -> None:
        call, key = self.a["keyed"], self.a["name"]
        if call == "once":
            await self.client.once(key, lambda attempt: None, scope="", ttl=600)
        elif call == "enqueue":
            await self.client.enqueue("mails", key, key=key)
        elif call == "take":
            await self.client.pool("stock").take(key)
        else:
            hold = await self.client.reserve("stock", key=key, ttl=600)
            await hold.confirm()

    async def call_keyless(self, attempt: object = None) -> None:
        if self.a["keyless"] == "enqueue":
            await self.client.enqueue("mails", self.a["name"])
        elif self.a["keyless"] == "update":
            await self.client.update(self.a["name"], lambda _: "x")
        elif self.a["keyless"] == "schedule":
            await self.client.schedule(self.a["name"]).run()
        elif self.a["keyless"] == "publish":
            await self.client.change("configs:publish", {"key": self.a["name"], "content": "1"})
        elif self.a["keyless"] == "put":
            await self.client.put(self.a["name"], "yes")
        else:
            await self.client.counter(self.a["name"]).add()

    async def work(self, attempt: tenure.Attempt) -> object:
        a = self.a
        if "gate" in a:
            await self.await_key(a["gate"])
            await self.client.put(a["gate"] + "/passed", "yes")
        while a.get("awaits_cancel") and not self.job.cancel_requested:
            await asyncio.sleep(0.02)

        check(a, self.job, attempt)
        body = await self.post(attempt.effect_key)
        check(a, self.job, attempt)
        return step_value(a, body)

    async def post(self, effect_key: str) -> str:
        body: str = await in_thread(call_provider, self.a, effect_key)
        if key := self.a.get("enqueue"):
            await self.client.enqueue("mails", key, key=key)
        return body


async def join_in_group(branches: list[Any]) -> list[Any]:
    """The first error cancels the other branches, and waits for them."""
    async with asyncio.TaskGroup() as group:
        members = [group.create_task(branch) for branch in branches]
    return [member.result() for member in members]


def is_or_groups(error: BaseException, kind: type) -> bool:
    members = getattr(error, "exceptions", ())
    return isinstance(error, kind) or any(is_or_groups(member, kind) for member in members)


def start_thread(function: Callable[..., Any], *args: object) -> Future[Any]:
    """Runs a branch of a handler, with the handler's context."""
    threads = ThreadPoolExecutor(1)
    running = threads.submit(contextvars.copy_context().run, function, *args)
    threads.shutdown(wait=False)
    return running


def in_thread(function: Callable[..., Any], *args: object) -> asyncio.Future[Any]:
    """Unlike `asyncio.to_thread`, this has no limit on threads, and does not delay the exit."""
    result: Future[Any] = Future()
    result.set_running_or_notify_cancel()

    def call() -> None:
        try:
            result.set_result(function(*args))
        except Exception as error:
            result.set_exception(error)

    threading.Thread(target=call, daemon=True).start()
    return asyncio.wrap_future(result)


def lacks_work(a: Args) -> bool:
    fields = ("wait_ms", "sleep_ms", "sleep_until_in_ms", "patched", "retire", "received")
    return any(field in a for field in fields)


def begin_without_work(job: tenure.Job, a: Args) -> Any:
    if "patched" in a:
        return job.patched(a["patched"])
    if "retire" in a:
        return job.retire(*a["retire"])
    if "received" in a:
        return ended_job(job).received(a["received"])
    if "sleep_until_in_ms" in a:
        when = datetime.now(UTC) + timedelta(milliseconds=a["sleep_until_in_ms"])
        return job.sleep_until(a["name"], when)
    if "sleep_ms" in a:
        return job.sleep(a["name"], a["sleep_ms"] / 1000)
    return job.wait(a["name"], a["wait_ms"] / 1000)


def value_without_work(a: Args, value: Any) -> Any:
    if value is not None or "retire" in a:
        return value
    if "received" in a:
        return "nothing"
    return "timed-out" if "wait_ms" in a else "slept"


def patched_branch(a: Args, is_patched: bool) -> Any:
    return a.get("then" if is_patched else "otherwise", [])


def ended_job(job: tenure.Job) -> tenure.EndedJob:
    assert job.ended, "not a cleanup"
    return job.ended


def lock_options(a: Args) -> Args:
    return {"ttl": 600, **{name: a[name] for name in ("around_steps", "shared") if name in a}}


def step_options(a: Args) -> Args:
    return {
        "on_unknown": a.get("on_unknown", "ask"),
        "retry_for": retry_period(a),
        "fails_with": declared(a),
        "settle": settle_at(a.get("settle")),
        "ttl": a.get("ttl_ms", 600_000) / 1000,
        "inserted": a.get("inserted", False),
    }


def declared(a: Args) -> Any:
    return {True: ProviderError, "own": Declined, "all": Exception}.get(a.get("declare"))


def refusal(a: Args, status: int) -> Exception:
    """The error that the work raises for a status other than 2xx."""
    is_decline = 400 <= status < 500 and status != 429
    if is_decline and a.get("declare") == "own":
        return Declined("declined")
    if is_decline and a.get("declare") == "bare":
        return tenure.Reject("declined")
    return ProviderError(status)


def check(a: Args, job: tenure.Job, attempt: tenure.Attempt) -> None:
    if a.get("cancellable"):
        job.check()
        attempt.check()


def call_provider(a: Args, effect_key: str) -> str:
    try:
        return post(a, effect_key)
    except ProviderError as error:
        if a.get("declare") == "reject":
            raise tenure.Reject from error
        raise


def post(a: Args, effect_key: str) -> str:
    try:
        body, status = fetch(a, effect_key)
    except WorkError as error:
        raise ProviderError from error

    if status == 429 and "retry_ms" in a:
        raise tenure.RetryableError("status 429", delay=a["retry_ms"] / 1000)
    if status == 429:
        raise tenure.Snooze(0.1)
    if not 200 <= status < 300:
        raise refusal(a, status)
    return body


def step_value(a: Args, body: str) -> object:
    if a.get("odd"):
        raise OddError
    return object() if a.get("value") == "unstorable" else body


def failure_fields(error: tenure.FailedError) -> Args:
    return {"type": error.type, "message": error.message, "code": error.code}


def ended_fields(job: tenure.Job) -> Args | None:
    names = ("id", "queue", "cause", "reason", "effect_key", "steps", "may_have_run")
    return {name: getattr(job.ended, name) for name in names} if job.ended else None


def outcome_value(outcome: tenure.StepOutcome) -> Any:
    if outcome.is_done:
        return {"done": outcome.value if outcome.has_value else None}
    return {"failed": outcome.failure.code} if outcome.failure else "no-effect"


def branch_after(a: Args, outcome: Any) -> Any:
    is_done = isinstance(outcome, dict) and "done" in outcome
    return a.get("if_done" if is_done else "otherwise", [])


def report_seen(a: Args, value: Any) -> None:
    if "seen" in a:
        outcome = "failed" if isinstance(value, dict) else value or ""
        fetch({"url": a["seen"] + outcome}, "")


def run_steps(job: tenure.Job, steps: list[Args], client: tenure.Client) -> list[Any]:
    return [Step(job, step, client).run_and_report() for step in steps]


async def run_steps_async(
    job: tenure.Job, steps: list[Args], client: tenure.AsyncClient
) -> list[Any]:
    return [await AsyncStep(job, step, client).run_and_report() for step in steps]


def declining(handle: Callable[[tenure.Job], Any]) -> Callable[[tenure.Job], Any]:
    """Makes a handler return `declined` after an `undo`."""

    def handle_or_decline(job: tenure.Job) -> Any:
        try:
            return handle(job)
        except Undone:
            return "declined"

    return handle_or_decline


def declining_async(handle: Callable[[tenure.Job], Any]) -> Callable[[tenure.Job], Any]:
    async def handle_or_decline(job: tenure.Job) -> Any:
        try:
            return await handle(job)
        except Exception as error:
            if not is_or_groups(error, Undone):
                raise
            return "declined"

    return handle_or_decline


def uses_asyncio(a: Args) -> bool:
    return bool(a.get("async")) or os.environ.get("CONFORMANCE_ASYNC") == "1"


def work_generated(a: Args) -> None:
    async_client = tenure.AsyncClient()

    def read_handler(job: tenure.Job) -> Any:
        handler = json.loads(job.text.replace("$delivery", f"{a['url']}/{job.token}"))
        return handler["cleanup"] if job.ended else handler

    def deployed_steps(handler: Args, response: str) -> Any:
        versions = handler.get("versions")
        return versions[int(response)] if versions else handler["steps"]

    def handle(job: tenure.Job) -> Any:
        handler = read_handler(job)
        response = Step(job, handler["effect"], client).post(job.effect_key)
        return run_steps(job, deployed_steps(handler, response), client)

    async def handle_async(job: tenure.Job) -> Any:
        handler = read_handler(job)
        response = await AsyncStep(job, handler["effect"], async_client).post(job.effect_key)
        return await run_steps_async(job, deployed_steps(handler, response), async_client)

    queues = [a[name] for name in ("queue", "cleanup_queue") if a.get(name)]
    options = keywords(a, "queue", "cleanup_queue", "url", "async")
    if uses_asyncio(a):
        worker = async_client.worker(queues, declining_async(handle_async), **options)
        main_worker.put(lambda: asyncio.run(worker.run()))
    else:
        main_worker.put(client.worker(queues, declining(handle), **options).run)


class Work:
    """A worker in a thread, with the bodies of the jobs that it has done."""

    def __init__(self, a: Args) -> None:
        self.a = a
        self.bodies: list[str] = []
        self.trace_ids: list[str] = []
        self.errors: list[str] = []
        self.is_terminated = False

        options: Args = {"on_error": lambda error, job: self.errors.append(str(error))}
        for name in ("visibility", "job_timeout", "grace"):
            if f"{name}_ms" in a:
                options[name] = a[f"{name}_ms"] / 1000
        if "concurrency" in a:
            options["concurrency"] = a["concurrency"]

        self.worker = self.create_worker(a.get("queues") or a["queue"], options)
        self.thread = threading.Thread(target=self.run, daemon=True)
        self.thread.start()

    def create_worker(self, queues: Any, options: Args) -> Any:
        self.client = tenure.Client(timeout=timeout(self.a)) if "timeout_ms" in self.a else client
        return self.client.worker(queues, declining(self.handle), **options)

    def run(self) -> None:
        # Only the main thread gets SIGTERM, so raise its `SystemExit` where `run` waits.
        supervise = self.worker._supervise

        def supervise_or_exit(*args: object) -> None:
            if self.is_terminated:
                self.worker._supervise = supervise
                raise SystemExit
            supervise(*args)

        self.worker._supervise = supervise_or_exit
        self.worker.run()

    def handle(self, job: tenure.Job) -> Any:
        a = self.a
        self.begin(job)
        with contextlib.ExitStack() as blocks:
            if "lock" in a:
                blocks.enter_context(client.lock(a["lock"], ttl=600, around_steps=True))
            values = run_steps(job, a.get("steps", []), self.client)
        return self.finish(job, values)

    def begin(self, job: tenure.Job) -> None:
        self.trace_ids.append(f"{trace.get_current_span().get_span_context().trace_id:032x}")
        for text in self.a.get("progress", []):
            job.report_progress(text)

    def finish(self, job: tenure.Job, values: list[Any]) -> Any:
        """The part of the handler after its steps."""
        a = self.a
        if a.get("gives_up"):
            while not job.cancelled:
                time.sleep(0.02)
            return None
        if "once" in a:
            ttl, settle = a["visibility_ms"] / 1000, settle_at(a.get("settle"))
            client.once(a["once"], lambda attempt: self.work(job), scope="", ttl=ttl, settle=settle)
        else:
            self.work(job)
        if "url" in a:
            _, status = fetch({"url": a["url"]}, job.effect_key)
            if not 200 <= status < 300:
                raise StatusError(status)
        if a.get("fail"):
            raise RuntimeError("the scenario wants this error")
        self.bodies.append(job.text)
        if a.get("returns_tick"):
            return round(job.scheduled_at.timestamp() * 1000) if job.scheduled_at else 0
        result = a.get("returns", values or None)
        return result * int(a.get("repeat", 1)) if isinstance(result, str) else result

    def work(self, job: tenure.Job) -> str:
        a = self.a
        work_ms = a["work_ms"] if a.get("slow", job.text) == job.text else 0
        end = time.monotonic() + work_ms / 1000
        while (left := end - time.monotonic()) > 0:
            if not a.get("ignores_cancel"):
                job.check()
            time.sleep(min(left, 0.02))
        return "sent"

    def stop(self) -> list[str]:
        self.is_terminated = "grace_ms" in self.a
        self.worker.stop()
        self.thread.join()
        return self.bodies


class AsyncWork(Work):
    """A `Work` with an asyncio worker."""

    def create_worker(self, queues: Any, options: Args) -> Any:
        self.async_client = tenure.AsyncClient(timeout=timeout(self.a))
        return self.async_client.worker(queues, declining_async(self.handle_async), **options)

    def run(self) -> None:
        async def run_until_terminated() -> None:
            running = asyncio.ensure_future(self.worker.run())
            while not (running.done() or self.is_terminated):
                await asyncio.wait([running], timeout=0.2)

            # A cancellation begins the grace period, as SIGTERM does.
            running.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await running

        asyncio.run(run_until_terminated())

    async def handle_async(self, job: tenure.Job) -> Any:
        a = self.a
        self.begin(job)
        async with contextlib.AsyncExitStack() as blocks:
            if "lock" in a:
                lock = self.async_client.lock(a["lock"], ttl=600, around_steps=True)
                await blocks.enter_async_context(lock)
            values = await run_steps_async(job, a.get("steps", []), self.async_client)

        if any(a.get(blocking) for blocking in ("work_ms", "gives_up", "once", "url")):
            return await asyncio.to_thread(self.finish, job, values)
        return self.finish(job, values)


@functools.cache
def shop(
    on_unknown: Any, retry_for: float | None, profile: Any, has_caller: bool, settle: str | None
) -> Any:
    """A web service with one route."""
    import flask

    app = flask.Flask("shop")

    @app.post("/pay")
    @client.idempotent(
        service="shop",
        key=lambda request: request.headers["Idempotency-Key"],
        caller=(lambda request: request.headers["X-User"]) if has_caller else None,
        on_unknown=on_unknown,
        retry_for=retry_for,
        settle=settle_at(settle),
        profile=profile,
    )
    def pay() -> Any:
        a = flask.request.environ["scenario.args"]
        time.sleep(a.get("work_ms", 0) / 1000)
        headers = a.get("headers", {})
        if "url" not in a:
            return flask.request.get_data(), a["status"], headers
        try:
            return *fetch(a, tenure.effect_key()), headers
        except WorkError as error:
            return str(error), 500

    return app


def idempotent(a: Args) -> Any:
    headers = {"X-User": a["caller"]} if "caller" in a else {}
    if "key" in a:
        headers["Idempotency-Key"] = a["key"]
    if "host" in a:
        headers["Host"] = a["host"]
    browser = shop(
        a.get("on_unknown"), retry_period(a), a.get("profile"), "caller" in a, a.get("settle")
    ).test_client()
    environ = {"scenario.args": a, "QUERY_STRING": a.get("query", "")}
    response = browser.post("/pay", headers=headers, data=a["body"], environ_overrides=environ)
    replayed = response.headers.get("Idempotent-Replayed") == "true"
    return {"status": response.status_code, "body": response.text, "replayed": replayed}


def put_under(held: Any, a: Args) -> Any:
    return {"revision": client.put(a["key"], a["value"], lock=held)}


class Following:
    """A follower, with the values that its callback has got."""

    def __init__(self, a: Args, start: Callable[..., Any], to_json: Callable[[Any], Any]) -> None:
        self.a = a
        self.to_json = to_json
        self.seen: list[Any] = []
        self.follower = start(on_change=self.on_change)

    def on_change(self, value: object) -> None:
        self.seen.append(self.to_json(value))

        # The starting value is not a change.
        if len(self.seen) > 1:
            time.sleep(self.a.get("callback_ms", 0) / 1000)

    def get(self) -> Any:
        return {"value": self.to_json(self.follower.value), "stale": self.follower.stale}

    def wait(self) -> Any:
        self.follower.wait_changed()
        return {"value": self.to_json(self.follower.value)}


def settings(a: Args) -> Following:
    def at_most_max(text: str) -> str:
        if int(text) > a["max"]:
            raise ValueError(f"{text} is more than {a['max']}")
        return text

    source = client_of(a)
    if "timeout_ms" in a:
        source = tenure.Client(namespace=a.get("namespace"), timeout=timeout(a))
    start = functools.partial(
        source.settings,
        a["name"],
        a["default"],
        parse=at_most_max if "max" in a else None,
        file=a.get("file"),
        instance=a.get("instance"),
    )
    return Following(a, start, str)


def follow_service(a: Args) -> Following:
    def to_json(instances: list[tenure.ServiceInstance]) -> Any:
        names = ("instance", "address", "port", "health", "reason")
        return [{name: getattr(one, name) for name in names} for one in instances]

    start = functools.partial(client.registry().follow, a["service"], a.get("tags", ()))
    return Following(a, start, to_json)


def follow_leader(a: Args) -> Following:
    def to_json(leader: tenure.Leader | None) -> Any:
        return leader and {"value": leader.text, "token": leader.token}

    return Following(a, functools.partial(client.follow_leader, a["name"]), to_json)


def reserve(a: Args) -> Any:
    options = {name: a[name] for name in ("key", "renew") if name in a}
    return client.reserve(a["pool"], a["amount"], ttl=a["ttl_ms"] / 1000, **options)


def keywords(a: Args, *without: str) -> Args:
    """Converts the arguments of a call to the names and units of the client."""
    converted: Args = {}
    for name in a.keys() - without:
        if name == "at_unix_ms":
            converted["at"] = datetime.fromtimestamp(a[name] / 1000, UTC)
        elif name.endswith("_ms"):
            converted[name.removesuffix("_ms")] = a[name] / 1000
        else:
            converted["payload" if name == "body" else name] = a[name]
    return converted


def update(a: Args) -> Any:
    revision = client.update(a["key"], lambda text: (text or "") + a["append"], timeout=timeout(a))
    return {"revision": revision}


def next_event(watch: tenure.Watch, a: Args) -> Any:
    event = next(watch)
    return {**asdict(event), "value": event.text}


def get_schedule(a: Args) -> Any:
    info = client_of(a).schedule(a["name"]).get()
    if info is None:
        return {"calendar": None}
    missed = [
        {"first": unix_ms(it.first), "last": unix_ms(it.last), "count": it.count}
        for it in info.missed
    ]
    names = ("calendar", "queue", "paused", "state")
    return {"missed": missed, **{name: getattr(info, name) for name in names}}


def unix_ms(at: datetime) -> int:
    return round(at.timestamp() * 1000)


def run_tick(a: Args) -> Any:
    at = datetime.fromtimestamp(a["at_unix_ms"] / 1000, UTC)
    return {"id": client.schedule(a["name"]).run(at=at, force=a.get("force", False))}


def create_pool(a: Args) -> Any:
    retention = a["key_retention_ms"] / 1000 if "key_retention_ms" in a else None
    if_absent = a.get("if_absent", False)
    client.pool(a["name"]).create(a["size"], if_absent=if_absent, key_retention=retention)


def reservation_fields(info: tenure.ReservationInfo | None) -> Args:
    if info is None:
        return {"state": None}
    return {**vars(info), "remaining_ms": round(info.remaining * 1000)}


def list_sales(a: Args) -> Any:
    sales = client.pool(a["pool"]).sales()
    return {"listed": [reservation_fields(it) for it in sales.listed], "unlisted": sales.unlisted}


def find(a: Args) -> Any:
    found, names = client.registry().find(**a), ("instance", "address", "port")
    return {"instances": [{name: getattr(one, name) for name in names} for one in found]}


CALLS: dict[str, Callable[[Args], Any]] = {
    "session": session,
    "lock": lock,
    "locked.begin": Block,
    "leader": lead,
    "campaign": lambda a: AsyncCampaign(a) if a.get("async") else Campaign(a),
    "log.warnings": Warnings().count,
    "issuer": lambda a: {"issuer": client.issuer()},
    "put": put,
    "get": get,
    "counter.add": lambda a: {"value": client.counter(a["name"]).add(a["by"], timeout=timeout(a))},
    "txn": txn,
    "once": once,
    "once.charge": once_charge,
    "once.json": once_json,
    "idempotent": idempotent,
    "enqueue": enqueue,
    "work": lambda a: AsyncWork(a) if uses_asyncio(a) else Work(a),
    "work.generated": work_generated,
    "settings": settings,
    "follow.service": follow_service,
    "follow.leader": follow_leader,
    "read": lambda a: client.read(a["path"], a["body"]),
    "pool": create_pool,
    "pool.resize": lambda a: client.pool(a["pool"]).resize(a["size"]),
    "pool.reservation": lambda a: reservation_fields(client.pool(a["pool"]).reservation(a["key"])),
    "pool.confirm": lambda a: client.pool(a["pool"]).confirm(a["key"], a["amount"]),
    "pool.cancel": lambda a: client.pool(a["pool"]).cancel(a["key"]),
    "pool.extend": lambda a: client.pool(a["pool"]).extend(a["key"], a["ttl_ms"] / 1000),
    "pool.give_back": lambda a: client.pool(a["pool"]).give_back(
        a["key"], a["amount"], refund=a.get("refund")
    ),
    "pool.sales": list_sales,
    "pool.take": lambda a: {"taken": client.pool(a["pool"]).take(a["key"], a.get("amount", 1))},
    "pool.restock": lambda a: client.pool(a["pool"]).restock(a["amount"]),
    "reserve": reserve,
    "list": lambda a: {"keys": [record.key for record in client.list(a["prefix"])]},
    "update": update,
    "watch": lambda a: client.watch(**a),
    "enqueue.many": enqueue_many,
    "enqueue.options": lambda a: {"id": client.enqueue(**keywords(a)).id},
    "job.result": lambda a: {"result": job_handle(a).result(a.get("wait_ms", 0) / 1000)},
    "job.status": job_status,
    "job.cancel": lambda a: {"state": job_handle(a).cancel(a.get("reason", ""))},
    "job.run_now": lambda a: {"woken": job_handle(a).run_now()},
    "job.send": lambda a: {"outcome": job_handle(a).send(a["name"], a["value"])},
    "queue.configure": lambda a: client.configure_queue(a["queue"], **keywords(a, "queue")),
    "schedule.put": lambda a: client.schedule(a["name"]).put(**keywords(a, "name")),
    "schedule.get": get_schedule,
    "schedule.pause": lambda a: client.schedule(a["name"]).pause(),
    "schedule.resume": lambda a: client.schedule(a["name"]).resume(),
    "schedule.run": lambda a: {"id": client.schedule(a["name"]).run()},
    "schedule.run_at": run_tick,
    "schedule.dismiss": lambda a: client.schedule(a["name"]).dismiss(),
    "schedule.delete": lambda a: client.schedule(a["name"]).delete(),
    "register": lambda a: client.registry().register(**keywords(a)),
    "find": find,
}

# Calls on an object that an earlier call has created.
ON: dict[str, Callable[[Any, Args], Any]] = {
    "session.state": lambda it, a: {"lost": it.lost},
    "session.end": lambda it, a: it.end(),
    "lock.state": lambda it, a: {"lost": it.lost},
    "lock.wait_lost": lambda it, a: it.wait_lost(),
    "lock.release": lambda it, a: it.release(),
    "lock.put": put_under,
    "locked.end": lambda it, a: it.end(),
    "fenced.put": lambda it, a: it.context.copy().run(write_unnamed, a),
    "fenced.change": lambda it, a: it.context.copy().run(change_inside, a),
    "leader.state": lambda it, a: {"lost": it.lost},
    "leader.resign": lambda it, a: it.release(),
    "leader.put": put_under,
    "campaign.state": lambda it, a: it.state(),
    "campaign.finish": lambda it, a: it.finishes.put(a),
    "campaign.stop": lambda it, a: it.stop.set(),
    "campaign.wait": lambda it, a: {"result": it.result.result()},
    "work.done": lambda it, a: {"bodies": it.bodies},
    "work.traces": lambda it, a: {"trace_ids": it.trace_ids},
    "work.errors": lambda it, a: {"messages": it.errors},
    "work.stop": lambda it, a: {"bodies": it.stop()},
    "follow.get": lambda it, a: it.get(),
    "follow.wait": lambda it, a: it.wait(),
    "follow.seen": lambda it, a: {"values": it.seen},
    "reserve.confirm": lambda it, a: it.confirm(),
    "reserve.release": lambda it, a: it.cancel(),
    "reserve.give_back": lambda it, a: it.give_back(),
    "watch.next": next_event,
    "register.health": lambda it, a: it.set_health(**a),
    "register.end": lambda it, a: it.deregister(),
}


def reported_fields(result: Any) -> Any:
    """Returns the fields of a result that are reported to the suite."""
    if isinstance(result, tenure.Reservation):
        fields = {"token": result.token, "id": str(result.id), "confirmed": result.confirmed}
        with contextlib.suppress(tenure.InvalidError):
            fields["effect_key"] = result.effect_key
        return fields
    if hasattr(result, "token"):
        return {"token": result.token, "id": str(getattr(result, "id", ""))}
    if isinstance(result, Following):
        return result.get()
    return result if isinstance(result, dict) else {}


def run(call: Args) -> Any:
    args = call.get("args") or {}
    try:
        if call["call"] in ON:
            result = ON[call["call"]](made[call["on"]], args)
        elif call["call"] in CALLS:
            result = CALLS[call["call"]](args)
        else:
            return {"error": {"kind": "unsupported"}}
    except tenure.RefusedError as error:
        facts = {"kind": "refused", "code": error.code, "facts": dict(error.facts)}
        return {"error": {**facts, "detail": error.detail}}
    except (WorkError, tenure.RetryableError) as error:
        return {"error": {"kind": "work", "detail": f"{error}: {error.__cause__!r}"}}
    except tenure.JobFailedError as error:
        return {"error": {"kind": "job_failed", "state": error.state, "detail": str(error)}}
    except tenure.FailedError as error:
        output = (error.output or b"").decode()
        return {"error": {"kind": "failed", "status": error.status, "output": output}}
    except tenure.TenureError as error:
        kind = type(error).__name__.removesuffix("Error").lower()
        return {"error": {"kind": kind, "message": str(error), "detail": str(error)}}
    if "as" in call:
        made[call["as"]] = result
    return {"ok": reported_fields(result)}


STDOUT_LOCK = threading.Lock()


def respond(call: Args) -> None:
    line = json.dumps({"id": call["id"], **run(call)})
    # A pipe takes a long line in several writes, between which another thread could write its own.
    with STDOUT_LOCK:
        sys.stdout.write(line + "\n")
        sys.stdout.flush()


def read_calls() -> None:
    # Python aborts at exit if a daemon thread is reading `sys.stdin` itself.
    with open(sys.stdin.fileno(), encoding="utf-8", closefd=False) as lines:
        for line in lines:
            threading.Thread(target=respond, args=[json.loads(line)], daemon=True).start()
    main_worker.put(None)


tenure.exit_on_sigterm()
threading.Thread(target=read_calls, daemon=True).start()
if run_worker := main_worker.get():
    run_worker()
