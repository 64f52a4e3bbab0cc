from results import pytest_runtest_makereport, pytest_unconfigure  # noqa: F401
