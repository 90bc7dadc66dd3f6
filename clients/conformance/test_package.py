"""The Python package as its users get it: built as a wheel, and installed outside of the checkout."""

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from rig.pages import block_of
from rig.process import Process
from rig.programs import CLIENTS
from rig.service import Service

import waljet


@pytest.fixture(scope="module")
def variables(service: Service) -> Iterator[dict[str, str]]:
    """With these, Python finds the installed package. Its dependencies are those of the tests."""
    wheels, site = service.folder / "wheels", service.folder / "site"
    build = ["hatchling", "build", "--target=wheel", f"--directory={wheels}"]
    subprocess.run([sys.executable, "-m", *build], cwd=CLIENTS / "python", check=True)
    install = ["pip", "install", "--quiet", "--no-index", "--no-deps", f"--target={site}"]
    subprocess.run([sys.executable, "-m", *install, *wheels.iterdir()], check=True)
    assert (site / "waljet/py.typed").exists()
    yield {"PYTHONPATH": str(site), "DATABASE_URL": service.postgres.url(), "NATS_URL": service.nats.url}
    service.sql("DELETE FROM waljet.consumer_declaration WHERE name IN ('billing', 'django-shop')")


@pytest.mark.parametrize(
    ("page", "marker"),
    [
        ("python/README.md", "worker.run()"),
        ("../docs/workers/handlers.md", "worker.run()"),
        ("python/README.md", "asyncpg.create_pool"),
    ],
)
def test_the_programs_of_the_pages_bill_an_order(
    service: Service, variables: dict[str, str], page: str, marker: str, tmp_path: Path
) -> None:
    source = block_of(page, marker)
    if "asyncpg" in marker:
        source += """
worker = waljet.Worker("billing", Database())
@worker.on("order.created")
async def bill(event, tx):
    await tx.execute("INSERT INTO invoice VALUES ($1, $2)", event.id, event.aggregate_id)
worker.run()
"""
    (tmp_path / "billing.py").write_text(f"import os, waljet\n{source}" if "asyncpg" in marker else source)
    service.sql("CREATE TABLE IF NOT EXISTS invoice (event_id uuid, order_id text)")
    worker = Process(tmp_path / "billing", [sys.executable, "billing.py"], variables=variables)
    try:
        event_id = waljet.publish(service.connection, "order.created", 42, alone=True)
        query = "SELECT order_id FROM invoice WHERE event_id = %s"
        worker.wait_until("to bill the order", lambda: service.sql(query, [event_id]) == [("42",)])
        assert worker.stop() == 0
    finally:
        worker.kill()


def test_manage_py_runs_the_workers_of_the_installed_apps(
    service: Service, variables: dict[str, str], tmp_path: Path
) -> None:
    shop = shutil.copytree(CLIENTS / "python/tests/shop", tmp_path / "shop")
    command = [sys.executable, "-m", "django", "waljet_worker", "--settings=settings"]
    worker = Process(shop / "worker", command, variables=variables)
    try:
        waljet.publish(service.connection, "basket.ordered", 7, "with a bad hook", alone=True)
        query = "SELECT aggregate_id FROM outbox WHERE aggregate_type = 'mail'"
        worker.wait_until("to run all handlers", lambda: service.sql(query) == [("7",)])
        assert worker.stop() == 0
        assert worker.out.read_text() == "Running django-shop\nbilled 7\nin the worker's loop: True\n"
        assert "is done, since its transaction has committed" in worker.log.read_text()
    finally:
        worker.kill()


@pytest.mark.long
def test_manage_py_runs_the_changed_code_with_reload(variables: dict[str, str], tmp_path: Path) -> None:
    shop = shutil.copytree(CLIENTS / "python/tests/shop", tmp_path / "shop")
    command = [sys.executable, "-m", "django", "waljet_worker", "--reload", "--settings=settings"]
    worker = Process(shop / "worker", command, variables=variables)
    try:
        worker.wait_until("to run", lambda: "Running django-shop" in worker.out.read_text())
        code = shop / "billing/workers.py"
        code.write_text(code.read_text() + "print('changed')\n")

        def has_reloaded() -> bool:
            # The reloader may have taken its first look only after the change.
            code.touch()
            return "changed\nRunning django-shop" in worker.out.read_text()

        worker.wait_until("to run the changed code", has_reloaded)
    finally:
        # The reloader has a child.
        os.killpg(worker.pid, signal.SIGKILL)
        worker.kill()


def test_the_package_has_the_programs_schema(service: Service) -> None:
    assert waljet.schema() == service.waljet("schema"), "waljet schema >clients/python/src/waljet/schema.sql"
