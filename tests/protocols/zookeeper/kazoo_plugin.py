"""Lets kazoo's own tests run against Tenure.

    PYTHONPATH=. pytest -p kazoo_plugin --rootdir=../../.. --pyargs kazoo.tests

Without `--rootdir`, the ids of failed tests lack their file, so pytest would not accept them back.
"""

import atexit

from kazoo.testing import harness

from cluster import Cluster, Member
from launch import TIME_LIMITS
from results import pytest_runtest_makereport, pytest_unconfigure  # noqa: F401

# Skipped tests, with the reasons. The SASL tests skip themselves without pure-sasl.
LEFT_OUT = {
    "::test_create_large_value": "a write over the limit is refused, and the connection stays open",
    "TestReadOnlyMode::": "there are no read-only members",
    "TestReconfig::": "`tenure member` changes the members, and this protocol cannot",
    "TestSSLClient::": "asks the harness for the certificates of a Java server",
}
if not TIME_LIMITS:
    # This also matches test_watch_iterations.
    LEFT_OUT["KazooPatientChildrenWatcherTests::test_watch"] = "asserts times of a second or less"


class KazooMember(Member):
    stop = Member.kill

    def run(self):
        self.start(wait=False)


class KazooCluster(Cluster):
    MEMBER = KazooMember

    def terminate(self):
        """Does nothing. kazoo's harness calls this after each test class, but each test has its own
        root znode, so the members can keep running."""


CLUSTER = KazooCluster(3)
atexit.register(CLUSTER.close)
harness.get_global_cluster = lambda: CLUSTER


def pytest_collection_modifyitems(config, items):
    left_out = [item for item in items if any(name in item.nodeid for name in LEFT_OUT)]
    config.hook.pytest_deselected(items=left_out)
    items[:] = [item for item in items if item not in left_out]
