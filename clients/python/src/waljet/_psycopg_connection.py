"""What the adapter for psycopg does with one connection: it sends its own statements, and lends it to a handler.

Each event passes through here, so this code avoids what is slow in Python, such as a generator for each block.
"""

import asyncio
import functools
import logging
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, NoReturn

import psycopg
from psycopg import AsyncConnection, Connection, generators
from psycopg.errors import FinishedPGconn
from psycopg.pq import ExecStatus
from psycopg.pq.abc import PGresult

from . import _watch
from ._errors import ConnectionLost, describe
from ._log import log

type AnyConnection = Connection[Any] | AsyncConnection[Any]

CLOSED: Any = FinishedPGconn()
ALL_IS_SENT = 0
GOOD_RESULTS = (ExecStatus.COMMAND_OK, ExecStatus.TUPLES_OK)

# In seconds, as in psycopg.
CANCEL_PATIENCE = 5.0


class Loan[C: AnyConnection]:
    """Gives a second object for the same connection, which is closed after the block.

    A task or thread that the handler has left behind may still have `tx`. With the connection itself, it would write in
    the transaction of another event.
    """

    __slots__ = ("_connection", "_tx")

    def __init__(self, connection: C) -> None:
        self._connection: C = connection
        self._tx: C = connection

    def __enter__(self) -> C:
        # Tracers such as ddtrace wrap the connection in a proxy, which cannot be copied.
        if not hasattr(self._connection, "__wrapped__"):
            # This is what `copy.copy` would do, after a search that takes five times as long.
            self._tx = object.__new__(type(self._connection))
            self._tx.__dict__ = self._connection.__dict__.copy()
        return self._tx

    def __exit__(self, *error: object) -> None:
        tx = self._tx
        if tx is not self._connection:
            # So that `connection.broken` is false if the handler has called `tx.close()`.
            self._connection._closed = tx._closed
            tx.pgconn = CLOSED
            tx.cursor = _refuse_late_statement  # type: ignore[method-assign]


def _refuse_late_statement(*arguments: object, **options: object) -> NoReturn:
    message = "tx was used after its handler had ended; wait for each task or thread that uses tx"
    # Nobody may be waiting for the task or thread that gets the error.
    log(logging.ERROR, "psycopg", message)
    raise psycopg.InterfaceError(message)


@contextmanager
def noting_statements(tx: AsyncConnection[Any]) -> Iterator[None]:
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


def raise_if_lost(connection: AnyConnection, error: Exception) -> None:
    if connection.broken:
        raise ConnectionLost(describe(error)) from error


def beginning(connection: AnyConnection) -> str:
    level = connection.isolation_level
    return f"BEGIN ISOLATION LEVEL {level.name.replace('_', ' ')}; " if level else "BEGIN; "


def send(connection: Connection[Any], sql: str) -> None:
    """Several statements in one round trip. `execute` would send a BEGIN of its own first."""
    with connection.lock:
        _check(connection, [connection.pgconn.exec_(sql.encode())])


async def send_async(connection: AsyncConnection[Any], sql: str) -> None:
    async with connection.lock:
        connection.pgconn.send_query(sql.encode())
        if connection.pgconn.flush() == ALL_IS_SENT:
            try:
                await _receive_first_bytes(connection)
            except asyncio.CancelledError:
                # The server does not notice a closed connection while the statement waits for a lock.
                with suppress(psycopg.Error):
                    await connection.cancel_safe(timeout=CANCEL_PATIENCE)
                raise
        _check(connection, await connection.wait(generators.execute(connection.pgconn)))


async def _receive_first_bytes(connection: AsyncConnection[Any]) -> None:
    """They are nearly always the whole answer. psycopg would make a task and a timer to wait for them."""
    loop, socket = asyncio.get_running_loop(), connection.pgconn.socket
    is_readable = asyncio.Event()
    loop.add_reader(socket, is_readable.set)
    try:
        await is_readable.wait()
    finally:
        loop.remove_reader(socket)
    connection.pgconn.consume_input()


def _check(connection: AnyConnection, results: Sequence[PGresult]) -> None:
    for result in results:
        if result.status not in GOOD_RESULTS:
            raise psycopg.errors.error_from_result(result, encoding=connection.info.encoding)
