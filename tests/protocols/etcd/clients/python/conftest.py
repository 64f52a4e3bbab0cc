"""Prints the number of tests in the format that `cargo xtask` reads."""

import asyncio
import types

# The lock of `etcd3` needs tenacity 5, which uses this removed name when it is imported.
asyncio.coroutine = types.coroutine


def pytest_terminal_summary(terminalreporter):
    count = {kind: len(terminalreporter.stats.get(kind, [])) for kind in ("passed", "failed", "error")}
    terminalreporter.write_line(f"{count['passed']} passed, {count['failed'] + count['error']} failed")
