"""Replaces the real Debezium Server under load and goes back to it, with the commands of the migration guide.

Only `./test --long debezium` runs this file, since its name does not begin with `test_`.
"""

import contextlib
import itertools
import json
import os
import re
import threading
import uuid
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import psycopg
import pytest
from rig.debezium import Debezium
from rig.process import Process, free_port, wait_for
from rig.programs import CLIENTS
from rig.servers import Postgres, program, temporary_folder
from rig.shared.stream import Message, Stream

pytestmark = [pytest.mark.long, pytest.mark.independent]

PAGE = CLIENTS.parent / "docs/relay/migrate-from-debezium.md"
TABLE = """CREATE TABLE outboxevent (id uuid PRIMARY KEY, aggregatetype varchar(255) NOT NULL,
    aggregateid varchar(255) NOT NULL, type varchar(255) NOT NULL, payload jsonb)"""
INSERT = "INSERT INTO outboxevent VALUES (%s, %s, %s, %s, %s) RETURNING payload::text"
# How many events each relay publishes before the next step.
EVENTS_PER_STEP = 1000
# It identifies one run of Debezium, so it changes with each start.
RUN_ID = "__debezium.context.runId"


@dataclass(frozen=True)
class Event:
    id: str
    aggregate_type: str
    aggregate_id: str
    payload: str | None


class Service:
    """Commits a few hundred events a second, in transactions of 1 to 40."""

    def __init__(self, url: str, deletes_rows: bool) -> None:
        self.events: list[Event] = []
        self._url, self._deletes_rows = url, deletes_rows

    @contextlib.contextmanager
    def writing(self) -> Iterator[None]:
        stop = threading.Event()
        with ThreadPoolExecutor(1) as pool:
            writer = pool.submit(self._write, stop)
            try:
                yield
            finally:
                stop.set()
                writer.result()

    def wait_for_events(self, count: int) -> None:
        total = len(self.events) + count
        wait_for(f"{count} more commits", lambda: len(self.events) >= total)

    def _write(self, stop: threading.Event) -> None:
        with psycopg.connect(self._url, autocommit=True) as connection:
            for size in itertools.cycle([1, 2, 3, 5, 40]):
                if stop.wait(0.02):
                    return
                with connection.transaction():
                    events = [self._insert(connection, len(self.events) + index) for index in range(size)]
                    if self._deletes_rows:
                        connection.execute("DELETE FROM outboxevent")
                self.events += events

    def _insert(self, connection: psycopg.Connection, number: int) -> Event:
        id, aggregate = str(uuid.uuid4()), (["Order", "Customer"][number % 2], str(number % 7))
        payload = json.dumps({"n": number, "note": 'Zoë said "hi"\n', "coupon": None}) if number % 50 else None
        ((text,),) = connection.execute(INSERT, [id, *aggregate, f"Changed{number % 3}", payload])
        return Event(id, *aggregate, text)


class Guide:
    """Hands out the page's code blocks in their order, so that a block which the test does not know fails it."""

    def __init__(self, folder: Path, urls: dict[str, str], cleanup: contextlib.ExitStack) -> None:
        self.blocks: list[str] = re.findall(r"```\w+\n(.*?)```", PAGE.read_text(), re.DOTALL)
        self._folder, self._cleanup, self._numbers = folder, cleanup, itertools.count(1)
        path = f"{program('WALJET_PROGRAM').parent}:{os.environ['PATH']}"
        self._admin = f"127.0.0.1:{free_port()}"
        self._variables = urls | {"PATH": path, "WALJET_ADMIN__LISTEN": self._admin, "no_proxy": "127.0.0.1"}
        assert re.findall(r"export (\w+)=", self.take("export")) == list(urls)

    def take(self, containing: str) -> str:
        block = self.blocks.pop(0)
        assert containing in block, f"expected {containing!r} in the page's next block:\n{block}"
        return block.replace("127.0.0.1:9464", self._admin).replace("\\\n", "")

    def start(self, command: str) -> Process:
        name = self._folder / f"command-{next(self._numbers)}"
        process = Process(name, ["/bin/sh", "-c", f"exec {command}"], variables=self._variables)
        self._cleanup.callback(process.kill)
        return process

    def run(self, command: str) -> str:
        """Runs a command that has to succeed, and returns its standard output."""
        if command.startswith("export "):
            name, value = command.removeprefix("export ").split("=", 1)
            self._variables[name] = self.run(f"echo {value}").strip()
            return ""
        process = self.start(command)
        code = process.wait()
        print(f"$ {command.strip()}\n{process.out.read_text()}{process.log.read_text()}")
        assert code == 0, command
        return process.out.read_text()


