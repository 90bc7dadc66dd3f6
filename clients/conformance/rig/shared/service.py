"""One service on the shared stream: its PostgreSQL server, its relay, and the readers of its events."""

import contextlib
import itertools
import json
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psycopg

from ..comparison import differences
from ..process import Process, free_port, wait_for
from ..programs import CLIENTS
from ..serve import MASTER_KEY, Target
from ..servers import Postgres, answers, program
from .stream import NAME, Message, Stream

# Both services number their rows from 1, so only the prefix keeps their ids apart.
TABLES = """
    CREATE TABLE outbox (id bigserial PRIMARY KEY, subject text NOT NULL, aggregate_id text NOT NULL,
                         payload jsonb NOT NULL DEFAULT '{}', created_at timestamptz NOT NULL DEFAULT now());
    CREATE TABLE effect (n bigint GENERATED ALWAYS AS IDENTITY, event text NOT NULL);
    CREATE PUBLICATION watcher"""
CONFIG = """
nats.stream = "{stream}"
route.subjects = {filters}

[outbox]
id_prefix = "{name}-"

[outbox.columns]
subject = "subject"
sequence = "id"
aggregate_type = ""
headers = ""
tenant_id = ""
schema_version = ""
xid = ""
"""
LOGICAL_MESSAGES = """
    SELECT data FROM pg_logical_slot_peek_binary_changes(
        'watcher', NULL, NULL, 'proto_version', '1', 'publication_names', 'watcher', 'messages', 'true')
    WHERE get_byte(data, 0) = ascii('M')"""


@dataclass(frozen=True)
class Subjects:
    name: str
    filters: tuple[str, ...]
    types: tuple[str, ...]


# Some versions of nats-server skip messages for a consumer with these two filters.
ORDERS = Subjects("orders", ("orders.*", "orders.item.*"), ("orders.placed", "orders.item.added"))
PAYMENTS = Subjects("payments", ("payments.>",), ("payments.taken",))


