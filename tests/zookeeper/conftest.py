"""The fixture that starts clusters for the tests that speak the protocol themselves."""

import contextlib

import pytest

from cluster import Cluster, Member


class PatientMember(Member):
    """A member whose sessions outlast a slow test, although `Client` sends no pings."""

    DEFAULTS = {"--zookeeper-max-session-timeout": "10m"}


class PatientCluster(Cluster):
    MEMBER = PatientMember


@pytest.fixture
def start():
    with contextlib.ExitStack() as running:

        def start(*args, wait=True, **options):
            cluster = running.push(PatientCluster(*args, **options))
            return cluster.start() if wait else [member.start(wait=False) for member in cluster]

        yield start
