"""An installation of `waljet serve`: a database whose owner is no superuser, and the processes that come and go."""

import asyncio
import contextlib
import json
import os
import signal
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import nats
import psycopg

from .process import Process, free_port, is_expected, run_patiently, wait_for, without_relay
from .programs import CLIENTS
from .servers import Postgres, body_of, program, temporary_folder

WORKER = (sys.executable, str(Path(__file__).with_name("serve_worker.py")))
MASTER_KEY = "0123456789abcdef" * 4
TABLES = """
    CREATE TABLE effect (n bigint GENERATED ALWAYS AS IDENTITY, consumer text, aggregate int, version int,
                         at timestamptz DEFAULT clock_timestamp());
    CREATE TABLE placed (aggregate int, version int, at timestamptz DEFAULT clock_timestamp())"""


class Instance(Process):
    """One `waljet serve`, with folders of its own, as in a new container."""

    def __init__(
        self, name: Path, arguments: Sequence[str], variables: dict[str, str], waljet: Path | None = None
    ) -> None:
        self.port, self.folder, self.temporary = free_port(), name, Path(f"{name}-tmp")
        for folder in self.folder, self.temporary:
            folder.mkdir()
        own = {"TMPDIR": str(self.temporary), "WALJET_ADMIN__LISTEN": f"127.0.0.1:{self.port}"}
        command: list[str | Path] = [waljet or program("WALJET_PROGRAM"), "serve", *arguments]
        super().__init__(name, command, variables=own | variables, folder=self.folder)

    def status(self) -> dict[str, Any]:
        """It is empty while the process does not answer."""
        return dict(json.loads(body_of(f"http://127.0.0.1:{self.port}/status", timeout=5) or "{}"))

    def is_ready(self) -> bool:
        return body_of(f"http://127.0.0.1:{self.port}/readyz", timeout=5) is not None

    def leads(self) -> bool:
        status = self.status()
        return bool(status.get("ready") and "dispatch" in status)

    def processes(self, containing: str = "") -> list[int]:
        """Finds the processes that it has started, also after their parents have ended."""
        found = []
        for entry in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                is_ours = f"TMPDIR={self.temporary}\0".encode() in (entry / "environ").read_bytes()
                if is_ours and containing in (entry / "comm").read_text() and int(entry.name) != self.pid:
                    found.append(int(entry.name))
        return found

    def stored(self) -> int:
        """Counts the messages of its stream."""

        async def count() -> int:
            async with await nats.connect(self.nats_url()) as client:
                return int((await client.jetstream().stream_info("OUTBOX")).state.messages)

        return asyncio.run(count())

    def payload_at(self, sequence: int) -> object:
        async def read() -> bytes:
            async with await nats.connect(self.nats_url()) as client:
                return (await client.jetstream().get_msg("OUTBOX", sequence)).data or b""

        return json.loads(asyncio.run(read()))

    def nats_url(self) -> str:
        """Returns the address that other commands find."""
        return str(json.loads((self.folder / ".waljet/settings.json").read_text())["nats_url"])

    def kill_nats(self) -> None:
        [server] = self.processes("nats-server")
        os.kill(server, signal.SIGKILL)


class Target(ThreadingHTTPServer):
    """A customer's endpoint."""

    # With the default of 5, the kernel drops some of ten parallel connections, and each of those waits for a second.
    request_queue_size = 128

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Request)
        self.url = f"http://127.0.0.1:{self.server_port}/"
        self.requests: list[tuple[dict[str, str], bytes]] = []
        self.is_down = False
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def versions(self) -> list[tuple[int, int]]:
        events = [json.loads(body)["data"] for _, body in list(self.requests)]
        return [(event["aggregate"], event["version"]) for event in events]

    def handle_error(self, request: object, client_address: object) -> None:
        """A process that is killed leaves its requests unfinished."""


class _Request(BaseHTTPRequestHandler):
    server: Target
    # This keeps connections open. The server starts their threads one after the other, which is slow on a busy machine.
    protocol_version = "HTTP/1.1"

    def do_POST(self) -> None:
        length = int(self.headers["content-length"])
        body, is_down = self.rfile.read(length), self.server.is_down
        if not is_down and len(body) == length:
            self.server.requests.append((dict(self.headers.items()), body))
        self.send_response(503 if is_down else 204)
        self.send_header("content-length", "0")
        self.end_headers()

    def log_message(self, format: str, *values: object) -> None:
        pass