class Service:
    """On a work queue, its reader is a durable consumer. Otherwise it has a worker and a webhook."""

    def __init__(
        self, folder: Path, cleanup: contextlib.ExitStack, stream: Stream, subjects: Subjects, *, is_queue: bool = False
    ) -> None:
        self.name, self.types, self.is_queue = subjects.name, subjects.types, is_queue
        self.events: dict[str, str] = {}
        """The key of each committed event, by id, in commit order."""
        self.consumed: list[Message] = []
        self._folder, self._cleanup, self._stream = folder / self.name, cleanup, stream
        self._folder.mkdir()
        self._folder.chmod(0o755)
        self._numbers, self._admin = itertools.count(1), f"127.0.0.1:{free_port()}"
        # Not from the template, because the servers need different system identifiers.
        self._postgres = Postgres(self._folder, program("WALJET_PG_BIN"))
        cleanup.callback(self._postgres.crash)
        self._connection = cleanup.enter_context(psycopg.connect(self._postgres.url(), autocommit=True))
        self.sql(TABLES)
        self.sql("SELECT pg_create_logical_replication_slot('watcher', 'pgoutput')")
        self.config = self._folder / "waljet.toml"
        self.config.write_text(CONFIG.format(stream=NAME, name=self.name, filters=json.dumps(subjects.filters)))

    def start(self, *, is_shared: bool = True) -> None:
        if is_shared:
            self.config.write_text(f"publisher.shared = true\n{self.config.read_text()}")
        parts = () if self.is_queue else ("--with", "dispatch,deliver")
        self.waljet("init", *parts)
        self.relay = self.spawn("relay", program("WALJET_PROGRAM"), "run", *parts)
        if self.is_queue:
            self._stream.create_consumer(self.name, f"{self.name}.>")
        else:
            self._target = self._cleanup.enter_context(Target())
            self._cleanup.callback(self._target.shutdown)
            self.sql("INSERT INTO waljet.public_event_type VALUES ('*')")
            self.sql("INSERT INTO waljet.target (name, url) VALUES ('partner', %s)", self._target.url)
            self.worker = self.spawn("worker", sys.executable, Path(__file__).with_name("worker.py"), *self.types)
            declared = "TABLE waljet.consumer_type"
            self.worker.wait_until("to declare its types", lambda: len(self.sql(declared)) == len(self.types))
        self.wait_until_ready()

    def wait_until_ready(self) -> None:
        self.relay.wait_until("to be ready", lambda: answers(f"http://{self._admin}/readyz"))

    def sql(self, statement: str, *values: object) -> list[tuple[Any, ...]]:
        cursor = self._connection.execute(statement.encode(), values or None)
        return cursor.fetchall() if cursor.description else []

    def commit(self, key: str, *types: str) -> None:
        insert = "INSERT INTO outbox (subject, aggregate_id) SELECT unnest(%s::text[]), %s RETURNING id"
        self.events |= {f"{self.name}-{id}": key for (id,) in self.sql(insert, list(types), key)}

    def waljet(self, *arguments: str) -> str:
        """Runs a command that has to succeed, and returns its standard output."""
        return self._run(*arguments).out.read_text()

    def warnings_of(self, *arguments: str) -> str:
        return "".join(line for line in self._run(*arguments).log.read_text().splitlines() if "warning" in line)

    def drop_slot(self) -> None:
        active = "SELECT FROM pg_replication_slots WHERE slot_name = 'waljet' AND active"
        wait_for("the walsender to end", lambda: not self.sql(active))
        self.sql("SELECT pg_drop_replication_slot('waljet')")

    def check_events(self) -> None:
        """Waits until the readers have all events, and checks that the worker had each one once, in its key's order."""
        if self.is_queue:
            self._wait_for_all("the durable consumer", self._consumed_ids)
            return
        self._wait_for_all("the worker", lambda: set(self._effects()))
        self._wait_for_all("the webhook", self._webhook_ids)
        faults = differences(self.events, self._effects())
        assert not faults, f"the effects of {self.name} differ from its events: {faults}"

    def wait_for_positions(self, sequence: int) -> None:
        """Waits until the worker and the webhook have also passed the other publishers' messages."""
        slowest = "SELECT least((SELECT min(done_to) FROM waljet.consumer_position), head) FROM waljet.delivery"
        self.relay.wait_until(f"to pass message {sequence}", lambda: self.sql(slowest)[0][0] >= sequence)

    def check_no_logical_messages(self) -> None:
        # The test's own message shows that the slot would have found one. Its commit flushes everything before it.
        self.sql("SELECT pg_logical_emit_message(true, 'from-the-test', '')")
        messages = [data for (data,) in self.sql(LOGICAL_MESSAGES)]
        assert [b"from-the-test" in data for data in messages] == [True], f"the WAL of {self.name} has {messages}"

    def _wait_for_all(self, reader: str, received: Callable[[], set[str]]) -> None:
        try:
            self.relay.wait_until(f"to reach {reader}", lambda: received() >= self.events.keys())
        except AssertionError as error:
            error.add_note(f"{reader} lacks {[id for id in self.events if id not in received()]}")
            raise
        assert received() == self.events.keys(), f"{reader} has unknown events: {received() - self.events.keys()}"

    def _effects(self) -> list[str]:
        return [id for (id,) in self.sql("SELECT event FROM effect ORDER BY n")]

    def _webhook_ids(self) -> set[str]:
        # The deliverer also sends the foreign messages on the service's own subjects.
        ids = {headers["webhook-id"] for headers, _ in list(self._target.requests)}
        return {id for id in ids if id.startswith((ORDERS.name, PAYMENTS.name))}

    def _consumed_ids(self) -> set[str]:
        self.consumed += self._stream.consume(self.name)
        return {str(message.header("Nats-Msg-Id")) for message in self.consumed if not message.header("Waljet-Replay")}

    def _run(self, *arguments: str) -> Process:
        command = self.spawn(f"{arguments[0]}-{next(self._numbers)}", program("WALJET_PROGRAM"), *arguments)
        assert command.wait() == 0, f"waljet {' '.join(arguments)}:\n{command.out.read_text()}{command.log.read_text()}"
        return command

    def spawn(self, name: str, *command: str | Path) -> Process:
        variables = {
            "DATABASE_URL": self._postgres.url(),
            "PYTHONPATH": str(CLIENTS / "python/src"),
            "NATS_URL": self._stream.nats.url,
            "WALJET_NATS__URL": self._stream.nats.url,
            "WALJET_ADMIN__LISTEN": self._admin,
            "WALJET_DELIVER__MASTER_KEY": MASTER_KEY,
            "WALJET_DELIVER__ALLOW_HTTP": "true",
            "WALJET_DELIVER__ALLOW_NETWORKS": "127.0.0.0/8",
        }
        process = Process(self._folder / f"{self.name}-{name}", command, variables=variables)
        self._cleanup.callback(process.kill)
        return process
