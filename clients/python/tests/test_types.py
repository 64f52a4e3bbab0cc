"""Results keep their static type. `test.sh` runs mypy, which checks each `assert_type`."""

import inspect
from typing import TYPE_CHECKING, Any, assert_type

import tenure
from tenure._once.signatures import OnceOptions

if TYPE_CHECKING:

    async def count(attempt: tenure.Attempt) -> int:
        return 1

    async def pair(attempt: tenure.Attempt) -> tuple[int, str]:
        return 1, "a"

    def blocking_pair(attempt: tenure.Attempt) -> tuple[int, str]:
        return 1, "a"

    def parse(attempt: tenure.Attempt) -> Any:
        return {}

    def unstorable(attempt: tenure.Attempt) -> object:
        return object()

    async def steps(job: tenure.Job, untyped: Any) -> None:
        assert_type(job.step("a", lambda step: step.effect_key), str)
        assert_type(job.step("b", lambda step: len(job.text), on_unknown="skip"), int | None)
        assert_type(await job.step("c", lambda step: count(step)), int)
        assert_type(await job.step("d", count, on_unknown="skip"), int | None)
        job.step("e", lambda step: untyped())
        await job.step("f", lambda step: untyped())
        assert_type(job.step("g", blocking_pair), tuple[int, str])
        assert_type(await job.step("h", pair, on_unknown="skip"), tuple[int, str] | None)
        assert_type(job.step("i", parse), Any)

    def blocking_once(client: tenure.Client, untyped: Any) -> None:
        assert_type(
            client.once("a", lambda attempt: attempt.number, scope="test"), tenure.Once[int]
        )
        assert_type(
            tenure.once("b", lambda attempt: attempt.effect_key, scope="test", ttl=5).result, str
        )
        assert_type(
            tenure.once("c", lambda it: it.number, scope="test", on_unknown="skip").result,
            int | None,
        )
        assert_type(client.once("d", blocking_pair, scope="test").result, tuple[int, str])
        assert_type(client.once("e", lambda _: untyped(), scope="test").result, Any)
        assert_type(client.once("f", parse, scope="test").result, Any)

    def once_needs_a_scope(client: tenure.Client) -> None:
        client.once("a", parse)  # type: ignore[call-overload]

    async def awaiting_once(client: tenure.AsyncClient) -> None:
        assert_type(await client.once("a", count, scope="test"), tenure.Once[int])
        assert_type(
            await client.once("b", lambda attempt: count(attempt), scope="test"), tenure.Once[int]
        )
        assert_type(
            await client.once("c", lambda attempt: attempt.number, scope="test"), tenure.Once[int]
        )
        assert_type(
            await client.once("d", count, scope="test", on_unknown="skip"),
            tenure.Once[int | None],
        )
        assert_type(await client.once("e", pair, scope="test"), tenure.Once[tuple[int, str]])
        assert_type(await client.once("f", unstorable, scope="test"), tenure.Once[object])

    async def campaigns(client: tenure.AsyncClient) -> None:
        async def lead(term: tenure.AsyncTerm) -> bool:
            return await term.wait_lost()

        assert_type(tenure.run_as_leader("a", lambda term: term.token), int | None)
        assert_type(await client.run_as_leader("b", lead), bool | None)

    async def followers(client: tenure.AsyncClient) -> None:
        with tenure.settings("a", 1) as limit:
            assert_type(limit, tenure.Settings[int])
            assert_type(limit.wait_changed(), bool)
        async with await client.follow_leader("b") as leader:
            assert_type(leader.value, tenure.Leader | None)
            assert_type(await leader.wait_changed(), bool)

    async def decorators(attempt: tenure.Attempt) -> None:
        @tenure.idempotent(service="shop")
        def pay(cents: int) -> str:
            return "paid"

        @tenure.retryable_if_refused()
        def send(attempt: tenure.Attempt) -> bytes:
            return b"sent"

        assert_type(pay(1), str)
        assert_type(await tenure.idempotent(service="shop")(count)(attempt), int)
        assert_type(tenure.once("a", send, scope="test").result, bytes)


def test_the_static_type_of_once_has_all_its_options() -> None:
    parameters = inspect.signature(tenure.once).parameters

    assert set(parameters) == {"key", "work", "scope", "on_unknown", *OnceOptions.__annotations__}
