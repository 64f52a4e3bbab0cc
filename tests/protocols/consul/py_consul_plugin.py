"""Lets the tests in the source package of py-consul run on Tenure, or with REAL=1 on Consul.

    PYTHONPATH=. pytest -p py_consul_plugin -o addopts= --confcutdir SOURCE/tests SOURCE/tests

It replaces the fixtures of the package's outer conftest.py, which start Consul with Docker. The
package repeats failed tests, because some sleep for a fixed time. Here each test runs once.
"""

import os
from types import SimpleNamespace

import pytest

from cluster import Cluster, Consul
from launch import reserve_port
from results import pytest_runtest_makereport, pytest_unconfigure  # noqa: F401

# Skipped tests, with the reasons. Tests that need no server or use Consul's ACL policies are
# skipped too.
LEFT_OUT = {
    "needs a server on port 8500": "test_agent_checks test_service_multi_check",
    "fails with Consul v1.16.3 too": "test_agent_metrics",
    "the service mesh": """
        test_agent_service_register_kind_proxy_locality test_agent_service_connect
        test_catalog_gateway_services test_config_entry_crud test_config_entry_cas
        test_discovery_chain_get test_health_connect test_health_ingress
        test_catalog_filter test_catalog_service_merge_central_config""",
    "peering": "test_catalog_service_peer_unknown test_health_service_peer",
    "Consul's ACL policies": "test_agent_token_permission_denied",
    "operating Consul's own process; Tenure has commands for that": """
        test_agent_reload test_agent_monitor_rejects_invalid_loglevel test_operator test_usage
        test_raft_remove_peer_not_found test_raft_transfer_leader_no_other_peers
        test_autopilot_configuration test_autopilot_health""",
    "coordinates": "test_coordinate test_coordinate_update",
    "prepared queries": "test_query",
    "gossip": "test_agent_leave test_keyring_without_encryption_errors",
}


def pytest_collection_modifyitems(config, items):
    def runs(item):
        return "consul_instance" in item.fixturenames and item.name not in left_out

    left_out = " ".join(LEFT_OUT.values()).split()
    config.hook.pytest_deselected(items=[item for item in items if not runs(item)])
    items[:] = filter(runs, items)


def real():
    """The real Consul. Like the package's own server, it has a gRPC port and a port for other
    datacenters."""
    return Consul(config={"ports": {"grpc": reserve_port(), "serf_wan": reserve_port()}})


@pytest.fixture
def consul_instance():
    with real() if os.environ.get("REAL") else Cluster() as cluster:
        member = cluster.members[0]
        version = member.get("/v1/agent/self").json["Config"]["Version"]
        yield SimpleNamespace(port=member.port_of("--consul"), version=version)


@pytest.fixture
def consul_port(consul_instance):
    return consul_instance.port, consul_instance.version
