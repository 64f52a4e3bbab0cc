"""A table that demands its fence, with the libraries in which a fence is easy to lose."""

import unittest
from collections.abc import Iterator
from contextlib import AbstractContextManager, closing
from typing import Any

import django_site  # noqa: F401
import psycopg
import pytest
import sqlalchemy
from conftest import guard_sql
from django import test
from django.db import DatabaseError, connections, models, transaction
from pages import GUARDS, example
from sqlalchemy.orm import Session

FENCE = "select tenure_fence('pricing', 34)"
WRITE = "update prices set cents = cents + 1"


class Price(models.Model):  # type: ignore[misc]
    cents = models.IntegerField()

    class Meta:
        app_label = "protected"
        db_table = "prices"


@pytest.fixture(autouse=True)
def prices(postgres: None) -> None:
    with psycopg.connect() as db:
        db.execute(guard_sql("postgres"))
        db.execute("create table prices (id int primary key, cents int)")
        db.execute("insert into prices values (7, 100)")
        db.execute("select tenure_protect('prices', 'pricing')")


@pytest.fixture
def django() -> Iterator[Any]:
    """Makes PostgreSQL the default database of Django, and returns its connection."""
    sqlite = connections["default"]
    settings = {**sqlite.settings_dict, "ENGINE": "django.db.backends.postgresql"}
    handler = type(connections)({"default": {**settings, "NAME": "postgres"}})

    with closing(handler["default"]) as connection:
        connections["default"] = connection
        yield connection
    connections["default"] = sqlite


def committed_cents() -> Any:
    with psycopg.connect() as db:
        [[cents]] = db.execute("select cents from prices")
    return cents


def refused(error: Any) -> AbstractContextManager[Any]:
    return pytest.raises(error, match=r"select tenure_fence\('pricing', TOKEN\)")


def write_with_autocommit() -> None:
    connections["default"].cursor().execute(FENCE)
    Price.objects.update(cents=120)


def run_case(case: Any) -> unittest.TestResult:
    return unittest.defaultTestLoader.loadTestsFromTestCase(case).run(unittest.TestResult())


def test_djangos_autocommit_is_refused(django: Any) -> None:
    with refused(DatabaseError):
        write_with_autocommit()

    assert committed_cents() == 100


def test_djangos_atomic_block_writes_as_in_the_guide(django: Any) -> None:
    exec(example(GUARDS, "transaction.atomic()"), {"Price": Price, "token": 34})

    assert committed_cents() == 120


def test_a_fence_ends_with_djangos_inner_block_that_fails(django: Any) -> None:
    with refused(DatabaseError), transaction.atomic():
        with transaction.atomic():
            django.cursor().execute(FENCE)
            transaction.set_rollback(True)
        Price.objects.update(cents=120)

    assert committed_cents() == 100


def test_djangos_test_case_hides_autocommit(django: Any) -> None:
    class Case(test.TestCase):  # type: ignore[misc]
        def test(self) -> None:
            write_with_autocommit()

    result = run_case(Case)

    assert (result.testsRun, result.errors) == (1, [])


def test_the_guides_test_case_reveals_autocommit_and_empties_the_table(
    django: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Django empties only the tables of installed apps.
    monkeypatch.setattr(django.introspection, "django_table_names", lambda **_: ["prices"])
    guide: Any = {}
    exec(example(GUARDS, "TransactionTestCase"), guide)
    base: Any = guide["CommittingTestCase"]

    class Case(base):  # type: ignore[misc]
        def test(self) -> None:
            with refused(DatabaseError):
                write_with_autocommit()

    result = run_case(Case)

    assert (result.testsRun, result.errors, result.failures) == (1, [], [])
    assert not Price.objects.exists()


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_sqlalchemy_needs_the_fence_again_after_a_commit(driver: str) -> None:
    engine = sqlalchemy.create_engine(f"postgresql+{driver}://", poolclass=sqlalchemy.NullPool)

    with Session(engine) as session:
        session.execute(sqlalchemy.text(FENCE))
        session.execute(sqlalchemy.text(WRITE))
        session.commit()
        with refused(sqlalchemy.exc.DBAPIError):
            session.execute(sqlalchemy.text(WRITE))

    assert committed_cents() == 101
