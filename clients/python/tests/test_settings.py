"""Settings: refused versions, the start, and the file that keeps their last known value."""

import json
import os
import socket
import sys
import threading
from decimal import Decimal
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest
import tenure
from conftest import Network, Server, logged, publish, refusal
from patience import LONG, SOON, outlive, until


def test_a_new_file_is_private_and_an_existing_one_keeps_its_permissions(
    client: tenure.Client, name: str, tmp_path: Path
) -> None:
    def store(content: str) -> tuple[int, int, int]:
        publish(client, name, content)
        client.settings(name, "", file=file).close()
        assert file.read_text().endswith(content)
        found = file.stat()
        return found.st_mode & 0o777, found.st_uid, found.st_gid

    file = tmp_path / "settings"
    mode, *owner = store("old")
    assert mode == 0o600
    if os.getuid() == 0:
        owner = [65534, 65534]
        os.chown(file, *owner)
    file.chmod(0o664)
    assert store("new") == (0o664, *owner)


@pytest.mark.parametrize("callback", ["parse", "on_change"])
def test_a_slow_callback_delays_no_renewal_and_skips_to_the_newest_value(
    client: tenure.Client, name: str, callback: str
) -> None:
    seen: list[str] = []
    may_return = threading.Event()

    def block(text: str) -> str:
        if text:
            seen.append(text)
            may_return.wait(2 * SOON)
        return text

    options: dict[str, Any] = {callback: block}
    settings = client.settings(name, "", **options)
    publish(client, name, "first")
    until(lambda: seen, "the callback")

    with client.lock(name, ttl=LONG) as held:
        outlive(held._session._lease)
    publish(client, name, "second")
    publish(client, name, "third")
    if callback == "on_change":
        until(lambda: settings.value == "third", "the newest value")
        publish(client, name, "fourth")
        until(lambda: settings.value == "fourth", "the newest value")
    may_return.set()

    newest = "fourth" if callback == "on_change" else "third"
    until(lambda: seen[-1] == newest, "the last callback")
    assert "second" not in seen


def test_a_value_is_stored_before_the_program_sees_it(
    client: tenure.Client, tmp_path: Path, name: str
) -> None:
    """The file must be written before a new value is used. Otherwise a program that is killed in
    between restarts with older settings."""
    file = tmp_path / "last"
    stored: list[str] = []

    def note(value: int) -> None:
        stored.append(file.read_text().splitlines()[-1])

    publish(client, name, "100")
    settings = client.settings(name, 1, file=file, on_change=note)
    publish(client, name, "300")
    until(lambda: settings.value == 300, "the next value")
    until(lambda: len(stored) == 2, "both calls")
    assert stored == ["100", "300"]


def store_last_known(client: tenure.Client, key: str, directory: Path) -> Path:
    """Publishes 100, and returns a file that has it."""
    file = directory / "last"
    publish(client, key, "100")
    client.settings(key, 1, file=file).close()
    return file


