"""Workers with psycopg 3. `tx` is a `psycopg.Connection`, or in an `async def` a `psycopg.AsyncConnection`."""

import copy
import os
import re
from collections.abc import AsyncIterator, Iterator
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    asynccontextmanager,
    contextmanager,
    nullcontext,
    suppress,
)
from typing import Any

import psycopg
from psycopg import AsyncConnection, Connection
from psycopg.conninfo import conninfo_to_dict
from psycopg.rows import tuple_row

from . import _keepalives, _watch
from ._adapter import ALLOW_COMMIT, ALREADY_CLAIMED, Adapter
from ._driver import IDLE, for_primary
from ._errors import sqlstate
from ._psycopg_connection import AnyConnection, Loan, beginning, noting_statements, raise_if_lost, send, send_async
from ._statement import connection_of

__all__ = ["Database"]

BACKEND_PID = "SELECT pg_backend_pid()"
GUARDED_COMMIT = f"{ALLOW_COMMIT}; COMMIT"


class Database(Adapter):
    """Opens connections as handlers need them, and keeps them.

    The arguments are those of `psycopg.connect`. To prepare each connection, as with a type or an isolation level,
    override `connect` or `connect_async`. Of several hosts, it prefers the one that accepts writes.
    """

    def __init__(self, conninfo: str = "", **options: Any) -> None:
        if not isinstance(conninfo, str):
            raise TypeError(f"Database got a {type(conninfo).__name__}; expected a URL, since it has its own pool")
        # Projects with SQLAlchemy name a driver in their URL.
        given = conninfo_to_dict(re.sub(r"^(postgres(?:ql)?)\+\w+://", r"\1://", conninfo)) | options
        defaults = _keepalives.libpq_defaults(given) | {"tcp_user_timeout": 60_000}
        self._options: dict[str, Any] = {**defaults, **given, "autocommit": False}
        self._idle: list[Connection[Any]] = []
        self._idle_async: list[AsyncConnection[Any]] = []
        self._pid = os.getpid()

    def connect(self) -> Connection[Any]:
        if preferred := for_primary(self._options):
            with suppress(psycopg.OperationalError):
                return Connection.connect(**preferred)
        return Connection.connect(**self._options)

    async def connect_async(self) -> AsyncConnection[Any]:
        if preferred := for_primary(self._options):
            with suppress(psycopg.OperationalError):
                return await AsyncConnection.connect(**preferred)
        return await AsyncConnection.connect(**self._options)

    def transaction(self) -> AbstractContextManager[Connection[Any]]:
        return self._transaction("", "COMMIT")

    def transaction_async(self) -> AbstractAsyncContextManager[AsyncConnection[Any]]:
        return self._transaction_async("", "COMMIT")

    def claim(self, sql: str) -> AbstractContextManager[Connection[Any]]:
        return self._transaction(sql, GUARDED_COMMIT)

    def claim_async(self, sql: str) -> AbstractAsyncContextManager[AsyncConnection[Any]]:
        return self._transaction_async(sql, GUARDED_COMMIT)

    def for_one_event[C: (Connection[Any], AsyncConnection[Any])](self, tx: C) -> AbstractContextManager[C]:
        return Loan(tx) if isinstance(tx, Connection) else _loan_that_notes(tx)

    def execute(self, tx: Connection[Any], sql: str) -> Any:
        return tx.cursor(row_factory=tuple_row).execute(sql.encode(), prepare=False).fetchall()[0][0]

    async def execute_async(self, tx: AsyncConnection[Any], sql: str) -> Any:
        cursor = await tx.cursor(row_factory=tuple_row).execute(sql.encode(), prepare=False)
        return (await cursor.fetchall())[0][0]

    @contextmanager
    def savepoint_in_test(self, tx: Any) -> Iterator[Any]:
        tx = connection_of(tx)
        with tx.transaction() if isinstance(tx, Connection) else super().savepoint_in_test(tx):
            yield tx

    @asynccontextmanager
    async def savepoint_in_test_async(self, tx: Any) -> AsyncIterator[Any]:
        tx = connection_of(tx)
        is_psycopg = isinstance(tx, AsyncConnection)
        async with tx.transaction() if is_psycopg else super().savepoint_in_test_async(tx):
            with noting_statements(tx) if is_psycopg else nullcontext():
                yield tx

    def on_worker_start(self) -> None:
        # The connections of the parent process stay its own. psycopg does not close them when a child drops them.
        if self._pid != os.getpid():
            self._idle, self._idle_async, self._pid = [], [], os.getpid()

    async def close(self) -> None:
        self._close_idle_connections()

    @asynccontextmanager
    async def _apart(self) -> AsyncIterator[Adapter]:
        apart = copy.copy(self)
        apart._idle, apart._idle_async = [], []
        try:
            yield apart
        finally:
            apart._close_idle_connections()

    @contextmanager
    def _transaction(self, first: str, last: str) -> Iterator[Connection[Any]]:
        try:
            connection = self._idle.pop()
        except IndexError:
            connection = self._open()
        try:
            with _watch.current().holding(lambda: connection):
                try:
                    self._begin(connection, first)
                    with Loan(connection) as tx:
                        yield tx
                    send(connection, last)
                except Exception as error:
                    with suppress(psycopg.Error):
                        connection.rollback()
                    raise_if_lost(connection, error)
                    raise
        finally:
            self._put_back(connection, self._idle)

    @asynccontextmanager
    async def _transaction_async(self, first: str, last: str) -> AsyncIterator[AsyncConnection[Any]]:
        connection = self._idle_async.pop() if self._idle_async else await self._open_async()
        try:
            with _watch.current().holding(lambda: connection):
                try:
                    await self._begin_async(connection, first)
                    with Loan(connection) as tx, noting_statements(tx):
                        yield tx
                    await send_async(connection, last)
                except Exception as error:
                    with suppress(psycopg.Error):
                        await connection.rollback()
                    raise_if_lost(connection, error)
                    raise
        finally:
            self._put_back(connection, self._idle_async)

    def _begin(self, connection: Connection[Any], first: str) -> None:
        try:
            send(connection, beginning(connection) + first)
        except BaseException as error:
            self._discard_after(error, connection)
            raise

    async def _begin_async(self, connection: AsyncConnection[Any], first: str) -> None:
        try:
            await send_async(connection, beginning(connection) + first)
        except BaseException as error:
            self._discard_after(error, connection)
            raise

    @contextmanager
    def _preparing(self, connection: AnyConnection) -> Iterator[None]:
        """Surrounds the first statements of a new connection."""
        with _watch.current().holding(lambda: connection):
            try:
                yield
            except BaseException as error:
                self._discard_after(error, connection)
                raise

    def _discard_after(self, error: BaseException, connection: AnyConnection) -> None:
        """For an error at the beginning of a transaction."""
        if sqlstate(error) != ALREADY_CLAIMED:
            connection.pgconn.finish()
            # They were opened to the same server, and have been idle for even longer.
            self._close_idle_connections()

    def _put_back[C: AnyConnection](self, connection: C, idle: list[C]) -> None:
        if connection.pgconn.transaction_status == IDLE:
            idle.append(connection)
        else:
            connection.pgconn.finish()

    def _close_idle_connections(self) -> None:
        for idle in (self._idle, self._idle_async):
            # Other threads take connections at the same time.
            with suppress(IndexError):
                while connection := idle.pop():
                    connection.pgconn.finish()

    def _open(self) -> Connection[Any]:
        connection = self.connect()
        with self._preparing(connection):
            avoid_prepared_statements_behind_pooler(connection, self.execute(connection, BACKEND_PID))
            connection.commit()
            _keepalives.ask_server(connection, connection)
        # This only affects transactions that psycopg begins: it does so if a handler goes on after its own rollback.
        connection.set_read_only(True)
        return connection

    async def _open_async(self) -> AsyncConnection[Any]:
        connection = await self.connect_async()
        with self._preparing(connection):
            avoid_prepared_statements_behind_pooler(connection, await self.execute_async(connection, BACKEND_PID))
            await connection.commit()
            # The server may refuse. If the connection is lost, the commit says so.
            with suppress(psycopg.Error):
                await self.execute_async(connection, _keepalives.OF_SERVER.format(connection.info.backend_pid))
            await connection.commit()
        await connection.set_read_only(True)
        return connection


@contextmanager
def _loan_that_notes(shared: AsyncConnection[Any]) -> Iterator[AsyncConnection[Any]]:
    with Loan(shared) as tx:
        if tx is not shared:
            # The copy has the method that `noting_statements` has bound to the shared object.
            del tx.execute
        with _watch.current().noting(tx, "execute"):
            yield tx


def avoid_prepared_statements_behind_pooler(connection: Connection[Any] | AsyncConnection[Any], backend: int) -> None:
    """A pooler tells its clients a process id of its own. The next transaction may get another backend."""
    if backend != connection.info.backend_pid:
        connection.prepare_threshold = None
