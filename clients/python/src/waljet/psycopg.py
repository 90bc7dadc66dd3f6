"""Workers with psycopg 3. `tx` is a `psycopg.Connection`, or in an `async def` a `psycopg.AsyncConnection`."""

from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    asynccontextmanager,
    contextmanager,
    suppress,
)
from typing import Any

import psycopg
from psycopg import AsyncConnection, Connection, generators
from psycopg.conninfo import conninfo_to_dict
from psycopg.pq import ExecStatus, TransactionStatus
from psycopg.pq.abc import PGresult
from psycopg.rows import tuple_row

from ._adapter import ALLOW_COMMIT, Adapter
from ._errors import ConnectionLost, describe

__all__ = ["Database"]

# Without them, a server that has vanished holds a thread for hours.
DEFAULTS = {"connect_timeout": 10, "keepalives_idle": 30, "tcp_user_timeout": 60_000}

BACKEND_PID = "SELECT pg_backend_pid()"
GUARDED_COMMIT = f"{ALLOW_COMMIT}; COMMIT"


class Database(Adapter):
    """Opens connections as handlers need them, and keeps them.

    The arguments are those of `psycopg.connect`. To prepare each connection, as with a type or an isolation level,
    override `connect` or `connect_async`.
    """

    def __init__(self, conninfo: str = "", **options: Any) -> None:
        if not isinstance(conninfo, str):
            raise TypeError(f"Database got a {type(conninfo).__name__}; expected a URL, since it has its own pool")
        self._options: dict[str, Any] = {**DEFAULTS, **conninfo_to_dict(conninfo), **options, "autocommit": False}
        self._idle: list[Connection[Any]] = []
        self._idle_async: list[AsyncConnection[Any]] = []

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

    async def close(self) -> None:
        while self._idle:
            self._idle.pop().close()
        while self._idle_async:
            await self._idle_async.pop().close()

    @contextmanager
    def _transaction(self, first: str, last: str) -> Iterator[Connection[Any]]:
        try:
            connection = self._idle.pop()
        except IndexError:
            connection = self._open()
        try:
            _send(connection, _begin(connection) + first)
            yield connection
            _send(connection, last)
        except Exception as error:
            with suppress(psycopg.Error):
                connection.rollback()
            if connection.broken:
                raise ConnectionLost(describe(error)) from error
            raise
        finally:
            if _is_reusable(connection):
                self._idle.append(connection)
            else:
                connection.close()

    @asynccontextmanager
    async def _transaction_async(self, first: str, last: str) -> AsyncIterator[AsyncConnection[Any]]:
        connection = self._idle_async.pop() if self._idle_async else await self._open_async()
        try:
            await _send_async(connection, _begin(connection) + first)
            yield connection
            await _send_async(connection, last)
        except Exception as error:
            with suppress(psycopg.Error):
                await connection.rollback()
            if connection.broken:
                raise ConnectionLost(describe(error)) from error
            raise
        finally:
            if _is_reusable(connection):
                self._idle_async.append(connection)
            else:
                await connection.close()

    def _open(self) -> Connection[Any]:
        connection = self.connect()
        avoid_prepared_statements_behind_pooler(connection, self.execute(connection, BACKEND_PID))
        connection.commit()
        # This only affects transactions that psycopg begins: it does so if a handler goes on after its own rollback.
        connection.set_read_only(True)
        return connection

    async def _open_async(self) -> AsyncConnection[Any]:
        connection = await self.connect_async()
        avoid_prepared_statements_behind_pooler(connection, await self.execute_async(connection, BACKEND_PID))
        await connection.commit()
        await connection.set_read_only(True)
        return connection


def avoid_prepared_statements_behind_pooler(connection: Connection[Any] | AsyncConnection[Any], backend: int) -> None:
    """A pooler tells its clients a process id of its own. The next transaction may get another backend."""
    if backend != connection.info.backend_pid:
        connection.prepare_threshold = None


def _begin(connection: Connection[Any] | AsyncConnection[Any]) -> str:
    level = connection.isolation_level
    return f"BEGIN ISOLATION LEVEL {level.name.replace('_', ' ')}; " if level else "BEGIN; "


def _is_reusable(connection: Connection[Any] | AsyncConnection[Any]) -> bool:
    return connection.pgconn.transaction_status == TransactionStatus.IDLE


def _send(connection: Connection[Any], sql: str) -> None:
    """Several statements in one round trip. `execute` would send a BEGIN of its own first."""
    with connection.lock:
        _check(connection, [connection.pgconn.exec_(sql.encode())])


async def _send_async(connection: AsyncConnection[Any], sql: str) -> None:
    async with connection.lock:
        connection.pgconn.send_query(sql.encode())
        _check(connection, await connection.wait(generators.execute(connection.pgconn)))


def _check(connection: Connection[Any] | AsyncConnection[Any], results: Sequence[PGresult]) -> None:
    for result in results:
        if result.status not in (ExecStatus.COMMAND_OK, ExecStatus.TUPLES_OK):
            raise psycopg.errors.error_from_result(result, encoding=connection.info.encoding)
