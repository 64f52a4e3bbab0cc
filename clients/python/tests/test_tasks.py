"""Lists, updates, watches, job options and schedules."""

import asyncio
import json
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
import tenure
from conftest import Network, Server
from patience import LONG
from tenure._transport.flows import ApiRequest, ApiResponse, NoResponse, Reply


@pytest.mark.parametrize("is_compacted", [False, True])
def test_all_pages_of_a_list_show_one_state(
    client: tenure.Client, name: str, network: Network, is_compacted: bool
) -> None:
    def move(request: ApiRequest) -> Reply | None:
        if b'"resume"' not in request.body:
            return None
        network.intercept = lambda _: None
        client.transaction(tenure.Transaction().delete(f"{name}/a").put(f"{name}/z", ""))
        return ApiResponse(410, {"code": "COMPACTED"}) if is_compacted else None

    for key in "abcde":
        client.put(f"{name}/{key}", "x" * 600_000)
    network.intercept = move
    keys = "".join(record.key[-1] for record in client.list(f"{name}/"))
    assert keys == ("bcdez" if is_compacted else "abcde")
    assert client.get(f"{name}/z")


def test_an_update_starts_again_after_a_conflict(client: tenure.Client, name: str) -> None:
    def change(text: str | None) -> str:
        if text is None:
            client.put(name, "a")
        return f"{text}b"

    revision = client.update(name, change)
    assert client.get(name) == tenure.Record(name, b"ab", 2, revision)


def test_an_update_with_an_unknown_outcome_is_not_repeated(
    client: tenure.Client, name: str, network: Network
) -> None:
    def change(text: str | None) -> str:
        assert not network.calls("kv:put")
        network.intercept, client._core.timeout = lambda _: NoResponse("lost", sent=True), 0.1
        return ""

    with pytest.raises((tenure.UnknownError, tenure.UnavailableError), match="`update`"):
        client.update(name, change)
    assert network.calls("kv:get") == ["kv:get"]


def test_a_watch_outlasts_a_restart_and_reports_a_restore(own_server: Server) -> None:
    with tenure.Client(own_server.address) as client, ThreadPoolExecutor() as threads:
        revision = client.put("a/1", "old")
        watch, backup = client.watch("a/", existing=True), own_server.save()
        assert next(watch) == tenure.WatchEvent("put", "a/1", b"old", revision)
        own_server.stop()
        waiting = threads.submit(watch.__next__)
        own_server.start()
        client.transaction(tenure.Transaction().delete("a/1").put("b", "").put("a/2", "new"))
        events = [(one.type, one.key, one.text) for one in (waiting.result(), next(watch))]
        assert events == [("delete", "a/1", ""), ("put", "a/2", "new")]
        own_server.restore(backup)
        with pytest.raises(tenure.CompactedError):
            next(watch)


def test_a_cancelled_wait_loses_no_event(server: Server, name: str) -> None:
    async def test() -> list[str]:
        async with tenure.AsyncClient(server.address) as client:
            watch, texts = await client.watch(f"{name}/"), []
            with pytest.raises(asyncio.TimeoutError):
                await asyncio.wait_for(watch.__anext__(), 0.01)
            await client.update(f"{name}/a", lambda _: asyncio.sleep(0, "new"))
            async for event in watch:
                texts.append(event.text)
                watch.close()
            return texts

    assert asyncio.run(test()) == ["new"]


def test_job_options_also_apply_in_a_transaction(client: tenure.Client, name: str) -> None:
    tomorrow = datetime.now(UTC) + timedelta(days=1)
    id = client.enqueue(
        name, "old", merge_key="m", on_duplicate="return", at=tomorrow, tenant="ann"
    ).id
    replace = tenure.Transaction().enqueue(name, "new", merge_key="m", on_duplicate="replace")
    client.transaction(replace)
    job = client.read("jobs:get", {"id": id})["job"]
    assert (job["state"], job["tenant"], job["payload"]) == ("scheduled", "ann", "new")
    with pytest.raises(tenure.DuplicateError):
        client.enqueue(name, "", merge_key="m", on_duplicate="error")


@pytest.mark.parametrize(
    "option, value",
    [("at", datetime(2030, 1, 1)), ("merge_until", "done"), ("on_duplicate", "no"), ("kye", None)],
)
def test_a_wrong_job_option_is_named(option: str, value: Any) -> None:
    with pytest.raises((tenure.InvalidError, TypeError), match=option):
        tenure.Transaction().enqueue("mails", "", **{option: value})


def test_a_schedule_runs_pauses_and_ends(client: tenure.Client, name: str) -> None:
    schedule = client.schedule(name)
    schedule.put("0 9 29 2 *", name, {"a": 1}, time_zone="Asia/Tokyo", grace=60, priority=3)
    schedule.pause()
    paused = tenure.ScheduleInfo("0 9 29 2 *", "Asia/Tokyo", name, True, "paused", [])
    assert schedule.get() == paused
    job = client.read("jobs:get", {"id": schedule.run()})["job"]
    assert (json.loads(job["payload"]), job["priority"]) == ({"a": 1}, 3)
    schedule.resume()
    assert (info := schedule.get()) and (info.next[0].day, info.next[0].hour) == (29, 0)
    assert schedule.delete() and schedule.get() is None


def test_counters_and_pools_can_be_read(client: tenure.Client, name: str) -> None:
    counter, pool = client.counter(name), client.pool(name)
    assert [counter.get(), counter.set(5), counter.add(-2), counter.get()] == [0, 5, 3, 3]
    pool.create(3)
    with client.reserve(name, ttl=LONG) as hold:
        assert pool.available() == 2
        hold.cancel()
