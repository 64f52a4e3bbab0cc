"""`python -m tenure` runs the command `tenure`, wherever it is installed beside this package."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path


def find_binary() -> str | None:
    """Returns the program of the package `tenure-server`, or else the one on the `PATH`."""
    file = "tenure.exe" if os.name == "nt" else "tenure"
    # `pip install --target lib` puts the command into `lib/bin`.
    directories = [str(Path(__file__).parents[1] / "bin"), sysconfig.get_path("scripts")]
    directories += [sysconfig.get_path("scripts", f"{os.name}_user"), os.environ.get("PATH", "")]
    return shutil.which(file, path=os.pathsep.join(directories))


def main() -> int:
    command = find_binary()
    if command is None:
        print(
            "error: `tenure` is not installed: put your Tenure clone's target/release on PATH",
            file=sys.stderr,
        )
        return 127
    words = [command, *sys.argv[1:]]
    if os.name == "nt":
        return subprocess.call(words)
    os.execv(command, words)


if __name__ == "__main__":
    sys.exit(main())
