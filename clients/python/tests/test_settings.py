"""The callbacks of settings, and the file that keeps their last known value."""

from __future__ import annotations

import os
import threading
from pathlib import Path
from typing import Any, Dict, List, Tuple

import pytest
import tenure
from patience import LONG, SOON, outlive, until


def test_a_new_file_is_private_and_an_existing_one_keeps_its_permissions(
    client: tenure.Client, name: str, tmp_path: Path
) -> None:
    def store(content: str) -> Tuple[int, int, int]:
        client.change("configs:publish", {"key": name, "content": content})
        client.settings(name, "", file=file)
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
    seen: List[str] = []
    may_return = threading.Event()

    def block(text: str) -> str:
        seen.append(text)
        may_return.wait(2 * SOON)
        return text

    def publish(content: str) -> None:
        client.change("configs:publish", {"key": name, "content": content})

    options: Dict[str, Any] = {callback: block}
    settings = client.settings(name, "", **options)
    publish("first")
    until(lambda: seen, "the callback")

    with client.lock(name, ttl=LONG) as held:
        outlive(held._session._lease)
    publish("second")
    publish("third")
    if callback == "on_change":
        until(lambda: settings.value == "third", "the newest value")
        publish("fourth")
        until(lambda: settings.value == "fourth", "the newest value")
    may_return.set()

    newest = "fourth" if callback == "on_change" else "third"
    until(lambda: seen[-1] == newest, "the last callback")
    assert "second" not in seen
