"""The suite's options for pytest."""

import os

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--long", action="store_true", help="the long form: all faults, all setups, all adapters")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if not config.getoption("--long"):
        config.hook.pytest_deselected(items=[item for item in items if item.get_closest_marker("long")])
        items[:] = [item for item in items if not item.get_closest_marker("long")]


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Notes why a test was skipped, for the summary of `./test`."""
    if isinstance(report.longrepr, tuple) and (path := os.environ.get("WALJET_SKIPPED")):
        _file, _line, reason = report.longrepr
        with open(path, "a") as skipped:
            print(f"tests of the libraries: {reason.removeprefix('Skipped: ')}", file=skipped)
