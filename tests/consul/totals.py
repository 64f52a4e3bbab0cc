"""A plugin for pytest that prints the totals in the format that `cargo xtask` reads."""

import pytest


@pytest.hookimpl(trylast=True)
def pytest_unconfigure(config):
    def number(*kinds):
        return sum(len(reporter.stats.get(kind, [])) for kind in kinds)

    reporter = config.pluginmanager.get_plugin("terminalreporter")
    if reporter and not hasattr(config, "workerinput"):
        print(f"{number('passed')} passed, {number('failed', 'error')} failed")
