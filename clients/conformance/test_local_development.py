"""The service for Docker Compose of docs/workers/testing.md. Its commands run without containers."""

import contextlib
import re
import shutil
import subprocess
import sys
import urllib.request
from pathlib import Path

import psycopg
from rig.process import PATIENCE, Process, environment, free_port
from rig.programs import CLIENTS
from rig.servers import program
from rig.service import Service

SECTION = (CLIENTS.parent / "docs/workers/testing.md").read_text().split("\n### Docker Compose\n")[1]
ORDER = """INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
    VALUES ('order', %s, 'created', '{"total": 99, "seconds_to_pay": 3600}')"""


def printed(pattern: str) -> str:
    [text] = re.findall(pattern, SECTION)
    return str(text)


def test_the_service_of_compose_works_and_a_new_container_continues(service: Service, tmp_path: Path) -> None:
    service.sql("CREATE DATABASE with_compose")
    url, port, volume = service.postgres.url("postgres", "with_compose"), free_port(), tmp_path / "app"
    volume.mkdir()
    shutil.copy(CLIENTS.parent / "examples/serve/worker.py", volume)
    (tmp_path / "waljet").symlink_to(program("WALJET_PROGRAM"))
    image = [tmp_path / "waljet", Path(sys.executable), program("WALJET_NATS_SERVER")]
    variables = {
        "PATH": ":".join(str(file.parent) for file in image),
        "PYTHONPATH": str(CLIENTS / "python/src"),
        printed(r"(\w+): postgres://"): url,
        printed(r"(\w+): 0.0.0.0:9464"): f"0.0.0.0:{port}",
    }
    # A container has its own ports, but tests share those of the machine.
    command = printed("command: (.*)").replace(" -- ", f" --nats-port={free_port()} -- ").split()

    with contextlib.ExitStack() as cleanup, psycopg.connect(url, autocommit=True) as db:

        def bill_in_a_new_container(order: str) -> Process:
            dev = Process(tmp_path / f"dev-{order}", command, variables=variables, folder=volume)
            cleanup.callback(dev.kill)
            dev.wait_until("to be ready", lambda: "NATS_URL=" in dev.log.read_text())
            db.execute(ORDER, [order])
            dev.wait_until("to bill the order", lambda: re.search("order.created.* done", dev.log.read_text()))
            return dev

        first = bill_in_a_new_container("42")
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/", timeout=PATIENCE) as page:
            assert b"waljet" in page.read()
        assert first.stop() == 0

        second = bill_in_a_new_container("43")
        trace = printed("`docker compose exec worker (.*?)`").split()
        found = subprocess.check_output(trace, cwd=volume, env=environment() | variables, text=True, timeout=PATIENCE)
        assert "shop: done" in found
        assert second.stop() == 0
        assert db.execute("SELECT order_id FROM invoice ORDER BY 1").fetchall() == [("42",), ("43",)]
