"""Workers with psycopg 3. `tx` is a `psycopg.Connection`, or in an `async def` a `psycopg.AsyncConnection`."""

import copy
import functools
import logging
import os
import re
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    asynccontextmanager,
    contextmanager,
    nullcontext,
    suppress,
)
from typing import Any, NoReturn, TypeVar

import psycopg
from psycopg import AsyncConnection, Connection, generators
from psycopg.conninfo import conninfo_to_dict
from psycopg.errors import FinishedPGconn
from psycopg.pq import ExecStatus, TransactionStatus
from psycopg.pq.abc import PGresult
from psycopg.rows import tuple_row

from . import _watch
from ._adapter import ALLOW_COMMIT, ALREADY_CLAIMED, Adapter
from ._driver import LIBPQ_DEFAULTS
from ._errors import ConnectionLost, describe, sqlstate
from ._log import log
from ._statement import connection_of

__all__ = ["Database"]

AnyConnection = TypeVar("AnyConnection", Connection[Any], AsyncConnection[Any])

BACKEND_PID = "SELECT pg_backend_pid()"
GUARDED_COMMIT = f"{ALLOW_COMMIT}; COMMIT"
CLOSED: Any = FinishedPGconn()


class Database(Adapter):
    """Opens connections as handlers need them, and keeps them.

    The arguments are those of `psycopg.connect`. To prepare each connection, as with a type or an isolation level,
    override `connect` or `connect_async`.
    """

    def __init__(self, conninfo: str = "", **options: Any) -> None:
        if not isinstance(conninfo, str):
            raise TypeError(f"Database got a {type(conninfo).__name__}; expected a URL, since it has its own pool")
        # Projects with SQLAlchemy name a driver in their URL.
        given = conninfo_to_dict(re.sub(r"^(postgres(?:ql)?)\+\w+://", r"\1://", conninfo))
        self._options: dict[str, Any] = {**LIBPQ_DEFAULTS, **given, **options, "autocommit": False}
        self._idle: list[Connection[Any]] = []
        self._idle_async: list[AsyncConnection[Any]] = []
        self._pid = os.getpid()

    def connect(self) -> Connection[Any]:
        return Connection.connect(**self._options)

    async def connect_async(self) -> AsyncConnection[Any]:
        return await AsyncConnection.connect(**self._options)

    def transaction(self) -> AbstractContextManager[Connection[Any]]:
        return self._transaction("", "COMMIT")

    def transaction_async(self) -> AbstractAsyncContextManager[AsyncConnection[Any]]:
        return self._transaction_async("", "COMMIT")

    def claim(self, sql: str) -> AbstractContextManager[Connection[Any]]:
        return self._transaction(sql, GUARDED_COMMIT)

    def claim_async(self, sql: str) -> AbstractAsyncContextManager[AsyncConnection[Any]]:
        return self._transaction_async(sql, GUARDED_COMMIT)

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
            with _noting_statements(tx) if is_psycopg else nullcontext():
                yield tx

    def on_worker_start(self) -> None:
        # The connections of the parent process stay its own. psycopg does not close them when a child drops them.
        if self._pid != os.getpid():
            self._idle, self._idle_async, self._pid = [], [], os.getpid()

    async def close(self) -> None:
        self._close_idle_connections()

    @contextmanager
    def _transaction(self, first: str, last: str) -> Iterator[Connection[Any]]:
        try:
            connection = self._idle.pop()
        except IndexError:
            connection = self._open()
        try:
            with _watch.current().holding(lambda: connection), _noticing_loss(connection):
                try:
                    with self._discarding_after_error(connection):
                        _send(connection, _begin(connection) + first)
                    with _lend(connection) as tx:
                        yield tx
                    _send(connection, last)
                except Exception:
                    with suppress(psycopg.Error):
                        connection.rollback()
                    raise
        finally:
            self._put_back(connection, self._idle)

    @asynccontextmanager
    async def _transaction_async(self, first: str, last: str) -> AsyncIterator[AsyncConnection[Any]]:
        connection = self._idle_async.pop() if self._idle_async else await self._open_async()
        try:
            with _watch.current().holding(lambda: connection), _noticing_loss(connection):
                try:
                    with self._discarding_after_error(connection):
                        await _send_async(connection, _begin(connection) + first)
                    with _lend(connection) as tx, _noting_statements(tx):
                        yield tx
                    await _send_async(connection, last)
                except Exception:
                    with suppress(psycopg.Error):
                        await connection.rollback()
                    raise
        finally:
            self._put_back(connection, self._idle_async)

    @contextmanager
    def _discarding_after_error(self, connection: AnyConnection) -> Iterator[None]:
        """Surrounds the beginning of a transaction."""
        try:
            yield
        except BaseException as error:
            if sqlstate(error) != ALREADY_CLAIMED:
                connection.pgconn.finish()
                # They were opened to the same server, and have been idle for even longer.
                self._close_idle_connections()
            raise

    def _put_back(self, connection: AnyConnection, idle: list[AnyConnection]) -> None:
        if connection.pgconn.transaction_status == TransactionStatus.IDLE:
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
        with _watch.current().holding(lambda: connection), self._discarding_after_error(connection):
            avoid_prepared_statements_behind_pooler(connection, self.execute(connection, BACKEND_PID))
            connection.commit()
        # This only affects transactions that psycopg begins: it does so if a handler goes on after its own rollback.
        connection.set_read_only(True)
        return connection

    async def _open_async(self) -> AsyncConnection[Any]:
        connection = await self.connect_async()
        with _watch.current().holding(lambda: connection), self._discarding_after_error(connection):
            avoid_prepared_statements_behind_pooler(connection, await self.execute_async(connection, BACKEND_PID))
            await connection.commit()
        await connection.set_read_only(True)
        return connection


