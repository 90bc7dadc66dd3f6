"""A plugin for pytest that keeps the logs of servers and workers when a test fails or hangs, and shows their ends."""

import os
from collections.abc import Generator

import pytest

from .process import LOGS, keep_logs

MOST_LOGS = 12
MOST_LINES = 20


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.failed:
        # Tests share servers, so the newest logs are taken. They come first, since CI cuts long reports.
        logs = sorted((log for log in LOGS if log.exists()), key=lambda log: log.stat().st_mtime, reverse=True)
        if kept := keep_logs(logs):
            (kept / "failure.txt").write_text(report.longreprtext, errors="backslashreplace")
        for log in logs[:MOST_LOGS]:
            lines = log.read_text(errors="replace").splitlines()[-MOST_LINES:]
            report.sections.append((f"the last lines of {log.name}", "\n".join(lines)))
    # Some tests log half characters on purpose, and pytest-xdist cannot send those to its main process.
    report.sections = [(title, text.encode(errors="backslashreplace").decode()) for title, text in report.sections]
    return report


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """pytest itself would name a failed test only at the end of the run."""
    if report.failed and "PYTEST_XDIST_WORKER" not in os.environ:
        print(f"\nFAIL {report.nodeid}", flush=True)
