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
            cluster = PatientCluster(*args, **options)
            running.push(cluster)

            if wait:
                return cluster.start()
            return [member.start(wait=False) for member in cluster]

        yield start
