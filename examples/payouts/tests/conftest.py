import signal
import threading

import pytest
import tenure
from django.conf import settings

from demo.provider import Provider
from demo.system import Process, create_database, relay_command
from marketplace import jobs


@pytest.fixture
def provider(tenure_server, tmp_path, monkeypatch):
    """Runs the application with an empty database, a relay and a worker, and returns its provider."""
    database = tmp_path / "db.sqlite3"
    create_database(database)

    jobs.configure()
    tenure.schedule("nightly-payouts").pause()
    tenure.configure_queue("payouts", backoff_first=0.01)

    relay = Process(relay_command(database), tmp_path / "relay.log")
    worker = tenure.worker(jobs.HANDLERS, concurrency=4)
    thread = threading.Thread(target=worker.run)

    with Provider() as provider:
        monkeypatch.setattr(settings, "BANK_URL", provider.url)
        monkeypatch.setattr(settings, "MAIL_URL", provider.url)
        relay.start()
        thread.start()

        yield provider

        worker.stop()
        thread.join()
        relay.check()
        relay.stop(signal.SIGKILL)