def avoid_prepared_statements_behind_pooler(connection: Connection[Any] | AsyncConnection[Any], backend: int) -> None:
    """A pooler tells its clients a process id of its own. The next transaction may get another backend."""
    if backend != connection.info.backend_pid:
        connection.prepare_threshold = None


@contextmanager
def _lend(connection: AnyConnection) -> Iterator[AnyConnection]:
    """Gives a second object for the same connection, which is closed after the block.

    A task or thread that the handler has left behind may still have `tx`. With the connection itself, it would write in
    the transaction of another event.
    """
    # Tracers such as ddtrace wrap the connection in a proxy, which cannot be copied.
    if hasattr(connection, "__wrapped__"):
        yield connection
        return
    tx = copy.copy(connection)
    try:
        yield tx
    finally:
        # So that `connection.broken` is false if the handler has called `tx.close()`.
        connection._closed = tx._closed
        tx.pgconn = CLOSED
        tx.cursor = _refuse_late_statement  # type: ignore[method-assign]


def _refuse_late_statement(*arguments: object, **options: object) -> NoReturn:
    message = "tx was used after its handler had ended; wait for each task or thread that uses tx"
    # Nobody may be waiting for the task or thread that gets the error.
    log(logging.ERROR, "psycopg", message)
    raise psycopg.InterfaceError(message)


@contextmanager
def _noting_statements(tx: AsyncConnection[Any]) -> Iterator[None]:
    """So that a statement without `await` fails the attempt."""
    factory: Any = tx.cursor_factory
    tx.cursor_factory = _noting_cursor(factory)
    try:
        with _watch.current().noting(tx, "execute"):
            yield
    finally:
        tx.cursor_factory = factory


@functools.cache
def _noting_cursor(base: Any) -> Any:
    # A tracer may have put a function in the place of the class.
    if not isinstance(base, type):
        return base

    class NotingCursor(base):  # type: ignore[misc]
        def execute(self, *arguments: Any, **options: Any) -> Any:
            return _watch.current().note(self.connection, super().execute(*arguments, **options))

        def executemany(self, *arguments: Any, **options: Any) -> Any:
            return _watch.current().note(self.connection, super().executemany(*arguments, **options))

    return NotingCursor


@contextmanager
def _noticing_loss(connection: AnyConnection) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        if connection.broken:
            raise ConnectionLost(describe(error)) from error
        raise


def _begin(connection: AnyConnection) -> str:
    level = connection.isolation_level
    return f"BEGIN ISOLATION LEVEL {level.name.replace('_', ' ')}; " if level else "BEGIN; "


def _send(connection: Connection[Any], sql: str) -> None:
    """Several statements in one round trip. `execute` would send a BEGIN of its own first."""
    with connection.lock:
        _check(connection, [connection.pgconn.exec_(sql.encode())])


async def _send_async(connection: AsyncConnection[Any], sql: str) -> None:
    async with connection.lock:
        connection.pgconn.send_query(sql.encode())
        _check(connection, await connection.wait(generators.execute(connection.pgconn)))


def _check(connection: AnyConnection, results: Sequence[PGresult]) -> None:
    for result in results:
        if result.status not in (ExecStatus.COMMAND_OK, ExecStatus.TUPLES_OK):
            raise psycopg.errors.error_from_result(result, encoding=connection.info.encoding)
