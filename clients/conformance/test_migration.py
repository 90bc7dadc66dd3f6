"""The manual's steps for moving a running service to a worker, under load. The provider notes every call."""

import contextlib
import re
import runpy
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import psycopg
import pytest
from rig.load import repeating
from rig.process import Process, wait_for
from rig.programs import CLIENTS
from rig.servers import Nats, Postgres, program, temporary_folder

PAGE = (CLIENTS.parent / "docs/workers/migrate-from-a-job-queue.md").read_text()
_, STEPS = PAGE.split("\n## Move a running service\n")
WAYS = ["status", "sent_at", "inline"]

TABLES = {
    "status": """CREATE TABLE outbox (id bigserial PRIMARY KEY, topic text NOT NULL, aggregate_id text NOT NULL,
        payload jsonb NOT NULL, schema_version int NOT NULL DEFAULT 1, created_at timestamptz NOT NULL DEFAULT now(),
        tenant_id text, status text NOT NULL DEFAULT 'pending', attempts int NOT NULL DEFAULT 0,
        last_attempt_at timestamptz, next_attempt_at timestamptz, error text)""",
    "sent_at": """CREATE TABLE outbox (id uuid PRIMARY KEY, aggregate_id text NOT NULL, payload jsonb NOT NULL,
        created_at timestamptz NOT NULL DEFAULT now(), sent_at timestamptz)""",
}
INSERTS = {
    "status": "INSERT INTO outbox (topic, aggregate_id, payload) VALUES ('email.sign_up', %s, {payload})",
    "sent_at": "INSERT INTO outbox (id, aggregate_id, payload) VALUES (gen_random_uuid(), %s, {payload})",
}
PENDING_AND_SENT = {
    "status": ("status = 'pending'", "status = 'sent'"),
    "sent_at": ("sent_at IS NULL", "sent_at = now()"),
}

# It ignores idempotency keys, so that a second call shows.
PROVIDER = """
import os, psycopg

class mail:
    def send(address, idempotency_key=None):
        sender = "worker" if idempotency_key else "old"
        mail.connection.execute("INSERT INTO sent VALUES (%s, %s)", [address, sender])

if "DATABASE_URL" in os.environ:
    mail.connection = psycopg.connect(os.environ["DATABASE_URL"], autocommit=True)
"""


def blocks(heading: str, language: str) -> list[str]:
    section = next(section for section in STEPS.split("\n### ") if section.startswith(heading))
    return re.findall(rf"```{language}\n(.*?)```", section, re.DOTALL)


class Shop:
    """A service with one of the old ways, and its operator."""

    def __init__(self, way: str, folder: Path, cleanup: contextlib.ExitStack) -> None:
        self.way, self.folder, self.cleanup = way, folder, cleanup
        postgres = Postgres(folder, program("WALJET_PG_BIN"), from_template=True)
        cleanup.callback(postgres.crash)
        nats = Nats(folder, program("WALJET_NATS_SERVER"))
        cleanup.callback(nats.kill)
        self.url = postgres.url()
        self.variables = {
            "DATABASE_URL": self.url,
            "NATS_URL": nats.url,
            "PYTHONPATH": str(CLIENTS / "python/src"),
            "WALJET_POSTGRES__URL": self.url,
            "WALJET_NATS__URL": nats.url,
            "WALJET_ADMIN__LISTEN": "off",
        }
        self.connection = cleanup.enter_context(psycopg.connect(self.url, autocommit=True))
        self.sql(
            "CREATE TABLE sent (address text, sender text); CREATE TABLE wanted (address text);" + TABLES.get(way, "")
        )
        (folder / "shop.py").write_text(PROVIDER)
        self.mail = runpy.run_path(str(folder / "shop.py"))["mail"]
        self.mail.connection = cleanup.enter_context(psycopg.connect(self.url, autocommit=True))
        self.deployed: Callable[[psycopg.Connection, str, str], None] | None = None
        self.poller_waits = False

    def sql(self, statement: str) -> list[tuple[Any, ...]]:
        cursor = self.connection.execute(statement.encode())
        return cursor.fetchall() if cursor.description else []

    def follow(self, heading: str, number: int = 0) -> list[tuple[Any, ...]]:
        return self.run_adapted(blocks(heading, "sql")[number])

    def run_adapted(self, statement: str) -> list[tuple[Any, ...]]:
        """Runs SQL of the page, with the replacements that its table names for this way."""
        rows = [
            [cell.strip(" `") for cell in row.split("|")] for row in re.findall(r"^\| (`.*)\|$", STEPS, re.MULTILINE)
        ]
        for row in sorted(rows, key=lambda row: -len(row[0])):
            statement = statement.replace(row[0], row[WAYS.index(self.way)])
        return self.sql(statement)

    def start(self, name: str, *command: str | Path) -> Process:
        process = Process(self.folder / name, command, variables=self.variables)
        self.cleanup.callback(process.kill)
        return process

    def sign_up(self, connection: psycopg.Connection, number: int) -> None:
        user, address = str(number % 7), f"{connection.info.backend_pid}-{number}@example.org"
        connection.execute("INSERT INTO wanted VALUES (%s)", [address])
        if self.deployed:
            self.deployed(connection, user, address)
        elif self.way == "inline":
            self.mail.send(address)
        else:
            insert = INSERTS[self.way].format(payload="jsonb_build_object('to', %s::text)")
            # The transaction stays open for a moment, so that some are open during each step.
            with connection.transaction():
                connection.execute(insert.encode(), [user, address])
                connection.execute("SELECT pg_sleep(0.01)")

    def poll(self, connection: psycopg.Connection, _: int) -> None:
        if self.way == "inline" or self.poller_waits:
            return
        pending, sent = PENDING_AND_SENT[self.way]
        with connection.transaction():
            query = f"SELECT id, payload ->> 'to' FROM outbox WHERE {pending} LIMIT 50 FOR UPDATE SKIP LOCKED"
            for row, address in connection.execute(query.encode()).fetchall():
                self.mail.send(address)
                connection.execute(f"UPDATE outbox SET {sent} WHERE id = %s".encode(), [row])

    def wait_for_more(self, rows: str) -> None:
        [(before,)] = self.sql(f"SELECT count(*) FROM {rows}")
        wait_for(f"more of {rows}", lambda: self.sql(f"SELECT 1 FROM {rows} OFFSET {before + 10} LIMIT 1"))


