"""Prints the results of the suites in Python in the format that `cargo xtask` reads.

A conftest.py or a plugin imports the two hooks for pytest.
"""

import sys
import traceback

from launch import logs


def run_all(tests):
    """Runs tests without pytest, and exits. Each is a name, the flags that repeat it, and a function."""
    failed = 0
    for name, repeat, test in tests:
        try:
            test()
        except Exception:
            failed += 1
            print(f"{traceback.format_exc()}{logs()}FAIL {name}\nrepeat: {repeat}", flush=True)

    print(f"{len(tests) - failed} passed, {failed} failed")
    sys.exit(failed > 0 or not tests)


def pytest_runtest_makereport(item, call):
    if call.excinfo:
        item.add_report_section(call.when, "logs of members", logs())


def pytest_unconfigure(config):
    def count(*kinds):
        return sum(len(reporter.stats.get(kind, [])) for kind in kinds)

    reporter = config.pluginmanager.get_plugin("terminalreporter")
    is_xdist_worker = hasattr(config, "workerinput")
    if reporter and not is_xdist_worker and not config.option.collectonly:
        print(f"{count('passed')} passed, {count('failed', 'error')} failed")
