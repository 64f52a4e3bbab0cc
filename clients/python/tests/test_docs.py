"""The Python in the repository's README and guides, run as a reader would run it."""

from __future__ import annotations

import json
import re
import subprocess
from typing import List

import pytest
from conftest import HERE, Programs
from patience import SOON
from tenure import testing


def blocks(page: str, language: str) -> List[str]:
    return re.findall(f"```{language}\n(.*?)```", (HERE.parents[2] / page).read_text(), re.S)


@pytest.fixture(autouse=True)
def files(programs: Programs) -> None:
    shop, nightly = blocks("README.md", "python")
    test_shop, test_lock = blocks("docs/start/testing.md", "python")
    texts = {"shop": shop, "nightly": nightly, "test_shop": test_shop, "test_lock": test_lock}
    for name, text in texts.items():
        (programs.directory / f"{name}.py").write_text(text)


def test_both_payments_get_the_same_response(programs: Programs, reserved: str) -> None:
    [script] = [block for block in blocks("README.md", "sh") if "curl" in block]
    command = ["sh", "-c", script.replace("8000", reserved.split(":")[1]) + "wait"]
    output = subprocess.check_output(command, cwd=programs.directory, env=programs.environment)
    first, second = map(json.loads, output.splitlines())
    assert first == second and first["amount"] == 30


def test_the_report_is_written(programs: Programs) -> None:
    with testing.serve() as server:
        programs.environment["TENURE_ENDPOINTS"] = server.endpoint
        assert programs.run("nightly.py") == ""
        assert server.client.get("report")


def test_the_cache_is_refreshed_unless_another_process_has_the_lock(programs: Programs) -> None:
    [program] = blocks("docs/guides/outages.md", "python")
    with testing.serve() as server:
        programs.environment["TENURE_ENDPOINTS"] = server.endpoint
        assert programs.run("-c", program) == "refreshed\n"
        with server.client.lock("cache/refresh", ttl=600):
            assert programs.run("-c", program) == ""


def test_the_cache_is_refreshed_during_an_outage(programs: Programs, reserved: str) -> None:
    [program] = blocks("docs/guides/outages.md", "python")
    programs.environment["TENURE_ENDPOINTS"] = reserved
    output, _ = programs.start("-c", program, role="impatient").communicate(timeout=SOON)
    assert output == "refreshed\n"


def test_the_tests_of_the_endpoint_pass(programs: Programs) -> None:
    output = programs.run("-m", "pytest", "-p", "tenure.testing", "test_shop.py")
    assert "= 2 passed" in output, output


def test_unittest_needs_no_other_package(programs: Programs) -> None:
    main = "import sitecustomize, unittest; unittest.main('test_lock')"
    output = programs.run_bare("-c", main)
    assert "Ran 1 test" in output and output.endswith("OK\n"), output
