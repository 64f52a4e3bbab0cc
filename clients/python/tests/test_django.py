"""The project of `docs/guides/django.md`, run with `manage.py`."""

import signal
from collections.abc import Iterator
from typing import Any

import psycopg
import pytest
import tenure
from conftest import Programs, Server, guard_sql
from pages import blocks
from patience import SOON, until

# What a project has before it follows the guide.
FILES = {
    "manage.py": """
import os
from django.core.management import execute_from_command_line

os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
execute_from_command_line()
""",
    "orders/__init__.py": "",
    "orders/migrations/__init__.py": "",
    "orders/models.py": """
from django.db import models

class Order(models.Model):
    id = models.AutoField(primary_key=True)
    email = models.TextField()
    is_confirmed = models.BooleanField(default=False)
""",
}
SET_UP = """
from django.core.management import call_command

call_command("makemigrations", "orders", verbosity=0)
call_command("makemigrations", "orders", "--empty", "--name", "outbox", verbosity=0)
os.replace("0002_outbox.py", "orders/migrations/0002_outbox.py")
call_command("migrate", verbosity=0)
"""


def write(programs: Programs, path: str, text: str) -> None:
    file = programs.directory / path
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)


def run_in_project(programs: Programs, code: str) -> str:
    programs.environment["DJANGO_SETTINGS_MODULE"] = "settings"
    return programs.run("-c", f"import django, os; django.setup()\n{code}")


def create_project(programs: Programs, system: str, database: dict[str, Any]) -> None:
    """Follows the guide, and places two orders."""
    settings = f"INSTALLED_APPS = ['orders']\nDATABASES = {{'default': {database!r}}}\n"
    files = {**FILES, "settings.py": settings, "orders/migrations/outbox.sql": guard_sql(system)}
    for block in blocks("docs/guides/django.md"):
        files[block.splitlines()[0].removeprefix("# ")] = block
    files["0002_outbox.py"] = files.pop("orders/migrations/0002_outbox.py")
    for path, text in files.items():
        write(programs, path, text)

    orders = "from orders.jobs import *\nplace_order('ada')\nplace_order('bob')"
    assert run_in_project(programs, SET_UP + orders) == ""


@pytest.fixture
def db(postgres: None) -> Iterator[psycopg.Connection[Any]]:
    with psycopg.connect(autocommit=True) as db:
        yield db


def test_the_worker_survives_a_lost_connection_and_stops_on_sigterm(
    db: psycopg.Connection[Any], programs: Programs, own_server: Server, name: str
) -> None:
    def sessions(condition: str = "true") -> int:
        query = f"select from pg_stat_activity where application_name = %s and {condition}"
        return db.execute(query, [name]).rowcount

    def confirmed() -> int:
        return db.execute("select from orders_order where is_confirmed").rowcount

    programs.environment["TENURE_ENDPOINTS"] = own_server.address
    database = {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": "postgres",
        "CONN_MAX_AGE": None,
        "OPTIONS": {"application_name": name},
    }
    create_project(programs, "postgres", database)
    programs.start_relay("postgres:///postgres")
    worker = programs.start("manage.py", "worker")
    until(lambda: confirmed() == 2, "the first jobs")

    with tenure.Client(own_server.address) as client:
        # A job has one attempt, which must not be spent on a connection that has been terminated.
        terminate = "select pg_terminate_backend(pid) from pg_stat_activity"
        assert db.execute(f"{terminate} where application_name = %s", [name]).rowcount
        until(lambda: not sessions(), "the end of the connections")
        for _ in range(8):
            client.enqueue("confirmations", {"order": 1}, max_attempts=1).result(wait=SOON)

        # SIGTERM arrives while a job waits for a row.
        with psycopg.connect() as blocker:
            blocker.execute("update orders_order set is_confirmed = false")
            job = client.enqueue("confirmations", {"order": 1}, max_attempts=1)
            until(lambda: sessions("wait_event_type = 'Lock'"), "the blocked job")
            worker.terminate()
        job.result(wait=SOON)

    assert worker.wait(SOON) == -signal.SIGTERM
    assert confirmed() == 1


def test_the_worker_runs_under_the_reloader(programs: Programs, own_server: Server) -> None:
    file = programs.directory / "shop.db"
    programs.environment["TENURE_ENDPOINTS"] = own_server.address
    create_project(programs, "sqlite", {"ENGINE": "django.db.backends.sqlite3", "NAME": str(file)})

    # This is the reloader's child process. Its parent would not pass a signal on.
    programs.environment["RUN_MAIN"] = "true"
    worker = programs.start("manage.py", "worker", "--reload")
    with tenure.Client(own_server.address) as client:
        client.enqueue("confirmations", {"order": 1}, max_attempts=1).result(wait=SOON)
    worker.terminate()

    assert worker.wait(SOON) == 0
