import pytest

from clusters import Cluster, Listed
from results import pytest_runtest_makereport, pytest_unconfigure  # noqa: F401


@pytest.fixture
def cluster():
    """Three members, with the payment `old`."""
    with Cluster(Listed) as cluster:
        cluster.pay("old")
        yield cluster


@pytest.fixture
def lone():
    """The only member of a cluster, with the payment `old`."""
    with Cluster(Listed, size=1) as cluster:
        cluster.pay("old")
        yield cluster[0]


@pytest.fixture
def backup(lone):
    """The backup of `lone`, once it has stored that payment."""
    lone.cluster.backup.await_stored(lone)
    return lone.cluster.backup
