"""What a job with steps must not spend CPU time on. These tests count, and time nothing."""

import gc
import weakref
from collections.abc import Iterator
from typing import Any
from unittest.mock import Mock

import pytest
import tenure
from patience import LONG, until
from test_steps import both_workers, outcome


@pytest.fixture
def no_garbage_collector() -> Iterator[None]:
    gc.disable()
    yield
    gc.enable()


@both_workers
def test_a_finished_job_is_freed_without_the_garbage_collector(
    client: tenure.Client, name: str, is_async: bool, no_garbage_collector: None
) -> None:
    references: Any = []

    def handle(job: tenure.Job) -> Any:
        references.extend([weakref.ref(job), weakref.ref(job._attempt)])
        return job.step("charge", lambda step: 1, ttl=LONG)

    outcome(client, name, handle, is_async)

    until(lambda: not any(reference() for reference in references), "the end of the job's objects")


def test_plain_work_needs_no_signature(
    client: tenure.Client, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    signature = Mock()

    with monkeypatch.context() as patch:
        patch.setattr("inspect.signature", signature)
        client.once(name, lambda attempt: 1, scope="test")

    signature.assert_not_called()


def test_the_host_is_asked_for_its_name_only_once(
    client: tenure.Client, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    client.once(f"{name}-first", lambda attempt: 1, scope="test")
    gethostname = Mock(return_value="host")
    monkeypatch.setattr("socket.gethostname", gethostname)

    client.once(f"{name}-second", lambda attempt: 1, scope="test")

    gethostname.assert_not_called()
