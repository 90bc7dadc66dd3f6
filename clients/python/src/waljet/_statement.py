"""Runs a statement through whatever the caller's library calls a transaction, without importing the other libraries."""

import sys
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from typing import Any, Protocol, cast

from . import _driver

type Rows = Sequence[Sequence[Any]]
type Values = Mapping[str, object]
type Callback = Callable[[], None] | None

ON_SQLITE = (
    "tx belongs to SQLite; expected PostgreSQL. In a test with SQLite, mock the function of waljet that you call"
)


class _AsyncConnection(Protocol):
    async def commit(self) -> None: ...


class _AsyncCursor(Protocol):
    async def fetchall(self) -> Any: ...


class _Asyncpg(Protocol):
    async def fetchval(self, query: str, /) -> Any: ...


type AsyncTransaction = _AsyncConnection | _AsyncCursor | _Asyncpg


def execute(
    tx: Any, sql: str, values: Values | None = None, if_alone: Callback = None
) -> Rows | Coroutine[Any, Any, Rows]:
    """Returns the rows, or a coroutine for them if `tx` is asynchronous. Parameters are written `%(name)s`.

    `if_alone` is called first if no transaction is open, so that the statement will be committed by itself.
    """
    values = values or {}
    tx = connection_of(tx)
    if is_instance(tx, "psycopg", "AsyncConnection"):
        return _psycopg_async(tx, sql, values, if_alone)
    if is_instance(tx, "psycopg", "Connection"):
        _check(tx, if_alone)
        # A cursor of our own, because the connection's may have other placeholders, or make other rows.
        psycopg = sys.modules["psycopg"]
        return _fetch(psycopg.Cursor(tx, row_factory=psycopg.rows.tuple_row), sql, values)
    if _is_async_sqlalchemy(tx):
        return cast(Coroutine[Any, Any, Rows], tx.run_sync(_sqlalchemy, sql, values, if_alone))
    if is_instance(tx, "sqlalchemy.orm", "Session") or is_instance(tx, "sqlalchemy", "Connection"):
        return _sqlalchemy(tx, sql, values, if_alone)
    if is_instance(tx, "asyncpg", "Connection", "Pool"):
        return _asyncpg(tx, sql, values, if_alone)
    # Django, or psycopg2.
    if hasattr(tx, "cursor") and hasattr(tx, "commit"):
        if getattr(tx, "vendor", None) == "sqlite":
            raise TypeError(ON_SQLITE)
        _check(tx, if_alone)
        return _fetch(tx.cursor(), sql, values)
    raise TypeError(
        f"tx is a {type(tx).__name__}; expected a connection of psycopg or asyncpg, a session or connection of "
        "SQLAlchemy, or django.db.connection"
    )


async def execute_async(tx: Any, sql: str, values: Values | None = None) -> Rows:
    return await cast(Awaitable[Rows], execute(tx, sql, values))


def is_alone(tx: Any) -> bool:
    """Returns whether no transaction is open, so that a statement would be committed by itself."""
    tx = connection_of(tx)
    if is_instance(tx, "sqlalchemy.orm", "Session"):
        tx = tx.connection()
    if is_instance(tx, "sqlalchemy", "Connection"):
        # The isolation level AUTOCOMMIT sets this.
        is_autocommit = getattr(tx.connection.dbapi_connection, "autocommit", False)
        return is_autocommit and _driver.is_outside_of_transaction(tx.connection.driver_connection)
    if is_instance(tx, "asyncpg", "Connection", "Pool"):
        # A pool has no transaction.
        return not _driver.is_asyncpg(tx) or _driver.is_outside_of_transaction(tx)
    if is_django(tx):
        # A TestCase runs inside blocks of its own. They do not count, or no test would find a missing `atomic`.
        return all(block._from_testcase for block in tx.atomic_blocks) if tx.atomic_blocks else tx.get_autocommit()
    return getattr(tx, "autocommit", False) and _driver.is_outside_of_transaction(tx)


async def is_alone_async(tx: Any) -> bool:
    tx = connection_of(tx)
    return await tx.run_sync(is_alone) if _is_async_sqlalchemy(tx) else is_alone(tx)


def is_django(tx: Any) -> bool:
    return hasattr(connection_of(tx), "atomic_blocks")


def connection_of(tx: Any) -> Any:
    """Returns the connection or session that a cursor, or another stand-in, belongs to."""
    if is_instance(tx, "psycopg", "Cursor", "AsyncCursor", "Transaction", "AsyncTransaction"):
        return tx.connection
    if is_instance(tx, "sqlalchemy.orm", "scoped_session"):
        return tx()
    if is_instance(tx, "sqlalchemy.ext.asyncio", "async_scoped_session"):
        return tx()
    if is_instance(tx, "django.db.backends.utils", "CursorWrapper"):
        return tx.db
    return tx


def is_instance(tx: object, module: str, *classes: str) -> bool:
    library = sys.modules.get(module)
    return library is not None and isinstance(tx, tuple(getattr(library, name) for name in classes))


def _is_async_sqlalchemy(tx: object) -> bool:
    return is_instance(tx, "sqlalchemy.ext.asyncio", "AsyncSession", "AsyncConnection")


def _check(tx: Any, if_alone: Callback) -> None:
    if if_alone and is_alone(tx):
        if_alone()


def _fetch(cursor: Any, sql: str, values: Values) -> Rows:
    with cursor:
        cursor.execute(sql, values)
        return cursor.fetchall() if cursor.description else []


async def _psycopg_async(connection: Any, sql: str, values: Values, if_alone: Callback) -> Rows:
    _check(connection, if_alone)
    psycopg = sys.modules["psycopg"]
    async with psycopg.AsyncCursor(connection, row_factory=psycopg.rows.tuple_row) as cursor:
        await cursor.execute(sql, values)
        return await cursor.fetchall() if cursor.description else []


def _sqlalchemy(tx: Any, sql: str, values: Values, if_alone: Callback) -> Rows:
    # A session has a `bind`, unless it chooses one for each statement, or is a mock.
    dialect = getattr(getattr(tx, "bind", tx), "dialect", None)
    if dialect is not None and dialect.name == "sqlite":
        raise TypeError(ON_SQLITE)
    _check(tx, if_alone)
    result = tx.execute(sys.modules["sqlalchemy"].text(sql % {name: f":{name}" for name in values}), values)
    return result.all() if result.returns_rows else []


async def _asyncpg(tx: Any, sql: str, values: Values, if_alone: Callback) -> Rows:
    _check(tx, if_alone)
    numbered = sql % {name: f"${number}" for number, name in enumerate(values, 1)}
    return cast(Rows, await tx.fetch(numbered, *values.values()))
