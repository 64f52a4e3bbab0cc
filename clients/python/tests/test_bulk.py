"""`enqueue_many`: pieces, and what becomes of each job."""

import asyncio
import contextlib
import json
import pickle
from collections.abc import Iterator
from typing import Any

import pytest
import tenure
from conftest import Network, refusal
from patience import LONG, SOON, skip
from tenure._transport.flows import ApiRequest, ApiResponse, NoResponse, Reply
from test_queue import read_job
from test_steps import outcome


def keyed_jobs(count: int) -> list[tenure.NewJob]:
    return [tenure.NewJob({"number": number}, key=f"job-{number}") for number in range(count)]


def pieces(network: Network) -> list[Any]:
    """The body of each enqueue. The tries of one call have the same body."""
    bodies = [one.body for one in network.requests if one.url.endswith("queues:enqueue")]
    return [json.loads(body) for body in dict.fromkeys(bodies)]


def count_ready(client: tenure.Client, queue: str) -> int:
    return int(client.read("queues:get", {"name": queue})["queue"]["ready"])


def test_jobs_are_sent_in_order_and_in_pieces(
    client: tenure.Client, name: str, network: Network
) -> None:
    handles = client.enqueue_many(name, (tenure.NewJob(str(number)) for number in range(250)))

    sent = pieces(network)
    assert [len(piece["jobs"]) for piece in sent] == [100, 100, 50]
    assert len({piece["request"]["series"]["seq"] for piece in sent}) == 3
    payloads = [read_job(client, handle.id)["payload"] for handle in handles]
    assert payloads == [str(number) for number in range(250)]


def test_no_jobs_need_no_call(client: tenure.Client, name: str, network: Network) -> None:
    assert client.enqueue_many(name, []) == []
    assert pieces(network) == []


@pytest.mark.parametrize(
    "payload", ["x" * 100_000, "é" * (128 << 10), b"\xff" * (256 << 10)], ids=len
)
def test_large_jobs_fit_into_the_requests(client: tenure.Client, name: str, payload: Any) -> None:
    client.enqueue_many(name, [tenure.NewJob(payload)] * 20)

    assert count_ready(client, name) == 20


def test_each_job_has_its_own_options(client: tenure.Client, name: str) -> None:
    jobs = [tenure.NewJob("", delay=LONG), tenure.NewJob("", key=7), tenure.NewJob("", key=7)]

    later, first, repeat = client.enqueue_many(name, jobs)

    assert (later.status().state, first.status().state) == ("scheduled", "ready")
    assert (repeat.id, repeat.duplicate) == (first.id, True)


def test_a_generator_may_reuse_its_objects(client: tenure.Client, name: str) -> None:
    def jobs() -> Iterator[tenure.NewJob]:
        fields: dict[str, str] = {}
        for user in ("ada", "bob"):
            fields["to"] = user
            yield tenure.NewJob(fields, headers=fields)

    first, _ = client.enqueue_many(name, jobs())

    job = read_job(client, first.id)
    assert json.loads(job["payload"]) == job["headers"] == {"to": "ada"}


def test_an_async_client_returns_async_handles(server: object, name: str) -> None:
    async def enqueue() -> list[str | None]:
        async with tenure.AsyncClient() as client:
            handles = await client.enqueue_many(name, keyed_jobs(101))
            return [(await handle.status()).key for handle in handles]

    assert asyncio.run(enqueue()) == [f"job-{number}" for number in range(101)]


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        (lambda: {"payload": ""}, "position 150 is a dict"),
        (lambda: tenure.NewJob(object()), "must be text, bytes or a JSON value"),
        (lambda: tenure.NewJob("é" * (128 << 10) + "x"), "262145 bytes"),
        (lambda: tenure.NewJob("\udc00"), "not valid Unicode"),
        (lambda: tenure.NewJob("", key="user-None"), "user-None"),
        (lambda: tenure.NewJob("30", merge_key="lamp"), "keeps only one payload"),
    ],
)
def test_a_mistake_in_the_last_job_sends_nothing(
    client: tenure.Client, name: str, network: Network, mistake: Any, message: str
) -> None:
    def jobs() -> Iterator[tenure.NewJob]:
        yield from keyed_jobs(150)
        yield mistake()

    with pytest.raises(tenure.InvalidError, match=message):
        client.enqueue_many(name, jobs())

    assert pieces(network) == []


