"""Steps run one at a time. Parallel work uses `once` calls inside one step."""

import asyncio
import contextlib
import contextvars
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any
from unittest.mock import Mock

import pytest
import tenure
from conftest import Network, Server, logged
from pages import STEPS, run_example
from patience import LONG, SOON, until
from test_queue import working
from test_step_outcomes import DAY, death, follow_hint, raises, states
from test_steps import outcome
from test_waits import in_thread


def test_a_lone_step_in_another_task_is_refused(
    client: tenure.Client, name: str, network: Network
) -> None:
    async def handle(job: tenure.Job) -> None:
        await asyncio.gather(job.step("mail", Mock()), return_exceptions=True)

    job = death(client, name, handle, is_async=True, attempts=5)

    assert job["attempt"] == 1
    assert "`mail` is outside of the handler's own task: steps and waits run one" in job["error"]
    assert not network.calls("idempotency")


def test_a_step_with_a_stored_outcome_is_refused_too(client: tenure.Client, name: str) -> None:
    def handle(job: tenure.Job) -> None:
        if job.attempt == 1:
            job.step("mail", lambda step: None)
            raise tenure.RetryableError
        in_thread(lambda: job.step("mail", print))

    job = death(client, name, handle, attempts=5)

    assert job["attempt"] == 2
    assert "`mail` is outside of the handler's own thread" in job["error"]


def test_an_earlier_error_does_not_hide_the_mistake(client: tenure.Client, name: str) -> None:
    def handle(job: tenure.Job) -> None:
        try:
            job.step("charge", raises(tenure.RetryableError()))
        finally:
            in_thread(lambda: job.step("mail", print))

    job = death(client, name, handle, attempts=5)

    assert job["attempt"] == 1
    assert "one at a time" in job["error"]


def test_a_refusal_starts_no_cleanup(client: tenure.Client, name: str) -> None:
    client.configure_queue(name, cleanup=f"{name}-cleanups")

    def handle(job: tenure.Job) -> None:
        with contextlib.suppress(BaseException):
            in_thread(lambda: job.step("mail", print))
        raise tenure.Reject

    assert not death(client, name, handle).get("cleanup")


def test_a_task_that_the_handler_leaves_behind_makes_the_job_dead(
    client: tenure.Client, name: str
) -> None:
    client.configure_queue(name, cleanup=f"{name}-cleanups")
    mail = Mock()
    tasks = []

    async def send_mail(job: tenure.Job) -> None:
        await job.step("mail", mail)

    async def handle(job: tenure.Job) -> None:
        tasks.append(asyncio.gather(send_mail(job), return_exceptions=True))

    job = death(client, name, handle, is_async=True, attempts=2)

    assert (job["attempt"], job.get("cleanup"), mail.called) == (1, None, False)
    assert "one at a time" in job["error"]


