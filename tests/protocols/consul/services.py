"""Registers instances of services, for the tests of programs that follow them."""


def register(server, name, id, port, address="", tags=()):
    """Registers an instance that is healthy until `report` changes that."""
    check = {"TTL": "1h", "Status": "passing"}
    service = {"Name": name, "ID": id, "Port": port, "Address": address, "Tags": tags}
    succeed(server.put("/v1/agent/service/register", {**service, "Check": check}))


def report(server, id, status):
    """`status` is pass, warn or fail."""
    succeed(server.put(f"/v1/agent/check/{status}/service:{id}"))


def deregister(server, id):
    succeed(server.put(f"/v1/agent/service/deregister/{id}"))


def succeed(response):
    assert response.status == 200, response