def test_a_refused_piece_stops_the_call_and_a_repeat_completes_it(
    client: tenure.Client, name: str
) -> None:
    jobs = keyed_jobs(250)
    client.configure_queue(name, jobs_max=150)

    with pytest.raises(tenure.EnqueueManyError, match=r"after 100 of 250 .* is full") as raised:
        client.enqueue_many(name, jobs)

    error = raised.value
    assert isinstance(error.__cause__, tenure.LimitError)
    assert (len(error.enqueued), error.unknown, error.not_enqueued) == (100, [], jobs[100:])
    assert count_ready(client, name) == 100
    assert str(pickle.loads(pickle.dumps(error))) == str(error)

    client.configure_queue(name, jobs_max=0)
    handles = client.enqueue_many(name, jobs)

    assert [one.id for one in handles if one.duplicate] == [one.id for one in error.enqueued]
    assert count_ready(client, name) == 250


@pytest.mark.parametrize(
    ("reply", "unknown_count"),
    [
        (NoResponse("connection refused", sent=False), 0),
        (NoResponse("connection reset", sent=True), 100),
        (ApiResponse(429, {"code": "QUOTA", "outcome": "unknown"}), 100),
        (ApiResponse(410, {"code": "RESULT_NOT_RETAINED", "outcome": "applied"}), 100),
    ],
)
def test_only_a_piece_that_may_have_arrived_is_unknown(
    client: tenure.Client, name: str, network: Network, reply: Reply, unknown_count: int
) -> None:
    def fail_second_piece(request: ApiRequest) -> Reply | None:
        if b"job-100" not in request.body:
            return None
        skip(SOON)  # Use up the call's timeout.
        return reply

    jobs = keyed_jobs(250)
    network.intercept = fail_second_piece

    with pytest.raises(tenure.EnqueueManyError) as raised:
        client.enqueue_many(name, jobs)

    error = raised.value
    assert (len(error.enqueued), len(error.unknown)) == (100, unknown_count)
    assert error.unknown + error.not_enqueued == jobs[100:]
    assert len(pieces(network)) == 2


def test_a_piece_that_is_refused_after_a_lost_response_is_unknown(
    client: tenure.Client, name: str, network: Network
) -> None:
    replies = iter([NoResponse("connection reset", sent=True), refusal("DENIED")])
    network.intercept = lambda request: next(replies) if b"job-100" in request.body else None

    with pytest.raises(tenure.EnqueueManyError, match=r"\(100 unknown, 50 not enqueued\)"):
        client.enqueue_many(name, keyed_jobs(250))


def test_a_piece_whose_response_is_lost_is_added_once(
    client: tenure.Client, name: str, network: Network
) -> None:
    def lose_response(request: ApiRequest) -> Reply | None:
        if name.encode() not in request.body:
            return None
        network.intercept = lambda request: None
        client._core._http.send(request)
        return NoResponse("connection reset", sent=True)

    network.intercept = lose_response

    client.enqueue_many(name, [tenure.NewJob("")] * 150)

    assert count_ready(client, name) == 150


def test_each_piece_names_the_job_of_its_handler(
    client: tenure.Client, name: str, network: Network
) -> None:
    def handle(job: tenure.Job) -> str:
        client.enqueue_many(f"{name}-children", keyed_jobs(101))
        return job.id

    parent = outcome(client, name, handle)

    children = [piece for piece in pieces(network) if piece["queue"] == f"{name}-children"]
    assert [piece["parent_job"] for piece in children] == [parent, parent]


def test_a_wait_may_not_follow_it_outside_of_a_step(client: tenure.Client, name: str) -> None:
    def handle(job: tenure.Job) -> None:
        client.enqueue_many(f"{name}-children", [tenure.NewJob(""), *keyed_jobs(1)])
        job.sleep("pause", LONG)

    with pytest.raises(tenure.JobFailedError, match="outside of a step"):
        outcome(client, name, handle)


def test_an_ended_attempt_enqueues_nothing(
    client: tenure.Client, name: str, network: Network
) -> None:
    def charge(step: tenure.Attempt) -> None:
        raise tenure.RetryableError("the provider is down")

    def handle(job: tenure.Job) -> None:
        with contextlib.suppress(tenure.AttemptEnded):
            job.step("charge", charge, ttl=LONG)
        client.enqueue_many(f"{name}-children", keyed_jobs(2))

    with pytest.raises(tenure.JobFailedError, match="the provider is down"):
        outcome(client, name, handle)

    assert f"{name}-children" not in [piece["queue"] for piece in pieces(network)]


def test_the_first_payload_under_a_key_can_win(client: tenure.Client, name: str) -> None:
    first = client.enqueue(name, "first", key=7)

    [repeat] = client.enqueue_many(name, [tenure.NewJob("second", key=7, on_duplicate="first")])

    assert repeat.id == first.id
    with pytest.raises(tenure.MismatchError):
        client.enqueue(name, "second", key=7, on_duplicate="return")