def test_every_call_after_a_success_is_reported(
    client: tenure.Client, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    jobs: list[tenure.Job] = []
    errors: list[str] = []

    with working(name, jobs.append, False, on_error=lambda error, job: errors.append(str(error))):
        client.enqueue(name, "").result(wait=SOON)
        with pytest.raises(tenure.AttemptEnded):
            jobs[0].step("mail", print)
        with pytest.raises(tenure.AttemptEnded):
            jobs[0].sleep("pause", 0)

    [mail, pause] = errors
    assert "the step `mail` was called after its handler had ended" in mail
    assert "the sleep `pause` was called after its handler had ended" in pause
    assert len(logged(caplog, "one at a time")) == 2


def directly(function: Callable[[], object]) -> None:
    function()


def without_context(function: Callable[[], object]) -> None:
    contextvars.Context().run(function)


@pytest.mark.parametrize("call", [directly, in_thread, without_context])
@pytest.mark.parametrize("ending", ["sold out", tenure.RetryableError])
def test_work_that_hides_a_refusal_has_an_unknown_outcome(
    client: tenure.Client, name: str, call: Any, ending: object
) -> None:
    def handle(job: tenure.Job) -> None:
        def work(attempt: tenure.Attempt) -> Any:
            with contextlib.suppress(BaseException):
                call(lambda: job.step("inner", print))
            return Mock(side_effect=[ending])()

        job.step("outer", lambda step: client.once(name, work, scope="test"))

    job = death(client, name, handle, attempts=5)

    assert "one at a time" in job["error"]
    assert states(job) == {"outer": "needs-reconcile"}
    with pytest.raises(tenure.NeedsReconcileError):
        client.once(name, print, scope="test")


def test_a_once_in_a_thread_pool_that_hides_a_refusal_has_an_unknown_outcome(
    client: tenure.Client, name: str
) -> None:
    def handle(job: tenure.Job) -> None:
        def work(attempt: tenure.Attempt) -> str:
            with contextlib.suppress(BaseException):
                job.step("inner", print)
            return "sold out"

        job.step("outer", lambda step: in_thread(lambda: client.once(name, work, scope="test")))

    death(client, name, handle, attempts=5)

    with pytest.raises(tenure.NeedsReconcileError):
        client.once(name, print, scope="test")


@pytest.mark.parametrize("call", [directly, in_thread])
def test_a_settle_function_that_hides_a_refusal_decides_nothing(
    restored_server: Server, name: str, call: Any
) -> None:
    charge = Mock(return_value=None)

    def handle(job: tenure.Job) -> None:
        def settle(attempt: tenure.UnknownAttempt) -> tenure.NotDone:
            with contextlib.suppress(BaseException):
                call(lambda: job.step("look up", print))
            return tenure.NotDone()

        worker.stop()
        client.once(name, charge, scope="test", settle=settle)

    with tenure.Client(restored_server.address) as client:
        job = client.enqueue(name, "")
        worker = client.worker(name, handle, visibility=LONG)
        worker.run()

        with pytest.raises(tenure.JobFailedError, match="one at a time"):
            job.result()
    charge.assert_not_called()


def test_the_handlers_own_step_is_stored_after_a_refusal_beside_it(
    client: tenure.Client, name: str
) -> None:
    async def handle(job: tenure.Job) -> None:
        began = asyncio.Event()

        async def mail() -> None:
            await began.wait()
            await job.step("mail", Mock())

        async def charge(step: tenure.Attempt) -> None:
            began.set()
            await mailing

        mailing = asyncio.gather(mail(), return_exceptions=True)
        await job.step("charge", charge)

    assert states(death(client, name, handle, is_async=True)) == {"charge": "completed"}


def test_a_step_may_run_in_the_context_of_finished_work(client: tenure.Client, name: str) -> None:
    contexts = []

    def handle(job: tenure.Job) -> Any:
        job.step("charge", lambda step: contexts.append(contextvars.copy_context()))
        return contexts[0].run(lambda: job.step("mail", lambda step: "sent"))

    assert outcome(client, name, handle) == "sent"


def test_a_step_may_run_beside_a_once(client: tenure.Client, name: str) -> None:
    def handle(job: tenure.Job) -> None:
        began = threading.Event()
        mailed = threading.Event()

        def charge(attempt: tenure.Attempt) -> None:
            began.set()
            assert mailed.wait(SOON)

        with ThreadPoolExecutor() as pool:
            context = contextvars.copy_context()
            charging = pool.submit(context.run, lambda: client.once(name, charge, scope="test"))
            assert began.wait(SOON)
            job.step("mail", lambda step: mailed.set())
        charging.result()

    outcome(client, name, handle)


def test_the_guides_jobs_for_each_seller_are_added_once(client: tenure.Client, name: str) -> None:
    queues = Mock(NewJob=tenure.NewJob)
    queues.enqueue_many = lambda _, jobs: client.enqueue_many(f"{name}-2", jobs)
    start_payouts = run_example(STEPS, "start_payouts", tenure=queues, sellers=["ada", "bob"])

    def handle(job: tenure.Job) -> None:
        start_payouts["start_payouts"](job)
        if job.attempt == 1:
            raise tenure.RetryableError

    outcome(client, name, handle, attempts=2)

    jobs = client.read("jobs", {"queue": f"{name}-2"})["jobs"]
    assert sorted(job["key"].rpartition("-")[2] for job in jobs) == ["ada", "bob"]


def test_the_guides_jobs_keep_their_keys_while_their_parent_can_be_retried() -> None:
    queues = Mock(enqueue_many=lambda _, jobs: list(jobs))
    job = Mock(effect_key="monday", step=lambda name, work, **options: work(Mock()))

    run_example(STEPS, "start_payouts", tenure=queues, sellers=["ada"])["start_payouts"](job)

    options = queues.NewJob.call_args.kwargs
    assert options["key"] == "monday-payout-ada"
    assert options["key_retention"] > 14 * DAY


@pytest.mark.parametrize("error", [tenure.RetryableError, TimeoutError])
def test_the_guides_parallel_payouts_repeat_only_the_failed_one(
    client: tenure.Client, name: str, error: type
) -> None:
    transfers = {seller: Mock(return_value=None) for seller in ("ada", "bob", "eve")}
    transfers["bob"].side_effect = [error, None]
    names = {"client": tenure.AsyncClient(), "sellers": transfers, "pay": transfers.get}
    handle = run_example(STEPS, "pay_all", asyncio=asyncio, **names)["handle"]

    outcome(client, name, handle, is_async=True, attempts=2)

    assert [transfer.call_count for transfer in transfers.values()] == [1, 2, 1]


def test_the_guides_payouts_are_not_repeated_under_a_new_effect_key_of_their_step(
    client: tenure.Client, name: str
) -> None:
    async_client = tenure.AsyncClient()
    transfers = {seller: Mock(return_value=None) for seller in ("ada", "bob")}
    closed_accounts = [transfers["bob"]]

    async def once(key: str, transfer: Mock, **options: Any) -> None:
        if transfer in closed_accounts:
            raise tenure.Reject("the account is closed")
        await async_client.once(key, transfer, **options)

    names = {"client": Mock(once=once), "sellers": transfers, "pay": transfers.get}
    handle = run_example(STEPS, "pay_all", asyncio=asyncio, **names)["handle"]
    job = death(client, name, handle, is_async=True)
    assert "tenure once delete payouts@" in job["error"]

    closed_accounts.clear()
    follow_hint(job)
    with working(name, handle, True):
        client.job(job["id"]).result(wait=SOON)

    assert [transfer.call_count for transfer in transfers.values()] == [1, 1]


def test_once_calls_that_outlive_their_attempt_are_stored(client: tenure.Client, name: str) -> None:
    async_client = tenure.AsyncClient()
    sellers = ["ada", "bob", "eve"]
    paid: list[str] = []

    async def handle(job: tenure.Job) -> None:
        async def pay(seller: str, attempt: tenure.Attempt) -> None:
            if job.attempt == 1 and seller == "bob":
                raise tenure.RetryableError
            if job.attempt == 1:
                await asyncio.to_thread(until, lambda: job._attempt.has_exited)
            paid.append(seller)

        async def pay_all(step: tenure.Attempt) -> None:
            # The second attempt may meet the calls that the first one has left running.
            payouts = [
                async_client.once(
                    f"{job.effect_key}-{seller}",
                    partial(pay, seller),
                    scope="test",
                    ttl=LONG,
                    wait=SOON,
                )
                for seller in sellers
            ]
            await asyncio.gather(*payouts)

        await job.step("payouts", pay_all, on_unknown="retry")

    outcome(client, name, handle, is_async=True, attempts=2)

    assert sorted(paid) == sellers
