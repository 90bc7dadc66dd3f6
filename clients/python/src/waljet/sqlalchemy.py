"""Workers with SQLAlchemy, and the outbox for Alembic. `tx` is a `Session`, or in an `async def` an `AsyncSession`."""

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import TYPE_CHECKING, Any

import sqlalchemy as sa
from sqlalchemy.orm import Session, sessionmaker

from ._adapter import ALLOW_COMMIT, Adapter
from ._errors import ENDED, ConnectionLost, describe
from ._handler import is_asynchronous
from ._outbox_table import outbox_table
from ._schema import schema

# That module needs greenlet, which a service without async does not have.
if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, async_sessionmaker

__all__ = ["Database", "create_schema", "outbox_table"]

# Drivers then leave a % in the statement alone.
VERBATIM = {"no_parameters": True}


def create_schema(connection: sa.Connection) -> None:
    """Runs `waljet.schema()`. In a migration of Alembic: `create_schema(op.get_bind())`."""
    # As one statement, because asyncpg takes no more.
    block = f"DO $waljet_block$ BEGIN EXECUTE $waljet_schema${schema()}$waljet_schema$; END $waljet_block$"
    connection.exec_driver_sql(block, execution_options=VERBATIM)


class Database(Adapter):
    """Takes an engine or a sessionmaker, whose pool needs `concurrency` connections, or a URL.

    An `Engine` serves handlers with `def`, an `AsyncEngine` those with `async def`, and a URL both.
    """

    def __init__(self, source: "str | sa.URL | sa.Engine | AsyncEngine | sessionmaker[Any] | async_sessionmaker[Any]"):
        self._url = _with_driver(sa.make_url(source)) if isinstance(source, str | sa.URL) else None
        self._sessions: Any = None
        self._sessions_async: Any = None
        if not self._url:
            self._use(source)

    def adapt(self, handler: Callable[..., Any]) -> Callable[..., Any]:
        asynchronous = is_asynchronous(handler)
        if self._sessions_async if asynchronous else self._sessions:
            return handler
        if not self._url:
            needed, other = ("an AsyncEngine", "def") if asynchronous else ("an Engine", "async def")
            raise TypeError(f"this handler needs a Database with {needed}; or write it with {other}")
        if asynchronous:
            from sqlalchemy.ext.asyncio import create_async_engine

            self._use(create_async_engine(self._url, pool_size=0))
        else:
            self._use(sa.create_engine(self._url, pool_size=0))
        return handler

    @contextmanager
    def transaction(self) -> Iterator[Session]:
        with self._sessions.kw["bind"].connect() as connection, _noticing_loss(connection):
            _prepare(connection)
            # In this block, the session refuses all statements after a commit or a rollback.
            with self._sessions(bind=connection) as session, session.begin():
                yield session

    @asynccontextmanager
    async def transaction_async(self) -> AsyncIterator["AsyncSession"]:
        async with self._sessions_async.kw["bind"].connect() as connection:
            with _noticing_loss(connection.sync_connection):
                await connection.run_sync(_prepare)
                async with self._sessions_async(bind=connection) as session, session.begin():
                    yield session

    @contextmanager
    def claim(self, sql: str) -> Iterator[Session]:
        with self.transaction() as session:
            _claim(session, sql)
            yield session
            _allow_commit(session)

    @asynccontextmanager
    async def claim_async(self, sql: str) -> AsyncIterator["AsyncSession"]:
        async with self.transaction_async() as session:
            await session.run_sync(_claim, sql)
            yield session
            await session.run_sync(_allow_commit)

    def execute(self, tx: Session, sql: str) -> Any:
        return tx.connection().exec_driver_sql(sql).scalar()

    async def execute_async(self, tx: "AsyncSession", sql: str) -> Any:
        return await tx.run_sync(self.execute, sql)

    async def close(self) -> None:
        if self._url and self._sessions:
            self._sessions.kw["bind"].dispose()
        if self._url and self._sessions_async:
            await self._sessions_async.kw["bind"].dispose()

    def _use(self, source: Any) -> None:
        is_maker = hasattr(source, "kw")
        engine = source.kw.get("bind") if is_maker else source
        core = getattr(engine, "sync_engine", engine)
        if not isinstance(core, sa.Engine):
            raise TypeError(f"Database got {source!r:.80}; expected an engine, a sessionmaker with a bind, or a URL")
        if not sa.event.contains(core, "before_cursor_execute", _refuse_outside_of_claim):
            sa.event.listen(core, "before_cursor_execute", _refuse_outside_of_claim)
        if core is engine:
            self._sessions = source if is_maker else sessionmaker(engine)
        else:
            from sqlalchemy.ext.asyncio import async_sessionmaker

            self._sessions_async = source if is_maker else async_sessionmaker(engine)


def _with_driver(url: sa.URL) -> sa.URL:
    return url.set(drivername="postgresql+psycopg") if url.drivername in ("postgres", "postgresql") else url


def _prepare(connection: sa.Connection) -> None:
    if connection.dialect.driver == "psycopg" and "waljet" not in connection.info:
        from .psycopg import BACKEND_PID, avoid_prepared_statements_behind_pooler

        with connection.begin():
            backend = connection.exec_driver_sql(BACKEND_PID).scalar_one()
        driver: Any = connection.connection.driver_connection
        avoid_prepared_statements_behind_pooler(driver, backend)
        connection.info["waljet"] = True


@contextmanager
def _noticing_loss(connection: sa.Connection) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        if connection.invalidated:
            raise ConnectionLost(describe(error)) from error
        raise


def _claim(session: Session, sql: str) -> None:
    connection = session.connection()
    connection.exec_driver_sql(sql).close()
    connection.execution_options(waljet_claimed=True)


def _allow_commit(session: Session) -> None:
    if not session.in_transaction():
        raise RuntimeError(ENDED)
    session.flush()
    session.connection().exec_driver_sql(ALLOW_COMMIT)


def _refuse_outside_of_claim(connection: sa.Connection, *_: object) -> None:
    """SQLAlchemy does not notice a handler's ROLLBACK in plain SQL. What follows it could be committed."""
    if "waljet_claimed" in connection.get_execution_options():
        driver: Any = connection.connection.driver_connection
        if hasattr(driver, "is_in_transaction"):
            ended = not driver.is_closed() and not driver.is_in_transaction()
        else:
            ended = hasattr(driver, "info") and driver.info.transaction_status == 0
        if ended:
            raise RuntimeError(ENDED)
