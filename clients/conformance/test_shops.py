"""The shops of examples/shops, from an empty database, with the commands of their page.

Only the installation is left out: they use the environments of the libraries' tests.
"""

import base64
import contextlib
import hmac
import json
import os
import queue
import re
import shutil
import threading
from collections.abc import Iterator
from email.message import Message
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import psycopg
import pytest
from rig.process import PATIENCE, Process, free_port
from rig.programs import CLIENTS, registered, search_path
from rig.servers import program
from rig.service import Service

SHOPS = CLIENTS.with_name("examples") / "shops"


class Customer(HTTPServer):
    def __init__(self) -> None:
        requests = self.requests = queue.Queue[tuple[Message, bytes]]()

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                requests.put((self.headers, self.rfile.read(int(self.headers["content-length"]))))
                self.send_response(204)
                self.end_headers()

        super().__init__(("127.0.0.1", 0), Handler)
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def verified(self, secret: str) -> object:
        """Waits for a webhook, checks its signature, and returns its data."""
        headers, body = self.requests.get(timeout=PATIENCE)
        signed = f"{headers['webhook-id']}.{headers['webhook-timestamp']}.".encode() + body
        signature = hmac.digest(base64.b64decode(secret.removeprefix("whsec_")), signed, "sha256")
        assert headers["webhook-signature"] == f"v1,{base64.b64encode(signature).decode()}"
        return json.loads(body)["data"]


class Shop:
    """A copy of a shop, with a terminal in it."""

    def __init__(self, name: str, service: Service, folder: Path, cleanup: contextlib.ExitStack) -> None:
        self.folder = shutil.copytree(SHOPS / name, folder / name, ignore=shutil.ignore_patterns("node_modules"))
        self._cleanup, self._running = cleanup, list[Process]()
        self._customer = cleanup.enter_context(Customer())
        cleanup.callback(self._customer.shutdown)
        role = f"{name}_shop"
        service.sql(f"CREATE ROLE {role} LOGIN CREATEDB")
        service.sql(f"CREATE DATABASE {role} OWNER {role}")
        programs = [program("WALJET_PROGRAM").parent, program("WALJET_NATS_SERVER").parent]
        self._variables = {
            "PATH": os.pathsep.join(map(str, [*programs, search_path()])),
            "PYTHONPATH": str(CLIENTS / "python/src"),
            "DATABASE_URL": service.postgres.url(role, role),
            "NATS_URL": f"nats://127.0.0.1:{free_port()}",
            "WALJET_ADMIN__LISTEN": "off",
        }
        section = (SHOPS / "README.md").read_text().partition(f"## {name.title()}\n")[2].partition("\n## ")[0]
        section = section.replace("8099", str(self._customer.server_port))
        self.blocks = [block.splitlines() for block in re.findall(r"```sh\n(.*?)```", section, re.DOTALL)]

    def enter(self, command: str) -> str:
        """Runs a command that has to succeed, and returns its output. With `&`, it only starts it."""
        name = self.folder.with_name(f"command-{len(list(self.folder.parent.iterdir()))}")
        script = f"exec {command.removesuffix(' &')}"
        process = Process(name, ["sh", "-c", script], variables=self._variables, folder=self.folder)
        self._cleanup.callback(process.kill)
        if command.endswith(" &"):
            self._running.append(process)
        else:
            assert process.wait() == 0, f"{command}:\n{process.out.read_text()}{process.log.read_text()}"
        if command == "waljet dev &":
            process.wait_until("to be ready", lambda: "NATS_URL=" in process.out.read_text())
        return process.out.read_text()

    def sell(self, invoices: str) -> None:
        """Types the first block. The order has to get its invoice and its webhook."""
        installation, *commands = self.blocks[0]
        assert " install " in installation
        for command in commands:
            self.enter(command)
        dev, worker = self._running
        worker.wait_until("to write the invoice", lambda: re.search("billing .* done", dev.out.read_text()))
        with psycopg.connect(self._variables["DATABASE_URL"]) as tx:
            assert tx.execute(f"SELECT order_id, total FROM {invoices}".encode()).fetchall() == [(1, 99)]
        assert self._customer.verified(self.enter("waljet targets secret acme").strip()) == {"total": 99}
        assert (worker.stop(), dev.stop()) == (0, 0)


@pytest.fixture
def cleanup() -> Iterator[contextlib.ExitStack]:
    with contextlib.ExitStack() as stack:
        yield stack


def test_the_django_shop(service: Service, tmp_path: Path, cleanup: contextlib.ExitStack) -> None:
    shop = Shop("django", service, tmp_path, cleanup)
    shop.sell("shop_invoice")
    assert "Ran 1 test" in "".join(log.read_text() for log in tmp_path.glob("*.log"))
    shop.enter("python manage.py makemigrations --check")


@pytest.mark.long
def test_the_drizzle_shop(service: Service, tmp_path: Path, cleanup: contextlib.ExitStack) -> None:
    if obstacle := registered()["drizzle"].obstacle():
        pytest.skip(obstacle)
    shop, library = Shop("drizzle", service, tmp_path, cleanup), CLIENTS / "typescript"
    wanted, installed = (json.loads((folder / "package.json").read_text()) for folder in (shop.folder, library))
    assert (wanted["dependencies"] | wanted["devDependencies"]).items() <= installed["devDependencies"].items()
    (shop.folder / "node_modules").mkdir()
    (shop.folder / "node_modules/waljet").symlink_to(library)
    for package in (library / "node_modules").iterdir():
        (shop.folder / "node_modules" / package.name).symlink_to(package)
    shop.sell("invoices")
    assert "pass 1\n" in shop.enter(shop.blocks[1][0])
    assert "No changes detected" in shop.enter("npx drizzle-kit push")


def concerning_waljet(source: str) -> list[str]:
    """All lines of a file that makes a worker. Otherwise those with waljet, or with a name that such a line defines."""
    lines = [line for line in source.splitlines() if line.strip()]
    if "Worker(" in source:
        return lines
    names, found = {"waljet", "worker"}, []
    for line in lines:
        if re.search(rf"\b({'|'.join(names)})(\b|_)", line):
            found.append(line)
            if defined := re.search(r"\bimport \{?([\w, ]+)|^\s*(?:const )?(\w+) = ", line):
                names.update(re.findall(r"\w+", defined[1] or defined[2]))
    return found


@pytest.mark.parametrize(("name", "sources"), [("django", "*.py"), ("drizzle", "*.ts")])
def test_a_shop_has_at_most_30_lines_that_concern_waljet(name: str, sources: str) -> None:
    files = [file for file in (SHOPS / name).rglob(sources) if "node_modules" not in file.parts]
    lines = [line for file in files for line in concerning_waljet(file.read_text())]
    assert all(any(part in line for line in lines) for part in ("publish(", "worker.on", "waljet.target", "(worker"))
    assert len(lines) <= 30, "\n".join(lines)