class Installation:
    def __init__(self, folder: Path, cleanup: contextlib.ExitStack, *, has_slot: bool, durable: bool) -> None:
        self.folder, self._cleanup, self._started = folder, cleanup, 0
        level = "logical" if has_slot else "replica"
        binaries = program("WALJET_PG_BIN")
        self.postgres = Postgres(folder, binaries, f"wal_level={level}", durable=durable, from_template=True)
        cleanup.callback(lambda: self.postgres.crash())
        with psycopg.connect(self.postgres.url(), autocommit=True) as connection:
            connection.execute(f"CREATE ROLE shop LOGIN {'REPLICATION' if has_slot else ''}")
            connection.execute("CREATE DATABASE shop OWNER shop")
        self.target = Target()
        cleanup.callback(self.target.server_close)
        cleanup.callback(self.target.shutdown)
        self.variables = {
            "DATABASE_URL": self.postgres.url("shop", "shop"),
            "PATH": f"{Path(sys.executable).parent}:{program('WALJET_NATS_SERVER').parent}:/usr/bin:/bin",
            "PYTHONPATH": str(CLIENTS / "python/src"),
            "WALJET_DELIVER__MASTER_KEY": MASTER_KEY,
            "WALJET_DELIVER__ALLOW_HTTP": "true",
            "WALJET_DELIVER__ALLOW_NETWORKS": "127.0.0.0/8",
            "WALJET_DELIVER__RETRY_INITIAL": "1s",
            "WALJET_DELIVER__RETRY_MAX": "2s",
        }
        self.sql(TABLES)

    def sql(self, statement: str, values: Sequence[object] | None = None) -> list[tuple[Any, ...]]:
        with psycopg.connect(self.variables["DATABASE_URL"], autocommit=True) as connection:
            cursor = connection.execute(statement.encode(), values)
            return cursor.fetchall() if cursor.description else []

    def count(self, rows: str) -> int:
        with self._counting(rows) as current:
            return current()

    @contextlib.contextmanager
    def _counting(self, rows: str) -> Iterator[Callable[[], int]]:
        """The counts of a wait share one connection, because a new one costs the server much more than the query."""
        with psycopg.connect(self.variables["DATABASE_URL"], autocommit=True, prepare_threshold=None) as connection:
            yield lambda: int(connection.execute(f"SELECT count(*) FROM {rows}".encode()).fetchall()[0][0])

    def serve(self, arguments: Sequence[str] = ("--", *WORKER), **variables: str) -> Instance:
        self._started += 1
        instance = Instance(self.folder / f"serve-{self._started}", arguments, self.variables | variables)
        self._cleanup.callback(instance.kill)
        return instance

    def lead(self, **variables: str) -> Instance:
        """Starts a process with its workers, and waits until it serves both consumers."""
        instance = self.serve(**variables)
        instance.wait_until("to lead", instance.leads)
        with self._counting("waljet.consumer") as consumers:
            instance.wait_until("to serve its workers", lambda: consumers() == 2)
        return instance

    def waljet(
        self,
        *arguments: str,
        beside: Instance | None = None,
        code: int | tuple[int, ...] = 0,
        variables: Mapping[str, str] | None = None,
    ) -> str:
        """Runs a command in the folder of a process and without variables, or else on another machine."""
        command: list[str | Path] = [program("WALJET_PROGRAM"), *arguments]
        given = ({} if beside else without_relay() | self.variables) | dict(variables or {})

        def run() -> tuple[int, str]:
            self._started += 1
            name = self.folder / f"command-{self._started}"
            process = Process(name, command, variables=given, folder=beside.folder if beside else None)
            return process.wait(), process.out.read_text() + process.log.read_text()

        ended, output = run_patiently(arguments, run)
        assert is_expected(ended, code), output
        return output

    def add_target(self) -> None:
        # The schema of an earlier release has no such list.
        if self.count("pg_tables WHERE schemaname = 'waljet' AND tablename = 'public_event_type'"):
            self.sql("INSERT INTO waljet.public_event_type VALUES ('*') ON CONFLICT DO NOTHING")
        self.sql("INSERT INTO waljet.target (name, url, events) VALUES ('acme', %s, '{order.*}')", [self.target.url])

    def place(self, count: int = 1, padding: int = 0) -> None:
        """Commits events of ten orders. Each has the next version of its order, and so many more bytes."""
        self.sql(
            """WITH new AS (
                INSERT INTO placed (aggregate, version)
                SELECT n %% 10, n / 10 + 1
                FROM (SELECT count(*) FROM placed) p, generate_series(count, count + %s - 1) n
                RETURNING aggregate, version)
            INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
            SELECT 'order', aggregate, 'changed', to_jsonb(new) || %s::jsonb FROM new ORDER BY version""",
            [count, json.dumps({"padding": "x" * padding} if padding else {})],
        )

    def wait_for_rows(self, rows: str, count: int) -> None:
        with self._counting(rows) as current:
            _wait_for_count(f"rows of {rows}", current, count)

    def check_effects(self, *consumers: str) -> None:
        """Waits until each event has had an effect, and checks that it has had one, in the order of its aggregate."""
        placed = sorted(self.sql("SELECT aggregate, version FROM placed"))
        for consumer in consumers or ("billing", "shipping"):
            rows = f"effect WHERE consumer = '{consumer}'"
            self.wait_for_rows(rows, len(placed))
            effects = self.sql(f"SELECT aggregate, version FROM {rows} ORDER BY aggregate, n")
            assert effects == placed, (
                f"the effects of {consumer} are not its events in their order; "
                f"missing: {Counter(placed) - Counter(effects)}, additional: {Counter(effects) - Counter(placed)}"
            )

    def check_webhooks(self) -> int:
        """The same for the target. Returns the number of repeated requests."""
        placed = sorted(self.sql("SELECT aggregate, version FROM placed"))

        def arrived() -> int:
            return len(set(self.target.versions()).intersection(placed))

        _wait_for_count("webhooks", arrived, len(set(placed)))
        received = self.target.versions()
        assert sorted(dict.fromkeys(received), key=lambda event: event[0]) == placed
        return len(received) - len(placed)


def _wait_for_count(what: str, current: Callable[[], int], count: int) -> None:
    """Fails if they stop coming, and not if a busy machine needs long for many of them."""

    def wait_beyond(seen: int) -> None:
        goal = min(count, seen + 100)
        wait_for(f"{count} {what}, after {seen}", lambda: current() >= goal)

    while (reached := current()) < count:
        wait_beyond(reached)


@contextlib.contextmanager
def installed(*, has_slot: bool, durable: bool = False) -> Iterator[Installation]:
    with temporary_folder() as folder, contextlib.ExitStack() as cleanup:
        yield Installation(folder, cleanup, has_slot=has_slot, durable=durable)
