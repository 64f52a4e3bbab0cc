"""Registrations, their health, and the followers of a service."""

import asyncio
import itertools
import json
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, replace
from typing import Any
from unittest.mock import Mock

import pytest
import tenure
from conftest import Network, Server, logged, refusal
from patience import LONG, SOON, skip, until
from tenure._primitives import registry as _registry
from tenure._transport.flows import ApiRequest, NoResponse, Pause, Reply

INSTANCE = tenure.ServiceInstance("a:80", "a", 80, ["eu"], {}, 1, "passing")


def healths(client: tenure.Client, service: str) -> list[tuple[str, str]]:
    found = client.read("services:get", {"service": service, "all": True})
    return [(one["health"], one["reason"]) for one in found["instances"]]


def is_heartbeat(request: ApiRequest, service: str) -> bool:
    return request.url.endswith(":heartbeat") and json.loads(request.body)["service"] == service


def register_elsewhere(registry: tenure.Registry, *args: Any, **options: Any) -> Any:
    """Registers an instance like another process, which ends no registration of this one."""
    _registry._own_registrations.clear()
    return registry.register(*args, **options)


def test_an_instance_is_found_and_followed_until_it_deregisters(server: Server, name: str) -> None:
    async def test() -> None:
        async with tenure.AsyncClient(server.address) as client:
            registry = client.registry()
            follower = await registry.follow(name, ["eu"])
            await registry.register(name, "b", 80, ttl=LONG)

            async with await registry.register(name, "a", 80, tags=["eu"], ttl=LONG) as own:
                assert await follower.wait_changed(SOON)
                assert follower.value == await registry.find(name, ["eu"]) == [INSTANCE]

                await own.set_health("warning", "slow disk")
                assert await follower.wait_changed(SOON)
                assert follower.value == [replace(INSTANCE, health="warning", reason="slow disk")]

            assert await follower.wait_changed(SOON)
            assert follower.value == []

    asyncio.run(test())


def test_a_registration_yields_only_to_a_newer_one(
    own_server: Server, caplog: pytest.LogCaptureFixture
) -> None:
    with tenure.Client(own_server.address) as client:
        registry = client.registry()
        with registry.register("web", "a", 1, instance="one", ttl=1):
            backup = own_server.save()
            register_elsewhere(registry, "web", "a", 2, instance="one", ttl=3)
            until(lambda: "was replaced" in caplog.text)
        until(lambda: [one.port for one in registry.find("web")] == [2])
        client.change("services:deregister", {"service": "web", "instance": "one"})
        until(lambda: [one.port for one in registry.find("web")] == [2])
        own_server.restore(backup)
        until(lambda: [one.port for one in registry.find("web")] == [2])


def test_registering_again_ends_the_earlier_registration_of_the_process(
    server: Server, client: tenure.Client, name: str, network: Network
) -> None:
    with tenure.Client(server.address) as other, other.registry().register(name, "a") as old:
        client.registry().register(name, "a", weight=10, ttl=LONG)

        with pytest.raises(tenure.InvalidError, match="use the newer registration"):
            old.set_health("critical")

    assert not network.calls("services:deregister")
    assert [one.weight for one in client.registry().find(name)] == [10]


def test_overlapping_registrations_leave_nothing_behind(client: tenure.Client, name: str) -> None:
    with ThreadPoolExecutor(8) as pool:
        handles = list(
            pool.map(lambda _: client.registry().register(name, "a", ttl=LONG), range(8))
        )
    for handle in handles:
        handle.deregister()

    assert client.registry().find(name) == []


def test_an_old_process_leaves_its_successor_alone(client: tenure.Client, name: str) -> None:
    old = client.registry().register(name, "a", 80, ttl=LONG)
    register_elsewhere(client.registry(), name, "a", 80, ttl=LONG)

    old.deregister()
    old.set_health("critical", "stopping")

    assert healths(client, name) == [("PASSING", "")]


def test_the_health_of_an_old_process_does_not_hide_its_successor(
    client: tenure.Client, name: str
) -> None:
    old = client.registry().register(name, "a", 80, ttl=LONG)
    register_elsewhere(client.registry(), name, "a", 80, ttl=LONG)

    old.set_health("critical", "stopping")

    assert healths(client, name) == [("PASSING", "")]


