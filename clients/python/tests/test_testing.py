"""The pytest plugin. `server` stands for production, which no test of a user may reach."""

import asyncio
import os
import pickle
import subprocess
import sys
import threading
from pathlib import Path

import flask
import pytest
import tenure
from conftest import HERE, Programs, Server
from patience import SOON, until
from tenure import testing
from test_queue import receivers, working


def test_all_clients_use_the_empty_server_and_are_restored(
    server: Server, client: tenure.Client, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def add_in_a_task() -> None:
        async with async_client:
            await async_client.counter(name).add()

    tenure.counter(name).add(100)
    async_client, lock = tenure.AsyncClient(), client.lock(name)
    monkeypatch.setenv("TENURE_NAMESPACE", "production")
    monkeypatch.setenv("TENURE_CACERT", "/missing/ca.crt")
    before = dict(os.environ)
    for _ in range(2):
        with testing.serve() as test:
            for one in (tenure, client, tenure.Client(), pickle.loads(pickle.dumps(client))):
                one.counter(name).add()
            asyncio.run(add_in_a_task())
            assert test.client.counter(name).add() == 6
            with lock:
                assert test.client.get_leader(name)
    assert dict(os.environ) == before
    assert [one.counter(name).add() for one in (tenure, client)] == [101, 102]


def test_a_new_client_reaches_another_server_only_if_the_test_allows_it(
    server: Server, client: tenure.Client, name: str
) -> None:
    def add_in_a_child() -> int:
        text = f"import tenure; print(tenure.Client('{server.address}').counter('{name}').add())"
        return int(subprocess.check_output([sys.executable, "-c", text], cwd=HERE.parent / "src"))

    client.counter(name).add(100)
    with testing.serve() as outer:
        late = tenure.Client(server.address)
        assert [late.counter(name).add(), add_in_a_child()] == [1, 2]
        with testing.serve() as test:
            assert [late.counter(name).add(), outer.client.counter(name).add()] == [1, 3]
            test.allow(server.address)
            assert [late.counter(name).add(), add_in_a_child()] == [101, 102]
        assert late.counter(name).add() == 4


@pytest.fixture
def order(client: tenure.Client, name: str) -> None:
    client.put(name, "placed")


def test_earlier_fixtures_use_the_empty_server(
    order: None, tenure_server: testing.Server, name: str
) -> None:
    assert tenure_server.client.get(name)


def test_unittest_does_not_need_pytest(programs: Programs) -> None:
    text = "import sys; sys.modules['pytest'] = None\nimport tenure.testing\n"
    assert (
        programs.run("-c", text + "with tenure.testing.serve(): print(tenure.counter('n').add())")
        == "1\n"
    )


def test_a_worker_that_outlives_its_test_takes_no_real_job(
    client: tenure.Client, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    worker = client.worker(name, print)
    thread = threading.Thread(target=worker.run)
    try:
        with testing.serve() as test:
            thread.start()
            test.client.change("queues:configure", {"queue": name, "settings": {}})
            until(lambda: receivers(test.client, name), "the wait of the worker")
        until(lambda: "cannot reach a server" in caplog.text, "the worker's message")
        assert test.endpoint in caplog.text
    finally:
        worker.stop()
        thread.join()


def test_a_route_from_before_the_test_can_crash(client: tenure.Client, name: str) -> None:
    app = flask.Flask("shop")

    @app.post("/pay")
    @client.idempotent(caller=lambda request: "ann", service="shop")
    def pay() -> str:
        test.expire_attempt(name)
        return "paid"

    with testing.serve() as test:
        for _ in range(2):
            response = app.test_client().post("/pay", headers={"Idempotency-Key": name})
            response.close()
        assert response.status_code == 409
        [record] = test.client.read("idempotency", {"all_scopes": True})["records"]
        assert record["state"] == "needs-reconcile"


def test_a_key_that_runs_in_two_scopes_needs_its_scope(tenure_server: testing.Server) -> None:
    def refund(attempt: tenure.Attempt) -> None:
        with pytest.raises(tenure.InvalidError, match="pass one of them as `scope`"):
            tenure_server.expire_attempt("order-48")
        tenure_server.expire_attempt("order-48", scope="refund")

    def charge(attempt: tenure.Attempt) -> None:
        with pytest.raises(tenure.FencedError):
            tenure.once("order-48", refund, scope="refund")

    assert tenure.once("order-48", charge, scope="charge").ran


def test_an_expired_attempt_follows_on_unknown(tenure_server: testing.Server) -> None:
    def crash(attempt: tenure.Attempt) -> None:
        tenure_server.expire_attempt("mail")
        raise OSError("this failure must not make a retry look safe")

    with pytest.raises(OSError):
        tenure.once("mail", crash, scope="test", on_unknown="skip")
    assert tenure.once("mail", crash, scope="test").unconfirmed
    for helper in (tenure_server.expire_attempt, tenure_server.revoke_lock):
        with pytest.raises(tenure.InvalidError, match="call this"):
            helper("mail")


def test_a_missing_program_is_explained(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TENURE_BINARY", "/missing/tenure")
    with pytest.raises(tenure.UnavailableError, match="target/release on PATH"), testing.serve():
        pass


def test_a_killed_test_run_leaves_nothing(programs: Programs, tmp_path: Path) -> None:
    programs.environment["TMPDIR"] = str(tmp_path)
    text = "from tenure.testing import serve\nwith serve(): input('ready\\n')"
    program = programs.start("-c", text)
    assert program.stdout and program.stdout.readline() == "ready\n"
    assert list(tmp_path.iterdir())
    program.kill()
    until(lambda: not list(tmp_path.iterdir()), "the removal of the directory")


@pytest.mark.parametrize("call", ["crash_step", "expire_attempt"])
def test_the_policy_of_a_crashed_step_applies(tenure_server: testing.Server, call: str) -> None:
    def handle(job: tenure.Job) -> object:
        def work(step: tenure.Attempt) -> str:
            if job.attempt == 1:
                getattr(tenure_server, call)("charge")
            return f"attempt {job.attempt}"

        settle = (lambda _: tenure.Done("settled")) if job.json() == ["ask"] else None
        return job.step("charge", work, on_unknown=job.json()[0], settle=settle)

    tenure.configure_queue("orders", backoff_first=0.01)
    with working("orders", handle, False):
        for policy, result in {"retry": "attempt 2", "ask": "settled", "skip": None}.items():
            assert tenure.enqueue("orders", [policy]).result(wait=SOON) == result


def test_a_fault_that_did_not_happen_fails_the_test() -> None:
    with pytest.raises(AssertionError, match=r"`mial` is running.*`chrage` never ran"):
        with testing.serve() as server:
            server.crash_step("chrage")
            with pytest.raises(tenure.InvalidError):
                server.skip_backoff("orders", wait=0)
            with working("orders", lambda job: server.expire_attempt("mial"), False):
                with pytest.raises(tenure.JobFailedError):
                    tenure.enqueue("orders", "", max_attempts=1).result(wait=SOON)
