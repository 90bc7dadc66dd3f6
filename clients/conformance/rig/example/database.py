"""The PostgreSQL server of one service, perhaps with a standby."""

import contextlib
import enum
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import psycopg

from ..process import wait_for
from ..proxy import Proxy
from ..servers import Postgres, program


class Standby(enum.Enum):
    NONE = enum.auto()
    SYNCHRONOUS = enum.auto()
    """It has every commit, and a copy of the relay's slot, as docs/reference/failover.md says."""
    ASYNCHRONOUS = enum.auto()
    """It has no copy of the slot, and can lack the last commits."""


COPYING_SLOTS = (
    "cluster_name=standby",
    "primary_slot_name=standby",
    "sync_replication_slots=on",
    "hot_standby_feedback=on",
)
SLOT_IS_COPIED = "SELECT FROM pg_replication_slots WHERE synced AND NOT temporary AND invalidation_reason IS NULL"


class Database:
    def __init__(
        self, folder: Path, name: str, settings: Sequence[str], standby: Standby, cleanup: contextlib.ExitStack
    ) -> None:
        self._name, self._kind, self._cleanup = name, standby, cleanup
        folder.mkdir()
        self.primary = Postgres(folder, program("WALJET_PG_BIN"), *settings)
        cleanup.callback(self.primary.crash)
        _execute(self.primary.url(), f"CREATE DATABASE {name}")
        self.address = f"127.0.0.1:{self.primary.port}"
        """For the service. With a standby, it follows the primary, as a name in DNS does."""
        self.hosts = self.address
        """For waljet, which finds the primary by itself."""
        if standby is not Standby.NONE:
            self._add_standby(folder, settings)

    def sql(self, statement: str) -> list[tuple[Any, ...]]:
        """As a superuser of the primary."""
        return _execute(self.primary.url(database=self._name), statement)

    def wait_for_standby(self) -> None:
        """Returns when the standby is prepared for a failover."""
        if self._kind is Standby.SYNCHRONOUS:
            wait_for("the copy of the slot", self._has_copied_slot)
        [(end,)] = self.sql("SELECT pg_current_wal_lsn()")
        wait_for("the standby", lambda: self._on_standby(f"SELECT WHERE pg_last_wal_replay_lsn() >= '{end}'"))

    def cut_standby_off(self) -> None:
        self._on_standby("ALTER SYSTEM SET primary_conninfo = ''")
        self._on_standby("SELECT pg_reload_conf()")
        wait_for("the standby to disconnect", lambda: not self._on_standby("SELECT FROM pg_stat_wal_receiver"))

    def promote_standby(self) -> None:
        assert self._on_standby("SELECT pg_promote()") == [(True,)]
        self.primary, self._proxy.target = self._standby, self._standby.port

    def _add_standby(self, folder: Path, settings: Sequence[str]) -> None:
        is_synchronous = self._kind is Standby.SYNCHRONOUS
        if is_synchronous:
            self.sql("SELECT pg_create_physical_replication_slot('standby', true)")
            settings = [*settings, *COPYING_SLOTS]
        self._standby = Postgres(folder, self.primary.binaries, *settings, primary=self.primary.url())
        self._cleanup.callback(self._standby.crash)
        # After the base backup, since the standby would inherit them, and then wait for a standby of its own.
        if is_synchronous:
            self.sql("ALTER SYSTEM SET synchronous_standby_names = 'standby'")
            self.sql("ALTER SYSTEM SET synchronized_standby_slots = 'standby'")
            self.sql("SELECT pg_reload_conf()")
        self._proxy = self._cleanup.enter_context(contextlib.closing(Proxy(self.primary.port)))
        self.address = f"127.0.0.1:{self._proxy.port}"
        self.hosts += f",127.0.0.1:{self._standby.port}"

    def _has_copied_slot(self) -> bool:
        # The slot can move on only after such a record, and PostgreSQL itself writes one in 15 s.
        self.sql("SELECT pg_log_standby_snapshot()")
        return bool(self._on_standby(SLOT_IS_COPIED))

    def _on_standby(self, statement: str) -> list[tuple[Any, ...]]:
        return _execute(self._standby.url(), statement)


def _execute(url: str, statement: str) -> list[tuple[Any, ...]]:
    with psycopg.connect(url, autocommit=True) as connection:
        cursor = connection.execute(statement.encode())
        return cursor.fetchall() if cursor.description is not None else []