@pytest.mark.parametrize("deletes_rows", [False, True], ids=["rows-stay", "rows-are-deleted"])
def test_consumers_get_the_same_messages_through_the_switch_and_back(deletes_rows: bool) -> None:
    with temporary_folder() as folder, contextlib.ExitStack() as cleanup:
        postgres = Postgres(folder, program("WALJET_PG_BIN"))
        cleanup.callback(postgres.crash)
        database = cleanup.enter_context(psycopg.connect(postgres.url(), autocommit=True))
        database.execute(TABLE)
        stream = Stream(folder, cleanup, program("WALJET_NATS_SERVER"), {"subjects": ["outbox.event.>"]})
        debezium = Debezium(folder / "debezium", postgres, stream.nats.url)
        cleanup.callback(debezium.process.kill)
        service = Service(postgres.url(), deletes_rows)
        # The commands run in Debezium's directory, where the page expects its offset file.
        urls = {"WALJET_POSTGRES__URL": postgres.url(), "WALJET_NATS__URL": stream.nats.url}
        guide = Guide(debezium.folder, urls, cleanup)

        def wait_for_all(relay: Process) -> None:
            count = len(service.events)
            relay.wait_until(f"to publish {count} events", lambda: stream.state()["messages"] >= count)

        def publish_under_load(relay: Process) -> None:
            service.wait_for_events(EVENTS_PER_STEP)
            wait_for_all(relay)

        streaming = "SELECT FROM pg_stat_replication WHERE state = 'streaming'"
        debezium.process.wait_until("to read its slot", lambda: database.execute(streaming).rowcount)
        with service.writing():
            publish_under_load(debezium.process)
            slots = database.execute(guide.take("pg_replication_slots").encode()).fetchall()
            assert slots == [("debezium", "pgoutput", True)]
            guide.run(guide.take("config detect"))
        print((debezium.folder / "waljet.toml").read_text())

        # On a busy machine, Debezium can lag by more than the few seconds that `verify` waits.
        wait_for_all(debezium.process)
        verify = guide.take("verify")
        if not deletes_rows:
            guide.run(verify)

        with service.writing():
            publish_under_load(debezium.process)
            debezium.process.stop()
            from_debezium = stream.state()["messages"]
            service.wait_for_events(100)
            *setup, run = guide.take("waljet run").splitlines()
            for command in setup:
                guide.run(command)
            relay = guide.start(run)
            guide.run(wait := guide.take("waljet wait"))
            publish_under_load(relay)

            guide.run(guide.take("dead-letters"))
            assert relay.stop() == 0
            service.wait_for_events(100)
            guide.run(guide.take("offsets"))
            debezium.configure(guide.take("snapshot.mode"))
            debezium.process.start()
            publish_under_load(debezium.process)

            debezium.process.stop()
            relay = guide.start(guide.take("--accept-gap"))
            publish_under_load(relay)
        assert not guide.blocks

        # Duplicates would let a count of the messages end the wait too early.
        guide.run(wait)
        messages = list(stream.messages().values())
        check_messages(service.events, messages)
        publishers = ["waljet" if message.header("Waljet-Position") else "Debezium" for message in messages]
        runs = [(name, len(list(run))) for name, run in itertools.groupby(publishers)]
        print(f"published: {runs}\n{relay.log.read_text()}")
        assert [name for name, _ in runs] == ["Debezium", "waljet"] * 2 and runs[0][1] == from_debezium


def check_messages(events: list[Event], messages: list[Message]) -> None:
    """Each event is stored once, in its aggregate's order, and in exactly the format of Debezium's first message."""
    ids = [json.loads(message.header("id") or "")["payload"] for message in messages]
    committed, stored = Counter(event.id for event in events), Counter(ids)
    assert not committed - stored, "events are lost"
    assert not stored - committed, "events are duplicated"

    by_id = {event.id: event for event in events}
    published = [by_id[id] for id in ids]

    def by_aggregate(events: list[Event]) -> list[Event]:
        return sorted(events, key=lambda event: (event.aggregate_type, event.aggregate_id))

    assert by_aggregate(published) == by_aggregate(events)

    model = messages[0]
    names = [line.partition(":")[0] for line in model.headers.decode().splitlines()[1:] if line]
    schema = json.loads(model.body)["schema"]
    for event, message in zip(published, messages, strict=True):
        assert message.subject == f"outbox.event.{event.aggregate_type}"
        body = {"schema": schema, "payload": event.payload}
        assert message.body == json.dumps(body, ensure_ascii=False, separators=(",", ":")).encode()
        for name in set(names) - {RUN_ID}:
            assert message.header(name) == (model.header(name) or "").replace(ids[0], event.id), name
