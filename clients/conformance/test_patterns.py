"""The code and the steps of the pages on patterns, personal data and serverless functions, beside `waljet dev`.

The tests do not require the program `nats`, so they send its requests themselves.
"""

import asyncio
import contextlib
import json
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import nats
import psycopg
import pytest
from rig.dev import start_dev
from rig.process import PATIENCE, Process, environment, free_port, listens
from rig.programs import CLIENTS
from rig.servers import program
from rig.service import Service

import waljet

PATTERNS = (CLIENTS.parent / "docs/reference/recipes.md").read_text()
PERSONAL_DATA = (CLIENTS.parent / "docs/reference/personal-data.md").read_text()
_, SERVERLESS = (CLIENTS.parent / "docs/workers/deployment.md").read_text().split("\n## Serverless functions\n")

# What a framework and the service add to the page's function. Other tests verify signatures.
FUNCTION = """
import json, os, psycopg
from http.server import BaseHTTPRequestHandler, HTTPServer
from types import SimpleNamespace as Response

DATABASE_URL, webhook = os.environ["DATABASE_URL"], Response(verify=lambda body, headers: json.loads(body))

def bill(tx, data):
    tx.execute("INSERT INTO invoice VALUES (%s)", [data["total"]])

class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["content-length"]))
        self.send_response(receive(Response(body=body, headers=self.headers)).status)
        self.end_headers()

HTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
"""

WORKER = """
import os, waljet.psycopg

worker = waljet.Worker("newcomer", waljet.psycopg.Database(os.environ["DATABASE_URL"]))
worker.on("user.*")(lambda event, tx: print(event.aggregate_id, flush=True))
worker.run()
"""


def find(pattern: str, page: str) -> str:
    found: str = re.findall(pattern, page, re.DOTALL)[0]
    return found


class Dev:
    """`waljet dev` in a database of its own, with the settings of both pages."""

    def __init__(self, service: Service, folder: Path, cleanup: contextlib.ExitStack) -> None:
        service.sql("CREATE DATABASE patterns")
        self._folder, self._cleanup, self.port = folder, cleanup, free_port()
        self._variables = {
            "PYTHONPATH": str(CLIENTS / "python/src"),
            "DATABASE_URL": service.postgres.url(database="patterns"),
            "NATS_URL": f"nats://127.0.0.1:{free_port()}",
            "PORT": str(self.port),
        }
        subject, target = find("`(route.subject = .*?)`", PATTERNS), find("```toml\n(.*?)```", SERVERLESS)
        target = target.replace("https://billing.example", f"http://127.0.0.1:{self.port}")
        (folder / "waljet.toml").write_text(f'{subject}\n{target}allow_http = true\nallow_networks = ["127.0.0.1"]\n')
        self.process = start_dev(program("WALJET_PROGRAM"), folder, self._variables, cleanup)
        self.tx = cleanup.enter_context(psycopg.connect(self._variables["DATABASE_URL"], autocommit=True))

    def start(self, name: str, *command: str | Path) -> Process:
        process = Process(self._folder / name, command, variables=self._variables)
        self._cleanup.callback(process.kill)
        return process

    def waljet(self, arguments: str) -> None:
        command = [str(program("WALJET_PROGRAM")), *arguments.split()]
        subprocess.run(command, cwd=self._folder, env=environment(), timeout=PATIENCE, check=True)

    def prints(self, text: str) -> None:
        self.process.wait_until(f"to print {text}", lambda: text in self.process.out.read_text())

    def jetstream(self, subject: str, **request: object) -> Any:
        async def ask() -> bytes:
            async with await nats.connect(self._variables["NATS_URL"]) as client:
                return (await client.request(f"$JS.API.{subject}", json.dumps(request).encode(), PATIENCE)).data

        answer = json.loads(asyncio.run(ask()))
        assert "error" not in answer
        return answer


@pytest.fixture(scope="module")
def dev(service: Service, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Dev]:
    with contextlib.ExitStack() as cleanup:
        yield Dev(service, tmp_path_factory.mktemp("patterns"), cleanup)


def test_a_function_bills_an_order_once_and_no_test_event(dev: Dev) -> None:
    dev.tx.execute("CREATE TABLE invoice (total integer)")
    function = dev.start("function", sys.executable, "-c", find("```python\n(.*?)```", SERVERLESS) + FUNCTION)
    function.wait_until("to listen", lambda: listens(dev.port))
    dev.prints(f"id={waljet.publish(dev.tx, 'order.created', 1, {'total': 99}, alone=True)}  delivered")
    dev.waljet(find("`waljet (targets resend .*?)`", SERVERLESS))
    function.wait_until("to get it again", lambda: function.log.read_text().count('" 204') >= 2)
    dev.waljet("targets test billing")
    assert dev.tx.execute("TABLE invoice").fetchall() == [(99,)]


def test_a_timer_fires(dev: Dev) -> None:
    dev.tx.execute("SELECT waljet.schedule('order.overdue', 'due', now())")
    dev.prints("aggregate=order/due")


def test_a_second_stream_has_the_latest_event_of_each_aggregate(dev: Dev) -> None:
    limit = json.loads("{" + find('`("max_msgs_per_subject.*?)`', PATTERNS) + "}")
    sources = [{"name": "OUTBOX", "filter_subject": "outbox.stock.>"}]
    dev.jetstream("STREAM.CREATE.LATEST", name="LATEST", storage="file", sources=sources, **limit)
    for kind, article in [("added", 1), ("sold", 1), ("added", 2)]:
        waljet.publish(dev.tx, f"stock.{kind}", article, alone=True)

    def subjects() -> Any:
        return dev.jetstream("STREAM.INFO.LATEST", subjects_filter=">")["state"].get("subjects", {})

    dev.process.wait_until("to store the last event", lambda: "outbox.stock.2" in subjects())
    assert subjects() == {"outbox.stock.1": 1, "outbox.stock.2": 1}


def test_all_events_of_a_person_are_erased_and_a_new_worker_gets_the_others(dev: Dev) -> None:
    ids = [waljet.publish(dev.tx, "user.changed", user, alone=True) for user in [7, 8, 7, *[8] * 10, 7, 9]]
    dev.prints(f"id={ids[-1]}")
    dev.tx.execute("DELETE FROM outbox WHERE aggregate_type = 'user' AND aggregate_id = '7'")
    tail = dev.start("tail", program("WALJET_PROGRAM"), *find("`waljet (tail .*?)`", PERSONAL_DATA).split())
    tail.wait_until("to find the last event", lambda: f"{ids[-2]}" in tail.out.read_text())
    tail.stop()
    for line in tail.out.read_text().splitlines():
        dev.jetstream("STREAM.MSG.DELETE.OUTBOX", seq=json.loads(line)["sequence"])
    assert "subjects" not in dev.jetstream("STREAM.INFO.OUTBOX", subjects_filter="outbox.user.7")["state"]

    worker = dev.start("worker", sys.executable, "-c", WORKER)
    has_stopped = "SELECT 1 FROM waljet.consumer_dispatch WHERE gap IS NOT NULL"
    worker.wait_until("to stop at the removed messages", lambda: dev.tx.execute(has_stopped).fetchall())
    dev.waljet(find("`waljet (consumers accept-gap .*?)`", PERSONAL_DATA).replace("NAME", "newcomer"))
    worker.wait_until("to get the others", lambda: sorted(worker.out.read_text().split()) == [*"8" * 11, "9"])
