"""A team with an outbox table, a stream, and a poller that publishes the one to the other."""

import asyncio
import contextlib
import itertools
import json
import shlex
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from pathlib import Path
from typing import Any

import nats
import psycopg
from nats.js.api import RawStreamMsg

from .process import PATIENCE, Process, wait_for, without_relay
from .servers import Nats, Postgres, program, temporary_folder

# The subject, the headers and the JSON body.
Message = tuple[str, dict[str, str], Any]

STREAM = "ORDERS"
TABLE = """CREATE TABLE outbox (id uuid PRIMARY KEY DEFAULT gen_random_uuid(), subject text NOT NULL,
    aggregate_id text NOT NULL, payload jsonb NOT NULL, created_at timestamptz NOT NULL DEFAULT now(),
    available_at timestamptz NOT NULL DEFAULT now(), published_at timestamptz)"""
INSERT = """INSERT INTO outbox (subject, aggregate_id, payload, available_at)
    VALUES ('orders.placed', %s, %s, now() + %s::interval)"""
DUE_ROWS = """SELECT id, subject, payload::text FROM outbox WHERE published_at IS NULL AND available_at <= now()
    ORDER BY created_at LIMIT 50 FOR UPDATE SKIP LOCKED"""


@contextlib.contextmanager
def _in_background(loop: Callable[[threading.Event], object]) -> Iterator[None]:
    stop = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        result = pool.submit(loop, stop)
        try:
            yield
        finally:
            stop.set()
            result.result(PATIENCE)


class Team:
    def __init__(self, folder: Path, cleanup: contextlib.ExitStack) -> None:
        self.folder, self._cleanup = folder, cleanup
        self.variables: dict[str, str] = {}
        self._numbers, self._processes = itertools.count(1), itertools.count(1)
        postgres = Postgres(folder, program("WALJET_PG_BIN"), from_template=True)
        cleanup.callback(postgres.crash)
        broker = Nats(folder, program("WALJET_NATS_SERVER"))
        cleanup.callback(broker.kill)
        self._database_url, self._nats_url = postgres.url(), broker.url
        self._database = cleanup.enter_context(psycopg.connect(self._database_url, autocommit=True))
        self.sql(TABLE)
        self.add_stream(STREAM, "orders.>")

    def add_stream(self, name: str, subjects: str) -> None:
        async def add() -> None:
            async with await nats.connect(self._nats_url) as client:
                # The broker must not hide an event that is published twice.
                jetstream = client.jetstream(timeout=PATIENCE)
                await jetstream.add_stream(name=name, subjects=[subjects], duplicate_window=0.1)

        asyncio.run(add())

    def publish(self, messages: list[Message]) -> None:
        async def publish() -> None:
            async with await nats.connect(self._nats_url) as client:
                jetstream = client.jetstream(timeout=PATIENCE)
                for subject, headers, body in messages:
                    await jetstream.publish(subject, json.dumps(body).encode(), headers=dict(headers))

        asyncio.run(publish())

    def sql(self, statements: str) -> list[tuple[Any, ...]]:
        cursor = self._database.execute(statements.encode())
        return cursor.fetchall() if cursor.description else []

    def count(self, condition: str) -> int:
        return int(self.sql(f"SELECT count(*) FROM outbox WHERE {condition}")[0][0])

    def wait_for_more(self, condition: str, rows: int = 10) -> None:
        target = self.count(condition) + rows
        wait_for(f"{rows} more rows with {condition}", lambda: self.count(condition) >= target)

    def write(self, due_in: str = "0s") -> int:
        """Commits an event, and returns the number in its payload."""
        number = next(self._numbers)
        self._database.execute(INSERT, [str(number % 5), json.dumps({"n": number}), due_in])
        return number

    def writing(self, *delays: str) -> contextlib.AbstractContextManager[None]:
        """Commits events with these delays in turn, until the block ends."""

        def write(stop: threading.Event) -> None:
            with psycopg.connect(self._database_url, autocommit=True) as connection:
                for due_in in itertools.cycle(delays):
                    if stop.wait(0.02):
                        return
                    number = next(self._numbers)
                    connection.execute(INSERT, [str(number % 5), json.dumps({"n": number}), due_in])

        return _in_background(write)

    def polling(self) -> contextlib.AbstractContextManager[None]:
        """Runs the poller until the block ends."""

        async def poll(stop: threading.Event) -> None:
            async with await nats.connect(self._nats_url) as client:
                jetstream = client.jetstream(timeout=PATIENCE)
                with psycopg.connect(self._database_url) as connection:
                    while not stop.is_set():
                        for row_id, subject, payload in connection.execute(DUE_ROWS).fetchall():
                            await jetstream.publish(subject, payload.encode(), headers={"Nats-Msg-Id": str(row_id)})
                            connection.execute("UPDATE outbox SET published_at = now() WHERE id = %s", [row_id])
                        connection.commit()
                        await asyncio.sleep(0.05)

        return _in_background(lambda stop: asyncio.run(poll(stop)))

    def start(self, command: str) -> Process:
        """Starts a line of the shell whose first word is `waljet`."""
        assert command.startswith("waljet "), command
        line = f"exec {shlex.quote(str(program('WALJET_PROGRAM')))}{command.removeprefix('waljet')}"
        variables = without_relay() | {"DATABASE_URL": self._database_url, "NATS_URL": self._nats_url} | self.variables
        process = Process(self.folder / f"waljet-{next(self._processes)}", ["/bin/sh", "-c", line], variables=variables)
        self._cleanup.callback(process.kill)
        return process

    def run(self, command: str) -> str:
        """Runs a command that must succeed, and returns its output."""
        process = self.start(command)
        code, output = process.wait(), process.out.read_text() + process.log.read_text()
        assert code == 0, f"{command}\n{output}"
        return output

    def wait_for_slot(self, *, active: bool) -> None:
        query = f"SELECT FROM pg_replication_slots WHERE active = {active} AND NOT temporary"
        wait_for(f"a slot with active = {active}", lambda: self.sql(f"SELECT EXISTS ({query})")[0][0])

    def messages(self, stream: str = STREAM) -> list[RawStreamMsg]:
        async def read() -> list[RawStreamMsg]:
            async with await nats.connect(self._nats_url) as client:
                jetstream = client.jetstream(timeout=PATIENCE)
                last = (await jetstream.stream_info(stream)).state.last_seq
                return [await jetstream.get_msg(stream, sequence) for sequence in range(1, last + 1)]

        return asyncio.run(read())

    def published(self) -> list[int]:
        """Returns the numbers of the stored events, sorted."""
        return sorted(number_of(message) for message in self.messages())

    def due_times(self) -> dict[int, datetime]:
        return dict(self.sql("SELECT (payload->'n')::int, available_at FROM outbox"))


def number_of(message: RawStreamMsg) -> int:
    return int(json.loads(message.data or b"")["n"])


@contextlib.contextmanager
def team_with_poller() -> Iterator[Team]:
    with temporary_folder() as folder, contextlib.ExitStack() as cleanup:
        yield Team(folder, cleanup)
