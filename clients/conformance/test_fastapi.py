"""The project of docs/workers/frameworks/fastapi.md as it is printed there, beside `waljet dev`."""

import contextlib
import json
import re
import signal
import sys
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psycopg
import pytest
from rig.dev import start_dev
from rig.process import PATIENCE, Process, free_port
from rig.programs import CLIENTS
from rig.servers import answers, program
from rig.service import Service

import waljet

PAGE = (CLIENTS.parent / "docs/workers/frameworks/fastapi.md").read_text()


def commands(name: str) -> list[str]:
    """Returns the lines of the page's blocks that run this program."""
    return re.findall(rf"^{name} .*", PAGE, re.MULTILINE)


class Project:
    """The page's files in a folder, and a database with their migrations."""

    def __init__(self, service: Service, folder: Path, cleanup: contextlib.ExitStack) -> None:
        service.sql("CREATE DATABASE fastapi")
        url = service.postgres.url(database="fastapi")
        self._folder, self._cleanup = folder, cleanup
        self._variables = {
            "PYTHONPATH": str(CLIENTS / "python/src"),
            "DATABASE_URL": url.replace("://", "+psycopg://"),
        }
        self.tx = cleanup.enter_context(psycopg.connect(url, autocommit=True))

        self.run("alembic init migrations")
        for name, continued, text in re.findall(r"```python\n# (\S+\.py)(, continued)?\n(.*?)```", PAGE, re.DOTALL):
            with (folder / name).open("a" if continued else "w") as file:
                file.write(text)
        for command in commands("alembic"):
            self.run(command)

        # The workers get no NATS_URL: they have to find this server.
        start_dev(program("WALJET_PROGRAM"), folder, self._variables, cleanup)

    def start(self, name: str, *command: str | Path) -> Process:
        process = Process(self._folder / name, command, variables=self._variables)
        self._cleanup.callback(process.kill)
        return process

    def run(self, command: str) -> str:
        """Runs a module of Python that has to succeed, and returns its output."""
        arguments = command.split()
        process = self.start(arguments[0], sys.executable, "-m", *arguments)
        assert process.wait() == 0, process.out.read_text() + process.log.read_text()
        return process.out.read_text()

    def invoices(self, order_id: int) -> int:
        return len(self.tx.execute("SELECT FROM invoice WHERE order_id = %s", [order_id]).fetchall())


@pytest.fixture(scope="module")
def project(service: Service, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Project]:
    with contextlib.ExitStack() as cleanup:
        yield Project(service, tmp_path_factory.mktemp("fastapi"), cleanup)


def post(url: str, body: object) -> Any:
    request = urllib.request.Request(url, json.dumps(body).encode(), {"Content-Type": "application/json"})
    without_proxy = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with without_proxy.open(request, timeout=PATIENCE) as response:
        return json.load(response)


def test_the_application_bills_an_order_and_stops_its_worker(project: Project) -> None:
    [command], port = commands("uvicorn"), free_port()
    app = project.start("app", sys.executable, "-m", *command.split(), f"--port={port}")
    app.wait_until("to be alive", lambda: answers(f"http://127.0.0.1:{port}/alive"))
    order = post(f"http://127.0.0.1:{port}/orders", {"total": 99})
    app.wait_until("to bill the order", lambda: project.invoices(order["id"]) == 1)
    # After its shutdown, Uvicorn raises the signal again.
    assert app.stop() in (0, -signal.SIGTERM)
    assert "Application shutdown complete" in app.log.read_text()


def test_the_worker_runs_as_a_separate_process(project: Project) -> None:
    worker = project.start("worker", sys.executable, "run_worker.py")
    waljet.publish(project.tx, "order.created", 4200, alone=True)
    worker.wait_until("to bill the order", lambda: project.invoices(4200) == 1)
    assert worker.stop() == 0


def test_the_unit_tests_pass(project: Project) -> None:
    assert "2 passed" in project.run("pytest -W error")
