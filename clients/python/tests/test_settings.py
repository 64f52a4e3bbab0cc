"""The file that keeps the last known settings."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Tuple

import tenure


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