@pytest.mark.parametrize("ending", ["deregisters", "dies"])
def test_a_replaced_registration_returns_when_the_newer_one_ends(
    client: tenure.Client,
    name: str,
    network: Network,
    caplog: pytest.LogCaptureFixture,
    ending: str,
) -> None:
    registry = client.registry()
    registry.register(name, "a", 80, meta={"version": "1"}, ttl=1)
    instance = {"service": name, "instance": "a:80"}
    newer = {**instance, "address": "a", "port": 80, "meta": {"version": "2"}}
    client.change("services:register", {**newer, "check": {"ttl_ms": int(LONG * 1000)}})
    until(lambda: logged(caplog, "was replaced"))

    network.requests.clear()
    until(lambda: len(network.calls("services:heartbeat")) >= 3)
    assert not network.calls("services:register")

    if ending == "deregisters":
        client.change("services:deregister", instance)
    else:
        client.change("services:register", {**newer, "check": {"ttl_ms": 1000}})

    until(lambda: logged(caplog, "is registered again"))
    until(lambda: [one.meta for one in registry.find(name)] == [{"version": "1"}])
    assert logged(caplog, name) == ["WARNING"] * 2


@pytest.mark.parametrize("code", ["HELD", "RATE_LIMITED"])
def test_a_standby_asks_again_before_it_repeats_a_registration(
    client: tenure.Client, name: str, network: Network, caplog: pytest.LogCaptureFixture, code: str
) -> None:
    client.registry().register(name, "a", 80, ttl=1)
    newer = register_elsewhere(client.registry(), name, "a", 80, tags=["new"], ttl=LONG)
    until(lambda: logged(caplog, "was replaced"))

    network.intercept = lambda request: refusal(code) if ":register" in request.url else None
    network.requests.clear()
    newer.deregister()
    until(lambda: len(network.calls("services:register")) >= 3)

    calls = network.calls("services:register", "services:heartbeat")
    assert ("services:register",) * 2 not in itertools.pairwise(calls)
    assert logged(caplog, name) == ["WARNING"]


def test_a_health_is_checked_and_its_reason_is_cut(client: tenure.Client, name: str) -> None:
    own: Any = client.registry().register(name, "a", ttl=LONG)

    own.set_health("critical", "x" + "ä" * 300)
    with pytest.raises(tenure.InvalidError, match="passing"):
        own.set_health("draining")

    assert healths(client, name) == [("CRITICAL", "x" + "ä" * 255)]


def test_a_missing_instance_registers_again_with_its_health(
    client: tenure.Client, name: str
) -> None:
    own = client.registry().register(name, "a", ttl=LONG)
    client.change("services:deregister", {"service": name, "instance": own.instance})

    own.set_health("warning", "slow disk")

    until(lambda: healths(client, name) == [("WARNING", "slow disk")])


def test_a_health_arrives_right_after_an_outage(
    client: tenure.Client, name: str, network: Network
) -> None:
    own = client.registry().register(name, "a", ttl=LONG)

    network.intercept = lambda request: NoResponse("refused", sent=False)
    own.set_health("warning", "slow disk")
    network.intercept = lambda request: None

    until(lambda: healths(client, name) == [("WARNING", "slow disk")])


def test_a_refused_report_raises(client: tenure.Client, name: str, network: Network) -> None:
    own = client.registry().register(name, "a", ttl=LONG)
    network.intercept = lambda request: refusal("DENIED") if is_heartbeat(request, name) else None

    with pytest.raises(tenure.DeniedError):
        own.set_health("critical")


def test_an_older_report_does_not_overwrite_a_newer_one(
    client: tenure.Client, name: str, network: Network
) -> None:
    own = client.registry().register(name, "a", ttl=LONG)

    def overtake(request: ApiRequest) -> None:
        if is_heartbeat(request, name):
            network.intercept = lambda request: None
            own.set_health("critical", "newer")

    network.intercept = overtake
    own.set_health("warning", "older")

    assert healths(client, name) == [("CRITICAL", "newer")]


