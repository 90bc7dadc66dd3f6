"""A service's surroundings: its database, NATS, the relay, and two dispatchers."""

import contextlib
import functools
import subprocess
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psycopg

from .process import PATIENCE, Process, environment, free_port, is_expected, run_patiently, without_relay
from .servers import Nats, Pooler, Postgres, answers, program, temporary_folder

ROLE = "worker"

TABLES = f"""
CREATE TABLE effect (n bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, consumer text NOT NULL, event_id text NOT NULL,
    worker text NOT NULL, attempt integer NOT NULL, batch integer NOT NULL, seen text);
CREATE ROLE {ROLE} LOGIN;
GRANT INSERT ON effect TO {ROLE};
"""


@dataclass(frozen=True)
class Setup:
    oldest: bool = False
    pooler: bool = False
    brokers: int = 1
    durable: bool = False
    settings: tuple[str, ...] = ()


class Service:
    def __init__(
        self,
        folder: Path,
        setup: Setup,
        cleanup: contextlib.ExitStack,
        postgres: Postgres | None = None,
        **variables: str,
    ) -> None:
        self.folder, self._setup, self._cleanup = folder, setup, cleanup
        age = "OLD_" if setup.oldest else ""
        binaries = program(f"WALJET_{age}PG_BIN")
        self.postgres = postgres or Postgres(
            folder, binaries, *setup.settings, durable=setup.durable, from_template=True
        )
        cleanup.callback(self.postgres.crash)
        self.nats = Nats(folder, program(f"WALJET_{age}NATS_SERVER"), setup.brokers)
        cleanup.callback(self.nats.kill)
        self._pooler: Pooler | None = None
        self.connection = psycopg.connect(self.postgres.url(), autocommit=True)
        cleanup.callback(lambda: self.connection.close())

        self._variables = {
            "WALJET_POSTGRES__URL": self.postgres.url(),
            "WALJET_NATS__URL": self.nats.url,
            "WALJET_NATS__REPLICAS": str(setup.brokers),
            "WALJET_HEADERS__SCHEMA_VERSION": "true",
        } | variables
        self.sql(TABLES)
        self.waljet("init")
        self.waljet("init", "--consumer", "--grant-to", ROLE)
        self.relay, port = self.start("relay", "run")
        self.relay.wait_until("to be ready", lambda: answers(f"http://127.0.0.1:{port}/readyz"))
        self.relay_address = f"127.0.0.1:{port}"
        self.dispatchers = [self.start(f"dispatcher-{n}", "dispatch")[0] for n in (0, 1)]

    def url_for_workers(self, *, pooler: bool = False) -> str:
        if not (pooler or self._setup.pooler):
            return self.postgres.url(ROLE)
        if not self._pooler:
            self._pooler = Pooler(self.folder, self.postgres, ROLE)
            self._cleanup.callback(self._pooler.process.kill)
        return self._pooler.url

    def sql(self, statement: str, values: Sequence[object] | None = None) -> list[tuple[Any, ...]]:
        cursor = self.connection.execute(statement.encode(), values)
        return cursor.fetchall() if cursor.description else []

    def waljet(self, *arguments: str, code: int | tuple[int, ...] = 0, **variables: str) -> str:
        """Runs a command that has to end with `code`, and returns its output."""
        return self.run_waljet(*arguments, code=code, **variables).stdout

    def run_waljet(
        self, *arguments: str, code: int | tuple[int, ...] = 0, **variables: str
    ) -> subprocess.CompletedProcess[str]:
        """Like `waljet`, but the result also has the standard error output."""
        run = functools.partial(
            subprocess.run,
            [program("WALJET_PROGRAM"), *arguments],
            env=environment() | without_relay() | self._variables | variables,
            cwd=self.folder,
            capture_output=True,
            text=True,
            timeout=PATIENCE,
        )
        result = run_patiently(arguments, run)
        assert is_expected(result.returncode, code), f"waljet {' '.join(arguments)}:\n{result.stdout}{result.stderr}"
        return result

    def crash_database(self) -> None:
        self.connection.close()
        self.postgres.crash()
        self.postgres.start()
        self.connection = psycopg.connect(self.postgres.url(), autocommit=True)

    def start(self, name: str, verb: str, **variables: str) -> tuple[Process, int]:
        """Starts a relay or a dispatcher, and returns it with the port of its page."""
        port, listen = free_port(), "WALJET_ADMIN__LISTEN" if verb == "run" else "WALJET_DISPATCH__LISTEN"
        variables = self._variables | variables | {listen: f"127.0.0.1:{port}"}
        process = Process(self.folder / name, [program("WALJET_PROGRAM"), verb], variables=variables)
        self._cleanup.callback(process.kill)
        return process, port


@contextlib.contextmanager
def running(setup: Setup) -> Iterator[Service]:
    with temporary_folder() as folder, contextlib.ExitStack() as cleanup:
        yield Service(folder, setup, cleanup)
