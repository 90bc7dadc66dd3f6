"""Runs Django's own commands in the project `shop`."""

import os
import subprocess
import sys
from pathlib import Path

import psycopg
import pytest

import waljet


def manage(url: str, *arguments: str, status: int = 0, **variables: str) -> str:
    variables |= {"DATABASE_URL": url, "PYTHONPATH": str(Path(waljet.__file__).parents[1])}
    result = subprocess.run(
        [sys.executable, "-m", "django", *arguments, "--settings=settings"],
        cwd=Path(__file__).with_name("shop"),
        env=os.environ | variables,
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert result.returncode == status, result.stdout + result.stderr
    return result.stdout + result.stderr


@pytest.mark.slow
def test_the_app_migrates_and_then_has_no_changes(empty_url: str) -> None:
    assert "hint: run the service's migrations" in manage(empty_url, "waljet_worker", status=1)
    assert "waljet.0001_initial... OK" in manage(empty_url, "migrate")
    declare = "from billing.workers import worker; worker.declare(); print('declared')"
    assert "declared" in manage(empty_url, "shell", "--command", declare)
    with psycopg.connect(empty_url) as connection:
        assert connection.execute("SELECT FROM waljet.consumer_type").fetchall()
    assert "No changes detected" in manage(empty_url, "makemigrations", "--check")
    assert "expected a waljet.Worker" in manage(empty_url, "waljet_worker", "billing.workers.bill", status=1)


@pytest.mark.parametrize("variables", [{}, pytest.param({"POOL": "1"}, marks=pytest.mark.long)])
def test_the_shops_own_tests_pass(empty_url: str, variables: dict[str, str]) -> None:
    assert "Ran 11 tests" in manage(empty_url, "test", "billing", **variables)
