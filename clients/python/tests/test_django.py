"""Runs Django's own commands in the project `shop`."""

import os
import subprocess
import sys
from pathlib import Path

import psycopg
import pytest

import waljet

SHOP = Path(__file__).with_name("shop")
ON_SQLITE = {
    "settings.py": """
INSTALLED_APPS = ["waljet.django", "blog"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
""",
    "blog/__init__.py": "",
    "blog/management/commands/dumpdata.py": """
from django.core.management.commands import dumpdata
class Command(dumpdata.Command):
    def handle(self, *labels, **options):
        self.stdout.write("of the blog")
        super().handle(*labels, **options)
""",
    "blog/tests.py": """
import io
from django.core.management import call_command
from django.test import TransactionTestCase
class Blog(TransactionTestCase):
    serialized_rollback = True
    def test_commands(self):
        call_command("migrate", "waljet", "zero")
        call_command("migrate")
        call_command("dumpdata", stdout=(dump := io.StringIO()))
        self.assertEqual(dump.getvalue().splitlines(), ["of the blog", "[]"])
""",
}


def manage(url: str, *arguments: str, status: int = 0, project: Path = SHOP, **variables: str) -> str:
    variables |= {"DATABASE_URL": url, "PYTHONPATH": str(Path(waljet.__file__).parents[1])}
    # No command needs NATS here, and a server at the default port could be that of the user.
    variables.setdefault("NATS_URL", "nats://127.0.0.1:1")
    result = subprocess.run(
        [sys.executable, "-m", "django", *arguments, "--settings=settings"],
        cwd=project,
        env=os.environ | variables,
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert result.returncode == status, result.stdout + result.stderr
    return result.stdout + result.stderr


def test_the_app_migrates_and_then_has_no_changes(empty_url: str) -> None:
    assert "hint: run the service's migrations" in manage(empty_url, "waljet_worker", status=1)
    assert "waljet.0001_initial... OK" in manage(empty_url, "migrate")
    declare = "from billing.workers import worker; worker.declare(); print('declared')"
    assert "declared" in manage(empty_url, "shell", "--command", declare)
    with psycopg.connect(empty_url) as connection:
        assert connection.execute("SELECT FROM waljet.consumer_type").fetchall()
    assert "No changes detected" in manage(empty_url, "makemigrations", "--check")
    assert "expected a waljet.Worker" in manage(empty_url, "waljet_worker", "billing.workers.bill", status=1)


@pytest.mark.parametrize("variables", [{}, {"PSYCOPG2": "1"}, pytest.param({"POOL": "1"}, marks=pytest.mark.long)])
def test_the_shops_own_tests_pass(empty_url: str, variables: dict[str, str]) -> None:
    assert "Ran 11 tests" in manage(empty_url, "test", "billing", **variables)


def test_a_dump_has_the_outbox_only_if_that_is_named(empty_url: str) -> None:
    with psycopg.connect(empty_url) as connection:
        connection.execute(waljet.schema())
        id = waljet.publish(connection, "order.created", 1)
    assert id not in manage(empty_url, "dumpdata", "--all")
    assert id in manage(empty_url, "dumpdata", "waljet")


def test_a_project_keeps_its_tests_on_sqlite_and_its_own_dumpdata(tmp_path: Path) -> None:
    for name, text in ON_SQLITE.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert "Ran 1 test" in manage("", "test", "blog", project=tmp_path)
