"""Small PostgreSQL clusters, and what an administrator does with their files."""

import contextlib
import os
import shutil
import signal
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psycopg

from ..process import Process, free_port, server_user, wait_for

TOOLS = ("pg_basebackup", "pg_dump", "pg_restore", "pg_upgrade")
SETTINGS = """
listen_addresses = '127.0.0.1'
unix_socket_directories = ''
fsync = off
jit = off
shared_buffers = 16MB
min_wal_size = 2MB
"""


class Cluster:
    """A folder for the files of a cluster. It is empty at first, and its server can start on any port."""

    def __init__(self, folder: Path, binaries: Path, cleanup: contextlib.ExitStack) -> None:
        self.binaries, self._cleanup = binaries, cleanup
        self._home = Path(tempfile.mkdtemp(prefix="postgres-", dir=folder))
        self.data = self._home / "data"
        self._server: Process | None = None
        if user := server_user():
            os.chown(self._home, user.pw_uid, user.pw_gid)
        cleanup.callback(self.crash)

    @property
    def pid(self) -> int:
        assert self._server
        return self._server.pid

    def create(self, wal_level: str) -> None:
        options = "--username=postgres --auth=trust --encoding=UTF8 --no-locale --no-sync --wal-segsize=1"
        # pg_upgrade needs the same choice of checksums on both sides, and the default depends on the version.
        self.run("initdb", *options.split(), "--data-checksums", self.data)
        with (self.data / "postgresql.conf").open("a") as file:
            file.write(f"{SETTINGS}wal_level = {wal_level}\n")

    def start(self, port: int, *settings: str) -> None:
        self.port = port
        options = [f"--{setting}" for setting in (f"port={port}", *settings)]
        command: list[str | Path] = [self.binaries / "postgres", "-D", self.data, *options]
        self._server = Process(self._home, command, user=server_user())
        self.wait_until("to accept connections", "true")

    def start_as_standby(self, port: int, primary: Cluster) -> None:
        (self.data / "standby.signal").touch()
        self.start(port, f"primary_conninfo={primary.url()}", "cluster_name=standby")
        primary.wait_until("to stream", "state = 'streaming' FROM pg_stat_replication WHERE usename = 'postgres'")

    def start_at_restore_point(self, port: int, name: str, original: Cluster) -> None:
        (self.data / "recovery.signal").touch()
        archive = f"restore_command=cp '{original.data}/pg_wal/%f' %p"
        self.start(port, archive, f"recovery_target_name={name}", "recovery_target_action=promote")
        self.wait_until("to end its recovery", "NOT pg_is_in_recovery()")

    def stop(self) -> None:
        self._end(signal.SIGINT)

    def crash(self) -> None:
        self._end(signal.SIGQUIT)

    def remove(self) -> None:
        """Only its logs stay."""
        self.crash()
        shutil.rmtree(self.data)

    def base_backup(self) -> Cluster:
        """From now on, this cluster keeps the WAL that the backup needs to follow it."""
        backup = Cluster(self._home.parent, self.binaries, self._cleanup)
        self.sql("SELECT pg_create_physical_replication_slot('backup', true)")
        options = "--checkpoint=fast --wal-method=fetch --no-sync --no-manifest --no-verify-checksums"
        self.run("pg_basebackup", *options.split(), f"--dbname={self.url()}", f"--pgdata={backup.data}")
        return backup

    def snapshot(self) -> Cluster:
        """Copies the disk in one moment. Unlike a restored backup, the copy has the slots and stays on the timeline."""
        copy = Cluster(self._home.parent, self.binaries, self._cleanup)
        with self._frozen():
            self._run("cp", "-a", self.data, copy.data)
        (copy.data / "postmaster.pid").unlink()
        return copy

    def upgrade_from(self, old: Cluster) -> None:
        sides = [f"--old-bindir={old.binaries}", f"--old-datadir={old.data}", f"--new-datadir={self.data}"]
        ports = [f"--old-port={free_port()}", f"--new-port={free_port()}"]
        self.run("pg_upgrade", "--username=postgres", "--link", "--no-sync", *sides, *ports)

    def dump(self, database: str) -> Path:
        file = self._home / "dump"
        self.run("pg_dump", "--format=custom", "--no-sync", f"--file={file}", self.url(database=database))
        return file

    def url(self, role: str = "postgres", database: str = "postgres") -> str:
        return f"postgresql://{role}@127.0.0.1:{self.port}/{database}"

    def sql(self, *statements: str) -> list[tuple[Any, ...]]:
        """Runs them as a superuser, and returns the rows of the last one."""
        with psycopg.connect(self.url(), autocommit=True) as connection, connection.cursor() as cursor:
            for statement in statements:
                cursor.execute(statement.encode())
            return cursor.fetchall() if cursor.description else []

    def wait_until(self, what: str, condition: str) -> None:
        def holds() -> bool:
            with contextlib.suppress(psycopg.OperationalError):
                return (True,) in self.sql(f"SELECT {condition}")
            return False

        assert self._server
        self._server.wait_until(what, holds)

    def run(self, tool: str, *arguments: str | Path) -> None:
        self._run(self.binaries / tool, *arguments)

    def _run(self, *command: str | Path) -> None:
        process = Process(self._home / Path(command[0]).name, command, user=server_user())
        assert process.wait() == 0, process.out.read_text() + process.log.read_text()

    def _end(self, how: signal.Signals) -> None:
        if self._server:
            self._server.signal(how)
            self._server.wait()

    @contextlib.contextmanager
    def _frozen(self) -> Iterator[None]:
        assert self._server
        postmaster = self._server.pid
        with contextlib.ExitStack() as thaw:
            # A stopped postmaster neither starts nor collects children, so their ids stay valid.
            self._server.signal(signal.SIGSTOP)
            thaw.callback(self._server.signal, signal.SIGCONT)
            for child in children_of(postmaster):
                os.kill(child, signal.SIGSTOP)
                thaw.callback(os.kill, child, signal.SIGCONT)
            wait_for("PostgreSQL to freeze", lambda: set(children_of(postmaster).values()) <= {"T", "Z"})
            yield


def children_of(*parents: int) -> dict[int, str]:
    """Returns their ids and states."""
    children = {}
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            state, its_parent, *_ = (process / "stat").read_text().rpartition(")")[2].split()
            if int(its_parent) in parents:
                children[int(process.name)] = state
    return children
