"""Runs a statement through whatever the caller's library calls a transaction, without importing the other libraries."""

import sys
from collections.abc import Awaitable, Mapping, Sequence
from typing import Any, Protocol, TypeAlias

Rows: TypeAlias = Sequence[Sequence[Any]]


class _AsyncConnection(Protocol):
    async def commit(self) -> None: ...


class _AsyncCursor(Protocol):
    async def fetchall(self) -> Any: ...


AsyncTransaction: TypeAlias = _AsyncConnection | _AsyncCursor


def execute(tx: Any, sql: str, values: Mapping[str, object]) -> Rows | Awaitable[Rows]:
    """Returns the rows, or an awaitable of them if `tx` is asynchronous. Parameters are written `%(name)s`."""
    if _is(tx, "psycopg", "Cursor", "AsyncCursor", "Transaction", "AsyncTransaction"):
        tx = tx.connection
    # A cursor of our own, because the connection's may have other placeholders, or make other rows.
    if _is(tx, "psycopg", "AsyncConnection"):
        return _psycopg_async(tx, sql, values)
    if _is(tx, "psycopg", "Connection"):
        psycopg = sys.modules["psycopg"]
        return _fetch(psycopg.Cursor(tx, row_factory=psycopg.rows.tuple_row), sql, values)
    if _is(tx, "sqlalchemy.ext.asyncio", "AsyncSession", "AsyncConnection", "async_scoped_session"):
        return _sqlalchemy_async(tx, sql, values)
    if _is(tx, "sqlalchemy.orm", "Session", "scoped_session") or _is(tx, "sqlalchemy", "Connection"):
        return _sqlalchemy_rows(tx.execute(_sqlalchemy_text(sql, values), values))
    if _is(tx, "django.db.backends.utils", "CursorWrapper"):
        tx = tx.db
    # Django's connection, and psycopg2's.
    if hasattr(tx, "cursor") and hasattr(tx, "commit"):
        return _fetch(tx.cursor(), sql, values)
    raise TypeError(
        f"tx is a {type(tx).__name__}; expected a connection of psycopg, a session or connection of SQLAlchemy, "
        "or django.db.connection"
    )


def _is(tx: object, module: str, *classes: str) -> bool:
    library = sys.modules.get(module)
    return library is not None and isinstance(tx, tuple(getattr(library, name) for name in classes))


def _fetch(cursor: Any, sql: str, values: Mapping[str, object]) -> Rows:
    with cursor:
        cursor.execute(sql, values)
        return cursor.fetchall() if cursor.description else []


async def _psycopg_async(connection: Any, sql: str, values: Mapping[str, object]) -> Rows:
    psycopg = sys.modules["psycopg"]
    async with psycopg.AsyncCursor(connection, row_factory=psycopg.rows.tuple_row) as cursor:
        await cursor.execute(sql, values)
        return await cursor.fetchall() if cursor.description else []


async def _sqlalchemy_async(tx: Any, sql: str, values: Mapping[str, object]) -> Rows:
    return _sqlalchemy_rows(await tx.execute(_sqlalchemy_text(sql, values), values))


def _sqlalchemy_text(sql: str, values: Mapping[str, object]) -> object:
    return sys.modules["sqlalchemy"].text(sql % {name: f":{name}" for name in values})


def _sqlalchemy_rows(result: Any) -> Rows:
    return result.all() if result.returns_rows else []
