import pytest

from database import EXTERNAL_URL, Postgres, Store
from members import Member, store_flags
from results import pytest_runtest_makereport, pytest_unconfigure  # noqa: F401


@pytest.fixture(scope="session")
def shared_url():
    if EXTERNAL_URL:
        yield EXTERNAL_URL
    else:
        with Postgres() as server:
            yield server.url


@pytest.fixture
def postgres():
    """A server for this test alone. The test's `store` is in it."""
    if EXTERNAL_URL:
        pytest.skip("needs its own server, but TENURE_TEST_STORE_URL is set")
    with Postgres() as server:
        yield server


@pytest.fixture
def store(request):
    if "postgres" in request.fixturenames:
        server_url = request.getfixturevalue("postgres").url
    else:
        server_url = request.getfixturevalue("shared_url")

    with Store(server_url) as store:
        yield store


@pytest.fixture
def member(store):
    """A cluster of one member, whose store is empty."""
    with Member(*store_flags(store.url), stable=True) as member:
        yield member


@pytest.fixture
def production(member):
    """A cluster of one member, whose key `old` is only in the store."""
    member.pay("old")
    member.evict()
    return member
