"""200 jobs for an API that allows five calls in any second. `pytest -s` shows the figures."""

import contextlib
import threading
import time

import tenure
from patience import LONG, SOON
from test_queue import working


def test_no_job_dies_at_a_rate_limited_api(client: tenure.Client, name: str) -> None:
    accepted: list[float] = []
    refused: list[float] = []
    api = threading.Lock()

    def call_api(job: tenure.Job) -> str:
        with api:
            now = time.monotonic()
            if len(accepted) >= 5 and now - accepted[-5] < 1:
                refused.append(now)
                raise tenure.Snooze(delay=1)
            accepted.append(now)
        return job.text

    client.configure_queue(name, rate_limit=5, max_attempts=1, visibility=LONG)
    texts = [f"contact-{number}" for number in range(200)]
    jobs = [client.enqueue(name, text) for text in texts]
    with contextlib.ExitStack() as workers:
        for is_async in (False, False, True, True):
            workers.enter_context(working(name, call_api, is_async, concurrency=4))
        assert [job.result(wait=2 * SOON) for job in jobs] == texts
    print(f"{len(refused)} refusals in {accepted[-1] - accepted[0]:.1f} s")
    assert len(accepted) == 200
    # A stall can bunch up calls, and cause a few refusals. Without the limit, there are thousands.
    assert len(refused) < 200
