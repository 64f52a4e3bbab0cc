"""Progress reports. The background thread sends them as extra heartbeats, so no handler waits."""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

from .._transport.errors import TenureError, message_of
from .._transport.flows import Flow, Pause
from .._transport.threads import mutex

if TYPE_CHECKING:
    from .job import Job

PROGRESS_BYTES_MAX = 16 << 10
SEND_INTERVAL = 1.0


class Progress:
    """The newest report of one attempt."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._newest = ""
        self._sent = ""
        self._is_sending = False
        self._mutex = mutex()

    def report(self, text: str) -> None:
        encoded = message_of(text).encode(errors="replace")
        with self._mutex:
            self._newest = encoded[:PROGRESS_BYTES_MAX].decode(errors="ignore")
            if self._is_sending:
                return
            self._is_sending = True

        self._job._core.background.spawn(self._send())

    def _send(self) -> Flow[None]:
        job = self._job
        while not (job._scope.has_exited or job._lease.has_ended()):
            with self._mutex:
                text = self._newest
                if text == self._sent:
                    self._is_sending = False
                    return

            with contextlib.suppress(TenureError):
                yield from job._send_progress(text)
                self._sent = text
            yield Pause(SEND_INTERVAL)
