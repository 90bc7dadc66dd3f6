"""The examples of docs/workers/testing.md, with a real `waljet dev`. TypeScript's long tests run the Vitest one."""

import contextlib
import re
import subprocess
import sys
from pathlib import Path

import psycopg
import pytest
from rig.dev import start_dev
from rig.go import Module
from rig.process import PATIENCE, environment, free_port
from rig.programs import CLIENTS, registered, search_path
from rig.servers import program
from rig.service import Service

PAGE = (CLIENTS.parent / "docs/workers/testing.md").read_text()

# It comes before the page's test, and leaves a dead letter and a timer for the same order.
EARLIER_TEST = """
import os, psycopg, pytest, waljet, waljet.psycopg, waljet.testing

worker = waljet.Worker("billing", waljet.psycopg.Database(os.environ["DATABASE_URL"]))

@worker.on("order.created")
def refuse(event, tx):
    raise waljet.Rejected("there is no such customer")

def test_a_dead_letter_fails_the_wait(waljet_dev):
    waljet_dev.start(worker)
    with psycopg.connect(os.environ["DATABASE_URL"]) as db:
        waljet.publish(db, "order.created", 42)
        waljet.publish(db, "order.created", 43, delay=3600)
    with pytest.raises(waljet.testing.Unfinished, match="(?s)billing: 1 dead letter.*there is no such customer"):
        waljet_dev.wait()
"""


def block(language: str, containing: str) -> str:
    blocks: list[str] = re.findall(rf"```{language}\n(.*?)```", PAGE, re.DOTALL)
    return next(block for block in blocks if containing in block)


def variables_for(service: Service, database: str) -> dict[str, str]:
    """Creates a database with the page's table."""
    service.sql(f"CREATE DATABASE {database}")
    url = service.postgres.url("postgres", database)
    with psycopg.connect(url) as connection:
        connection.execute(block("sql", "invoice").encode())
    return {"DATABASE_URL": url, "NATS_URL": f"nats://127.0.0.1:{free_port()}", "WALJET_ADMIN__LISTEN": "off"}


def programs() -> list[Path]:
    return [program("WALJET_PROGRAM").parent, program("WALJET_NATS_SERVER").parent]


def test_the_example_for_pytest_sees_nothing_of_an_earlier_test(service: Service, tmp_path: Path) -> None:
    wheels, site, shop = tmp_path / "wheels", tmp_path / "site", tmp_path / "shop"
    build = ["hatchling", "build", "--target=wheel", f"--directory={wheels}"]
    subprocess.run([sys.executable, "-m", *build], cwd=CLIENTS / "python", check=True)
    # Only an installed package has the entry point by which pytest finds the fixture.
    subprocess.run([sys.executable, "-m", "zipfile", "--extract", *wheels.iterdir(), site], check=True)
    shop.mkdir()
    for name, code in [*re.findall(r"```python\n# (\S+)\n(.*?)```", PAGE, re.DOTALL), ("test_a.py", EARLIER_TEST)]:
        (shop / name).write_text(code)
    path = ":".join([*map(str, programs()), search_path()])
    variables = environment() | variables_for(service, "with_pytest") | {"PATH": path, "PYTHONPATH": str(site)}

    def run(command: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            command, shell=True, cwd=shop, env=variables, capture_output=True, text=True, timeout=PATIENCE
        )

    command = block("sh", "pytest")
    assert block("yaml", "steps").endswith(f"- run: {command}")
    tests = run(command)
    assert tests.returncode == 0 and "2 passed" in tests.stdout, tests.stdout + tests.stderr
    assert "NATS_URL=" not in tests.stdout
    assert "run the tests with: waljet dev -- pytest" in run("pytest test_billing.py").stdout

    of_dev = variables_for(service, "for_development") | {"NATS_URL": variables["NATS_URL"]}
    with contextlib.ExitStack() as cleanup, psycopg.connect(of_dev["DATABASE_URL"], autocommit=True) as db:
        start_dev(program("WALJET_PROGRAM"), shop, of_dev, cleanup)
        db.execute("INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('order', '1', 'created')")
        tests = run(command)
        assert tests.returncode == 0 and "2 passed" in tests.stdout, tests.stdout + tests.stderr
        assert "another waljet dev runs in this directory" in tests.stderr
        assert db.execute("SELECT count(*) FROM outbox").fetchall() == [(1,)]


@pytest.mark.long
def test_the_example_for_go_passes_in_a_folder_below_that_of_dev(service: Service, tmp_path: Path) -> None:
    if obstacle := registered()["go-pgx"].obstacle():
        pytest.skip(f"go: {obstacle}")
    subprocess.run([CLIENTS.parent / "deploy/libraries", tmp_path, "go"], check=True)
    shop = Module(tmp_path / "shop", variables_for(service, "with_go") | {"LIBRARIES": str(tmp_path)}, programs())
    of_go = (CLIENTS.parent / "docs/workers/frameworks/go.md").read_text()
    for name, code in re.findall(r"```go\n// (\S+)\n(.*?)```", of_go + PAGE, re.DOTALL):
        if name in ("main.go", "orders.go", "billing_test.go"):
            shop.write(f"billing/{name}", code)
    install = next(block for block in re.findall(r"```sh\n(.*?)```", of_go, re.DOTALL) if "go mod edit" in block)
    shop.run(install + block("sh", "go test").strip() + " -v >output; grep 'PASS: TestTheWorkerBillsAnOrder' output")