def test_settings_start_from_their_file_in_an_outage_and_catch_up(
    own_server: Server, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    with tenure.Client(own_server.address) as client:
        file = store_last_known(client, name, own_server.directory)
        own_server.stop()

        with tenure.Client(own_server.address, timeout=1) as restarted:
            settings = restarted.settings(name, 1, file=file)
            assert (settings.value, settings.version, settings.stale) == (100, 1, True)

            own_server.start()
            until(lambda: not settings.stale, "the sync")
            assert not settings.wait_changed(0)
            assert logged(caplog, "cannot follow")[0] == "WARNING"

            publish(client, name, "200")
            until(lambda: settings.value == 200, "the new value")


@pytest.mark.parametrize("damage", ["empty", "cut", "of another key", "refused"])
def test_without_a_valid_file_an_outage_fails_the_start(
    client: tenure.Client, tmp_path: Path, name: str, damage: str, reserved: str
) -> None:
    stored_key = f"{name}-other" if damage == "of another key" else name
    file = store_last_known(client, stored_key, tmp_path)
    if damage == "empty":
        file.write_bytes(b"")
    elif damage == "cut":
        file.write_bytes(file.read_bytes()[:-1])
    default = [1] if damage == "refused" else 1

    with tenure.Client(reserved, timeout=0.1) as away:
        with pytest.raises(tenure.UnavailableError, match=r"`settings`.*the option `file`"):
            away.settings(name, default, file=file)


@pytest.mark.parametrize("is_published", [True, False])
@pytest.mark.parametrize("owner", ["author", "another key"])
def test_a_foreign_file_is_kept(
    client: tenure.Client,
    tmp_path: Path,
    name: str,
    caplog: pytest.LogCaptureFixture,
    owner: str,
    is_published: bool,
) -> None:
    file = store_last_known(client, f"{name}-other", tmp_path)
    if owner == "author":
        file.write_text('{"margin": 10}')
    before = file.read_bytes()
    if is_published:
        publish(client, name, "20")

    with client.settings(name, 10, file=file) as margin:
        assert margin.value == (20 if is_published else 10)

    assert file.read_bytes() == before
    assert "WARNING" in logged(caplog, "is not overwritten")


def test_a_pipe_is_not_taken_for_an_empty_file(
    client: tenure.Client, tmp_path: Path, name: str
) -> None:
    os.mkfifo(tmp_path / "pipe")

    client.settings(name, 10, file=tmp_path / "pipe").close()

    assert (tmp_path / "pipe").is_fifo()


@pytest.mark.parametrize("length", [0, -1])
def test_an_empty_or_damaged_file_is_replaced(
    client: tenure.Client, tmp_path: Path, name: str, length: int
) -> None:
    file = store_last_known(client, name, tmp_path)
    whole = file.read_bytes()
    file.write_bytes(whole[:length])

    client.settings(name, 10, file=file).close()

    assert file.read_bytes() == whole


def test_a_start_outlasts_a_rate_limit(client: tenure.Client, name: str, network: Network) -> None:
    publish(client, name, "100")
    replies = iter([refusal("RATE_LIMITED"), None, *[refusal("RATE_LIMITED")] * 3])
    network.intercept = lambda request: next(replies, None)

    settings = client.settings(name, 1)

    assert (settings.value, settings.stale) == (100, False)


def test_a_start_gives_up_at_its_timeout(server: Server, name: str, network: Network) -> None:
    network.intercept = lambda request: refusal("RATE_LIMITED")

    with tenure.Client(server.address, timeout=0.2) as busy, pytest.raises(tenure.LimitError):
        busy.settings(name, 1)


def test_the_file_records_that_there_was_no_version(
    client: tenure.Client, name: str, tmp_path: Path, reserved: str
) -> None:
    file = tmp_path / "last"
    client.settings(name, "old default", file=file).close()

    with tenure.Client(reserved, timeout=0.1) as away:
        settings = away.settings(name, "new default", file=file)

        assert (settings.value, settings.version, settings.stale) == ("new default", 0, True)


@pytest.mark.parametrize("is_running", [False, True])
def test_even_a_refused_version_ends_the_record_of_no_version(
    client: tenure.Client, name: str, tmp_path: Path, is_running: bool
) -> None:
    file = tmp_path / "last"
    settings = client.settings(name, 1, file=file)
    if not is_running:
        settings.close()

    publish(client, name, "a lot")
    if is_running:
        until(lambda: settings.stale, "the refusal")
    else:
        with pytest.raises(tenure.InvalidError, match="is refused"):
            client.settings(name, 1, file=file)

    assert not file.exists()


@pytest.mark.parametrize("parse", [None, lambda text: sys.exit() if "lot" in text else int(text)])
def test_a_running_program_keeps_its_value_and_its_file_after_a_refused_version(
    client: tenure.Client, name: str, tmp_path: Path, caplog: pytest.LogCaptureFixture, parse: Any
) -> None:
    file = store_last_known(client, name, tmp_path)
    values: list[int] = []
    settings = client.settings(name, 1, parse=parse, file=file, on_change=values.append)

    publish(client, name, "a lot")
    until(lambda: settings.stale, "the refusal")
    assert (settings.value, settings.version) == (100, 1)
    assert file.read_text().endswith("100")

    publish(client, name, "300")
    until(lambda: values == [100, 300], "the next valid value")
    assert not settings.stale
    assert logged(caplog, f"version 2 of setting `{name}` is refused") == ["ERROR"]


def test_the_abort_of_a_refused_candidate_is_no_change(
    client: tenure.Client, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    publish(client, name, "100")
    settings = client.settings(name, 1)

    publish(client, name, "null", rollout={"share": 10000})
    until(lambda: settings.error, "the refusal")
    client.change("configs:abort", {"key": name, "version": 2})

    until(lambda: not settings.stale, "the abort")
    assert not settings.wait_changed(0)
    assert logged(caplog, f"`tenure config abort {name} --if-version 2`") == ["ERROR"]


def test_a_promoted_candidate_is_logged_once_and_needs_a_rollback(
    client: tenure.Client, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    publish(client, name, "100")
    settings = client.settings(name, 1)
    publish(client, name, "null", rollout={"share": 10000})
    until(lambda: settings.stale, "the refusal")

    client.change("configs:promote", {"key": name, "version": 2})

    until(lambda: "config rollback" in str(settings.error), "the promotion")
    assert logged(caplog, "is refused") == ["ERROR"]


def test_a_refused_version_fails_the_start_unless_a_file_has_a_good_one(
    client: tenure.Client, name: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    file = store_last_known(client, name, tmp_path)
    client.change("configs:publish", {"key": name, "content_bytes": "/w=="})

    with pytest.raises(tenure.InvalidError, match=f"config rollback {name} --if-version 2"):
        client.settings(name, 1, file=tmp_path / "other")
    settings = client.settings(name, 1, file=file)

    assert (settings.value, settings.stale) == (100, True)
    assert logged(caplog, "is refused") == ["ERROR"]


def test_the_command_that_withdraws_a_version_can_be_pasted(server: Server, name: str) -> None:
    with tenure.Client(server.address, namespace=name) as client:
        client.change("namespaces:create", {"name": name})
        publish(client, "rate limit", "null")

        with pytest.raises(tenure.InvalidError) as raised:
            client.settings("rate limit", 1)

    command = f"`tenure config delete 'rate limit' --if-version 1 --namespace {name}`"
    assert command in str(raised.value)


@pytest.mark.parametrize("cause", ["namespace", "permission"])
def test_a_refused_call_fails_the_start_unless_a_file_has_a_value(
    server: Server,
    client: tenure.Client,
    name: str,
    tmp_path: Path,
    network: Network,
    caplog: pytest.LogCaptureFixture,
    cause: str,
) -> None:
    file = store_last_known(client, name, tmp_path)
    if cause == "permission":
        network.intercept = lambda request: refusal("DENIED")
    expected = tenure.DeniedError if cause == "permission" else tenure.NotFoundError

    with tenure.Client(server.address, namespace="misspelt") as refused:
        with pytest.raises(expected):
            refused.settings(name, 1)
        settings = refused.settings(name, 1, file=file)

        assert settings.value == 100
        assert isinstance(settings.error, expected)
    assert logged(caplog, f"cannot follow setting `{name}`") == ["ERROR"]


def test_a_deleted_key_keeps_its_value_even_after_a_restart(
    client: tenure.Client, name: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    file = store_last_known(client, name, tmp_path)
    running = client.settings(name, 1)

    client.change("configs:delete", {"key": name})
    until(lambda: running.stale, "the deletion")
    restarted = client.settings(name, 1, file=file)
    new = client.settings(name, 1)

    states = [(one.value, one.stale) for one in (running, restarted, new)]
    assert states == [(100, True), (100, True), (1, False)]
    assert logged(caplog, "was deleted") == ["ERROR"] * 2
    assert logged(caplog, f"remove {file}") == ["ERROR"]


def test_a_new_version_with_the_same_number_is_a_change(client: tenure.Client, name: str) -> None:
    publish(client, name, "100")
    settings = client.settings(name, 1)

    client.change("configs:delete", {"key": name, "purge_version": 1})
    publish(client, name, "200")

    assert settings.wait_changed(SOON)
    assert (settings.value, settings.version, settings.stale) == (200, 1, False)


def test_a_roll_out_selects_by_instance_and_labels(
    client: tenure.Client, name: str, network: Network
) -> None:
    publish(client, name, "100")
    publish(client, name, "200", rollout={"share": 10000, "labels": {"zone": "a"}})

    canary = client.settings(name, 1, instance="canary", labels={"zone": "a"})
    other = client.settings(name, 1)

    assert (canary.value, other.value) == (200, 100)
    reads = [json.loads(one.body) for one in network.requests if one.url.endswith("configs:get")]
    assert {one["instance"] for one in reads} == {"canary", socket.gethostname()}


@pytest.mark.parametrize("is_wrapped", [False, True])
def test_an_async_parse_is_refused(client: tenure.Client, name: str, is_wrapped: bool) -> None:
    async def parse(text: str) -> int:
        return 1

    publish(client, name, "100")

    with pytest.raises(tenure.InvalidError, match="cannot be async"):
        client.settings(name, None, parse=(lambda text: parse(text)) if is_wrapped else parse)


@pytest.mark.parametrize(
    "default", [Decimal(1), {1}, {"tiers": [Decimal(1)]}, {1: 2}, urlsplit("//named-tuple")]
)
def test_a_default_that_is_not_json_needs_parse(
    client: tenure.Client, name: str, default: object
) -> None:
    with pytest.raises(tenure.InvalidError, match="pass `parse`"):
        client.settings(name, default)

    assert client.settings(name, default, parse=str).value == default


@pytest.mark.parametrize(
    ("default", "content", "problem"),
    [
        (1, "null", "expected a number like the default, found null"),
        (1, "true", "found a boolean"),
        (1, '"1"', "found a string"),
        (0.5, "NaN", "NaN is not valid JSON"),
        ({}, "[]", "expected an object like the default, found an array"),
        ({"margin": 1}, '{"margin": "0,30"}', "expected a number for `margin` .* found a string"),
        ({"eu": {"rate": 1}}, '{"eu": {"rate": null}}', "for `eu.rate` .* found null"),
        ({"margin": 1}, '{"margni": 2}', "the field `margin` is missing"),
        ({"limit": None}, "{}", "the field `limit` is missing"),
        ({"eu": {"rate": 1}}, '{"eu": {"Rates": 2}}', "`eu.rate` is missing.*pass `parse`"),
        ({"tiers": [{"rate": 1}]}, '{"tiers": [{"rate": 2}, {"rtae": 3}]}', r"`tiers\[1\].rate`"),
        ([[{"rate": 1}]], "[[{}]]", r"`\[0\]\[0\].rate` is missing"),
        ([{"rate": 1}], "[null]", r"expected an object for `\[0\]`"),
    ],
)
def test_without_parse_a_value_must_resemble_the_default(
    client: tenure.Client, name: str, default: object, content: str, problem: str
) -> None:
    publish(client, name, content)

    with pytest.raises(tenure.InvalidError, match=problem):
        client.settings(name, default, kind="record")


@pytest.mark.parametrize(
    ("default", "options", "problem"),
    [
        ({"margin": 1}, {}, "needs `parse` or a kind"),
        ([{"rate": 1}], {}, "needs `parse` or a kind"),
        ({"margin": 1}, {"kind": "struct"}, "kind is 'struct'"),
        ({"margin": 1}, {"kind": "map", "parse": json.loads}, "no effect with `parse`"),
        ([1], {"kind": "map"}, "must be an object"),
        ({"eu": {"lamp": 30}}, {"kind": "map"}, "nested fields in `eu`.*pass `parse`"),
        ({"eu": 1, "us": [{"lamp": 30}]}, {"kind": "map"}, "nested fields in `us`"),
    ],
)
def test_an_object_needs_exactly_one_way_to_read_it(
    client: tenure.Client, name: str, default: object, options: Any, problem: str
) -> None:
    with pytest.raises(tenure.InvalidError, match=problem):
        client.settings(name, default, **options)


def test_a_map_has_any_keys_and_values_like_its_default(client: tenure.Client, name: str) -> None:
    publish(client, name, '{"eu-west-2": 100}')
    regions = client.settings(name, {"eu-west-1": 100}, kind="map")
    assert list(regions.value) == ["eu-west-2"]

    publish(client, name, '{"eu-west-3": "all"}')

    until(lambda: "expected a number for `eu-west-3`" in str(regions.error), "the refusal")


@pytest.mark.parametrize(
    ("default", "value"),
    [
        (1, 0.5),
        (None, [1]),
        ((), [1]),
        ([1], ["one"]),
        ({}, {"margin": 2}),
        ({"limit": None}, {"limit": 2}),
        ({"margin": 1}, {"margin": 2, "margins": 3}),
    ],
)
def test_other_differences_pass(
    client: tenure.Client, name: str, default: object, value: object
) -> None:
    publish(client, name, json.dumps(value))

    assert client.settings(name, default, kind="record").value == value


@pytest.mark.parametrize(
    "content, default, parse, value",
    [
        ('{"limit": 5}\r\n', {}, None, {"limit": 5}),
        ("5\r\n", 1, int, 5),
        ("on", "", None, "on"),
    ],
)
def test_a_byte_order_mark_is_not_part_of_the_value(
    client: tenure.Client, name: str, content: str, default: Any, parse: Any, value: Any
) -> None:
    publish(client, name, "\ufeff" + content, media_type="text/plain")

    assert client.settings(name, default, parse=parse).value == value
