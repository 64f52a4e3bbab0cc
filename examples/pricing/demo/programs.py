"""Finds the programs that the demo needs, or exits and says what to install."""

import importlib.util
import os
import pwd
import shutil
import sys
from pathlib import Path


def require_modules():
    if not all(importlib.util.find_spec(name) for name in ("tenure", "flask")):
        sys.exit("error: Tenure's client or Flask is missing: run `pip install ../../clients/python flask`")


def find_tenure():
    program = shutil.which(os.environ.get("TENURE_BINARY", "tenure"))
    if not program:
        sys.exit("error: `tenure` is missing: see docs/start/install.md, and put it on the PATH or in TENURE_BINARY")
    return os.path.abspath(program)


def find_go():
    return shutil.which("go") or sys.exit("error: `go` is missing: install Go 1.27 or later from https://go.dev/dl")


def find_postgres():
    """Returns the directory of PostgreSQL's programs. Debian does not put it on the PATH."""
    if initdb := shutil.which("initdb"):
        return Path(initdb).resolve().parent

    installed = [initdb.parent for initdb in Path("/usr/lib/postgresql").glob("*/bin/initdb")]
    if not installed:
        sys.exit(
            "error: PostgreSQL's `initdb` is missing: install PostgreSQL 14 or later, for example with "
            "`apt install postgresql`, or put its directory on the PATH"
        )
    return max(installed, key=lambda directory: float(directory.parent.name))


def postgres_account():
    """Returns the options of `Popen` that switch the user. PostgreSQL refuses to run as root."""
    if os.getuid() != 0:
        return {}

    account = pwd.getpwnam("nobody")
    return {"user": account.pw_uid, "group": account.pw_gid, "extra_groups": []}