def start_both(shop: Shop) -> Process:
    """Follows the steps up to the comparison, and returns the worker."""
    [columns] = blocks("1.", "toml")
    configuration = {"status": columns, "sent_at": columns.replace('"topic"', '"=email.send"'), "inline": ""}
    (shop.folder / "waljet.toml").write_text(configuration[shop.way])
    init, run = (line.split()[1:] for line in blocks("1.", "sh")[0].splitlines())
    setup = shop.start("init", program("WALJET_PROGRAM"), *init)
    assert setup.wait() == 0, setup.log.read_text()
    shop.start("waljet", program("WALJET_PROGRAM"), *run)
    shop.follow("2.")
    handler, service = blocks("3.", "python")
    (shop.folder / "worker.py").write_text(handler)
    worker = shop.start("worker", sys.executable, "worker.py")
    shop.follow("3.")
    if shop.way == "inline":
        names: dict[str, Any] = {"mail": shop.mail}
        exec(service, names)
        shop.deployed = names["sign_up"]
    shop.wait_for_more("mail_shadow")
    unseen = set(shop.follow("4."))
    worker.wait_until("to see the mails of the old way", lambda: not unseen & set(shop.follow("4.")))
    return worker


@pytest.mark.parametrize("way", [WAYS[0], *(pytest.param(way, marks=pytest.mark.long) for way in WAYS[1:])])
def test_each_mail_is_sent_once_on_the_way_to_a_worker_and_back(way: str) -> None:
    with temporary_folder() as folder, contextlib.ExitStack() as cleanup:
        shop = Shop(way, folder, cleanup)
        cleanup.enter_context(repeating(shop.url, shop.poll, pause=0.05))
        with repeating(shop.url, shop.sign_up, pause=0.03), repeating(shop.url, shop.sign_up, pause=0.03):
            shop.wait_for_more("sent")
            # These rows are older than waljet, and are still pending at the switch.
            shop.poller_waits = True
            shop.wait_for_more("wanted")
            worker = start_both(shop)

            shop.follow("5.")
            shop.wait_for_more("sent WHERE sender = 'worker'")
            assert way == "inline" or shop.follow("6.")[0][0] > 10
            shop.poller_waits = False

            # The way back begins with mails that only the worker should send, and has not.
            assert worker.stop() == 0
            shop.wait_for_more("outbox WHERE sent_by = 'worker'")
            shop.follow("The way back")
            shop.wait_for_more("outbox WHERE sent_by = 'old'")
            if way != "inline":
                shop.follow("The way back", 1)
            worker.start()
            shop.follow("5.")
            shop.wait_for_more("sent WHERE sender = 'worker'")

        wait_for("all mails", lambda: not shop.sql("TABLE wanted EXCEPT SELECT address FROM sent"))
        wait_for("the worker to see all mails", lambda: not shop.follow("4."))
        wait_for("the poller to finish", lambda: way == "inline" or shop.follow("6.") == [(0,)])
        assert shop.sql("SELECT address FROM sent GROUP BY 1 HAVING count(*) > 1") == []
        print(shop.sql("SELECT sender, count(*) FROM sent GROUP BY 1"))

        [delete] = re.findall(r"`(DELETE FROM outbox .*?)`", STEPS)
        shop.run_adapted(delete)
        assert shop.sql("SELECT id FROM outbox WHERE sent_by IN ('old', 'done')") == []