def test_a_drain_and_its_end_are_logged_once(
    client: tenure.Client, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    own = client.registry().register(name, "a", instance="rack 1", ttl=LONG)
    drain = {"service": name, "instance": "rack 1"}

    client.change("services:drain", drain)
    own.set_health("passing")
    own.set_health("critical")
    own.set_health("passing")
    assert logged(caplog, f"`tenure service drain {name} 'rack 1' --undo`") == ["WARNING"]
    assert not logged(caplog, "gets callers again")

    client.change("services:drain", {**drain, "undo": True})
    own.set_health("passing")
    own.set_health("passing")
    assert logged(caplog, "gets callers again") == ["WARNING"]


def test_a_lasting_outage_and_its_end_are_logged_once(
    client: tenure.Client, name: str, network: Network, caplog: pytest.LogCaptureFixture
) -> None:
    failures: list[ApiRequest] = []

    def fail(request: ApiRequest) -> Reply | None:
        if not is_heartbeat(request, name):
            return None
        failures.append(request)
        return NoResponse("refused", sent=False)

    own = client.registry().register(name, "a", ttl=LONG)
    network.intercept = fail
    own.set_health("passing")
    until(lambda: len(failures) >= 3)
    assert not logged(caplog, "cannot be renewed")

    skip(SOON)
    until(lambda: len(failures) >= 7)
    network.intercept = lambda request: None

    until(lambda: logged(caplog, "can be renewed again"))
    assert logged(caplog, "cannot be renewed") == ["WARNING"]


class Replay:
    """Feeds responses to the follower of a service, on a clock of its own."""

    def __init__(self, limits: pytest.MonkeyPatch) -> None:
        self.time = 100.0
        limits.setattr(_registry, "now", lambda: self.time)
        self.subscription = _registry.ServiceSubscription(Mock(), "web", [])
        self.request: dict[str, Any] = {}

    def sync(self, after: float, ids: str) -> str:
        return self._play(self.subscription.read_whole, after, ids, partial=False)

    def wait(self, after: float, ids: str = "", removed: str = "") -> str:
        step = self.subscription.await_changes
        return self._play(step, after, ids, partial=True, removed=list(removed))

    def _play(self, step: Any, after: float, ids: str, **fields: object) -> str:
        """Each letter is the id of an instance. Returns the ids in the follower's value."""

        def read(path: str, body: dict[str, Any]) -> Any:
            self.request = body
            self.time += after
            instances = [asdict(replace(INSTANCE, instance=id)) for id in ids]
            yield Pause(0)
            return {"header": {"revision": str(int(self.time))}, "instances": instances, **fields}

        self.paused = sum(pause.seconds for pause in step(read))
        return "".join(one.instance for one in self.subscription.current.value)


@pytest.fixture
def replay(limits: pytest.MonkeyPatch) -> Replay:
    replay = Replay(limits)
    replay.sync(0, "bcd")
    return replay


def test_a_follower_asks_only_for_changes_and_pauses_after_some(replay: Replay) -> None:
    assert replay.wait(0, "a", removed="c") == "abd"
    assert (replay.request["only_changes"], replay.request["after"]) == (True, 100)

    assert (replay.wait(2), replay.paused) == ("abd", 0.25)
    assert (replay.wait(2), replay.paused, replay.request["after"]) == ("abd", 0, 102)


def test_after_a_long_outage_missing_instances_stay_for_five_seconds(replay: Replay) -> None:
    assert replay.sync(4, "ab") == "abcd"
    assert replay.wait(2, "c") == "abcd"
    assert replay.wait(2, removed="ab") == "bcd"

    assert replay.wait(1) == "c"
    assert replay.request["wait_ms"] == 1000


def test_after_a_short_failure_only_an_empty_list_is_doubted(replay: Replay) -> None:
    assert replay.sync(1, "b") == "b"

    assert [replay.sync(2, "") for _ in range(4)] == ["b", "b", "b", ""]


def test_an_instance_is_picked_by_weight() -> None:
    idle = replace(INSTANCE, weight=0)
    heavy = replace(INSTANCE, weight=65535)

    picks = [tenure.pick([idle, INSTANCE, heavy]) for _ in range(100)]

    assert picks.count(heavy) > 90
    assert idle not in picks
    assert tenure.pick([]) is tenure.pick([idle]) is None


@pytest.mark.parametrize(
    ("address", "port", "expected"),
    [("a", 80, "a:80"), ("::1", 80, "[::1]:80"), ("[::1]", 80, "[::1]:80"), ("a", 0, "a")],
)
def test_host_and_port_fit_into_a_url(address: str, port: int, expected: str) -> None:
    assert replace(INSTANCE, address=address, port=port).authority == expected


@pytest.mark.parametrize("address", ["10.0.0.3:80", "http://10.0.0.3"])
def test_an_address_with_a_port_or_a_scheme_is_refused_at_once(
    client: tenure.Client, name: str, address: str
) -> None:
    with pytest.raises(tenure.RefusedError, match="address") as refusal:
        client.registry().register(name, address, 80)

    assert refusal.value.code == "INVALID"
