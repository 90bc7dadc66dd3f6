"""Workers with SQLAlchemy, and the outbox for Alembic. `tx` is a `Session`, or in an `async def` an `AsyncSession`."""

import copy
import os
import re
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from importlib.util import find_spec
from typing import Any

import sqlalchemy as sa
from sqlalchemy.orm import Session, scoped_session, sessionmaker

# That module needs greenlet, which a service without async does not have.
lazy from sqlalchemy.ext.asyncio import (
    AsyncEngine,
    AsyncSession,
    async_scoped_session,
    async_sessionmaker,
    create_async_engine,
)

from . import _driver, _keepalives, _other_sessions, _watch
from ._adapter import ALLOW_COMMIT, ALREADY_CLAIMED, Adapter, PoolUsage
from ._errors import ENDED, ConnectionLost, WorkerError, describe, sqlstate
from ._handler import is_asynchronous
from ._migration import create_schema
from ._outbox_table import outbox_table
from ._statement import connection_of, is_instance

type Blocking = sa.Engine | sessionmaker[Any] | scoped_session[Any]
type Asynchronous = AsyncEngine | async_sessionmaker[Any] | async_scoped_session[Any]

__all__ = ["Database", "create_schema", "outbox_table"]

# Marks among the execution options of a connection, which last for one transaction.
CLAIMED, LOST = "waljet_claimed", "waljet_lost"

SEVERAL_HOSTS = re.compile(r"(?P<before>[\w+]+://(?:[^@]*@)?)(?P<hosts>[^@/?]*,[^@/?]*)(?P<after>[^@]*)")

POSTGRESQL = ("postgresql", "postgres")
WITH_LIBPQ = ("psycopg", "psycopg2")

# The methods of AsyncSession at which a missing `await` loses a write.
WRITING_METHODS = ("execute", "merge", "delete", "flush")


class Database(Adapter):
    """Takes a URL, an engine, a sessionmaker or a scoped_session. Your own pool needs `concurrency` connections.

    An `Engine` serves handlers with `def`, an `AsyncEngine` those with `async def`, and a URL both. While a handler
    runs, a `scoped_session` that was given here stands for the handler's session.
    """

    def __init__(self, source: str | sa.URL | Blocking | Asynchronous) -> None:
        self._url = _parse(source) if isinstance(source, str | sa.URL) else None
        # By whether they are asynchronous.
        self._sources: dict[bool, _Source] = {}
        self._given, self._pid = source, os.getpid()
        # Tests with SQLite import the workers, too. So another database is refused only when a worker starts.
        self._dialect = self._url.get_backend_name() if self._url else ""
        if not self._url:
            self._use(source)
        _other_sessions.listen()

    def adapt(self, handler: Callable[..., Any]) -> Callable[..., Any]:
        asynchronous = is_asynchronous(handler)
        if asynchronous not in self._sources and self._dialect in POSTGRESQL:
            self._use(self._create_engine(asynchronous))
        return _other_sessions.checked(handler)

    @contextmanager
    def transaction(self) -> Iterator[Session]:
        source = self._sources[False]
        with source.engine.connect() as connection, _watched(connection):
            _prepare(connection)
            # In this block, the session refuses all statements after a commit or a rollback.
            with source.session_on(connection) as session, source.in_scope(session), session.begin():
                yield session

    @asynccontextmanager
    async def transaction_async(self) -> AsyncIterator[AsyncSession]:
        source = self._sources[True]
        async with source.engine.connect() as connection:
            with _watched(connection.sync_connection):
                await connection.run_sync(_prepare)
                async with source.session_on(connection) as session, session.begin():
                    with source.in_scope(session), _watch.current().noting(session, *WRITING_METHODS):
                        yield session

    @contextmanager
    def claim(self, sql: str) -> Iterator[Session]:
        with self.transaction() as session:
            _claim(session, sql)
            yield session
            _allow_commit(session)

    @asynccontextmanager
    async def claim_async(self, sql: str) -> AsyncIterator[AsyncSession]:
        async with self.transaction_async() as session:
            await session.run_sync(_claim, sql)
            yield session
            await session.run_sync(_allow_commit)

    @contextmanager
    def for_one_event(self, tx: Session | AsyncSession) -> Iterator[Any]:
        """A session for each event would call the listeners of `after_commit` before the group is committed."""
        yield tx
        tx.expunge_all()

    def execute(self, tx: Session, sql: str) -> Any:
        return tx.connection().exec_driver_sql(sql).scalar()

    async def execute_async(self, tx: AsyncSession, sql: str) -> Any:
        return await tx.run_sync(self.execute, sql)

    def flush_writes(self, tx: Session) -> None:
        _flush(tx)

    async def flush_writes_async(self, tx: AsyncSession) -> None:
        await tx.run_sync(_flush)

    @contextmanager
    def savepoint_in_test(self, tx: Any) -> Iterator[Session]:
        """The handler gets a session of its own, as in a worker. Its `commit()` cannot end the test's transaction."""
        source, tx = self._sources[False], connection_of(tx)
        is_session = isinstance(tx, Session)
        connection = tx.connection() if is_session else tx
        if is_session:
            tx.flush()
        with (
            connection.begin_nested(),
            source.session_on(connection, join_transaction_mode="create_savepoint") as session,
            source.in_scope(session),
            session.begin(),
        ):
            yield session
        if is_session:
            tx.expire_all()

    @asynccontextmanager
    async def savepoint_in_test_async(self, tx: Any) -> AsyncIterator[AsyncSession]:
        source, tx = self._sources[True], connection_of(tx)
        is_session = is_instance(tx, "sqlalchemy.ext.asyncio", "AsyncSession")
        connection = await tx.connection() if is_session else tx
        if is_session:
            await tx.flush()
        async with (
            connection.begin_nested(),
            source.session_on(connection, join_transaction_mode="create_savepoint") as session,
            session.begin(),
        ):
            with source.in_scope(session), _watch.current().noting(session, *WRITING_METHODS):
                yield session
        # Expired objects would load themselves at the next access, which cannot be awaited.
        for loaded in list(tx) if is_session else []:
            try:
                await tx.refresh(loaded)
            except sa.exc.InvalidRequestError:
                # The handler has deleted its row.
                tx.expunge(loaded)

    def pool_usage(self) -> PoolUsage | None:
        for source in self._sources.values():
            pool = source.core.pool
            # Size 0 and overflow -1 both mean that there is no limit.
            if isinstance(pool, sa.QueuePool) and pool.size() > 0 and pool._max_overflow >= 0:
                return PoolUsage(pool.size() + pool._max_overflow, pool.checkedout(), pool)
        return None

    def on_worker_start(self) -> None:
        # A sessionmaker may have got another engine since.
        if not self._url:
            self._use(self._given)
        if self._dialect not in POSTGRESQL:
            raise WorkerError(f"Database got an engine or URL for {self._dialect}; expected one for PostgreSQL")
        # Two processes that share a connection would mix their transactions.
        if self._pid != os.getpid():
            self._pid = os.getpid()
            for source in self._sources.values():
                source.core.dispose(close=False)

    async def close(self) -> None:
        if self._url:
            await self._dispose()

    @asynccontextmanager
    async def _apart(self) -> AsyncIterator[Adapter]:
        apart = copy.copy(self)
        apart._sources = {asynchronous: source.with_own_pool() for asynchronous, source in self._sources.items()}
        try:
            yield apart
        finally:
            await apart._dispose()

    async def _dispose(self) -> None:
        if False in self._sources:
            self._sources[False].engine.dispose()
        if True in self._sources:
            await self._sources[True].engine.dispose()

    def _create_engine(self, asynchronous: bool) -> object:
        kind, other = ("async def", "def") if asynchronous else ("def", "async def")
        if not self._url:
            needed = "an AsyncEngine" if asynchronous else "an Engine"
            raise TypeError(f"this handler needs a Database with {needed}; or write it with {other}")
        url = _with_driver(self._url, asynchronous)
        driver = url.get_driver_name()
        if driver != "psycopg" and url.get_dialect().is_async != asynchronous:
            raise TypeError(
                f"this handler is {kind}, but the URL names the driver {driver}; "
                f"write the handler with {other}, or begin the URL with postgresql+psycopg://"
            )
        if asynchronous:
            return create_async_engine(url, pool_size=0)
        return sa.create_engine(url, pool_size=0)

    def _use(self, given: Any) -> None:
        scoped = given if hasattr(given, "registry") else None
        sessions = scoped.session_factory if scoped else given if hasattr(given, "kw") else None
        engine = getattr(sessions, "kw", {}).get("bind") if sessions else given
        core = getattr(engine, "sync_engine", engine)
        if not isinstance(core, sa.Engine):
            raise TypeError(
                f"Database got {given!r:.80}; expected a URL, an engine, a sessionmaker with a bind, or a "
                "scoped_session of one. With Flask-SQLAlchemy, pass db.engine"
            )
        asynchronous = core is not engine
        self._dialect = core.dialect.name
        if self._dialect not in POSTGRESQL:
            return
        if core.dialect.is_async and not asynchronous:
            raise TypeError(f"the driver {core.dialect.driver} needs create_async_engine, and handlers with async def")
        _listen_to(core)
        if self._url:
            sa.event.listen(core, "do_connect", _connect_to_primary)
            sa.event.listen(core, "connect", _keep_alive)
        if sessions is None and asynchronous:
            sessions = async_sessionmaker(engine)
        self._sources[asynchronous] = _Source(engine, core, sessions or sessionmaker(engine), scoped)


@dataclass(frozen=True, slots=True)
class _Source:
    """Where the handlers of one kind get their sessions. `core` is the `Engine`, also that inside an `AsyncEngine`."""

    engine: Any
    core: sa.Engine
    sessions: Any
    scoped: Any

    def with_own_pool(self) -> _Source:
        core = sa.Engine(self.core.pool.recreate(), self.core.dialect, self.core.url)
        core.update_execution_options(**self.core.get_execution_options())
        _listen_to(core)
        return _Source(core if self.engine is self.core else type(self.engine)(core), core, self.sessions, None)

    def session_on(self, connection: Any, **options: object) -> Any:
        # Without expiry, the objects of `event.read()` can be used after its block.
        given = self.sessions(bind=connection, expire_on_commit=False, **options)
        session, own = getattr(given, "sync_session", given), getattr(connection, "sync_connection", connection)
        _other_sessions.mark_as_own(session, own)
        # With `binds`, or a `get_bind` of its own, the session would open a second connection, and commit that apart.
        if self.sessions.kw.get("binds") or type(session).get_bind is not Session.get_bind:
            get_bind = session.get_bind
            session.get_bind = lambda *a, **k: own if (bind := get_bind(*a, **k)) is self.core else bind
        return given

    @contextmanager
    def in_scope(self, session: object) -> Iterator[None]:
        """During the block, the user's scoped_session stands for this session."""
        if self.scoped is None:
            yield
            return
        registry = self.scoped.registry
        previous = registry() if registry.has() else None
        registry.set(session)
        try:
            yield
        finally:
            registry.clear()
            if previous is not None:
                registry.set(previous)


def _parse(url: str | sa.URL) -> sa.URL:
    """Also takes several hosts in the form of libpq. SQLAlchemy expects them in the query."""
    found = SEVERAL_HOSTS.fullmatch(url) if isinstance(url, str) else None
    if not found or "port=" in found["after"]:
        return sa.make_url(url)
    parsed = sa.make_url(found["before"] + found["after"])
    servers = [sa.make_url(f"postgresql://{server}") for server in found["hosts"].split(",")]
    hosts = ",".join(server.host or "" for server in servers)
    ports = ",".join(str(server.port or os.environ.get("PGPORT", 5432)) for server in servers)
    return parsed.update_query_dict({"host": hosts, "port": ports})


def _with_driver(url: sa.URL, asynchronous: bool) -> sa.URL:
    """A service without psycopg 3 keeps the driver that it has."""
    if url.drivername not in POSTGRESQL:
        return url
    installed = filter(find_spec, ["psycopg", "asyncpg" if asynchronous else "psycopg2"])
    return url.set(drivername=f"postgresql+{next(installed, 'psycopg')}")


def _listen_to(engine: sa.Engine) -> None:
    listeners: dict[str, Callable[..., None]] = {
        "do_connect": _limit_connecting,
        "before_cursor_execute": _refuse_outside_of_claim,
        "handle_error": _note_loss,
    }
    for name, listener in listeners.items():
        if not sa.event.contains(engine, name, listener):
            sa.event.listen(engine, name, listener)


def _limit_connecting(dialect: sa.Dialect, record: object, arguments: object, options: dict[str, Any]) -> None:
    """A connection that hangs while it is being opened would keep its place in the pool for minutes."""
    if _watch.is_in_task() and dialect.driver in WITH_LIBPQ:
        options.setdefault("connect_timeout", _keepalives.connect_timeout(options))


def _connect_to_primary(dialect: sa.Dialect, record: object, arguments: list[Any], options: dict[str, Any]) -> object:
    """After None, SQLAlchemy connects as usual, and reports the error."""
    if dialect.driver in WITH_LIBPQ:
        options.update(_keepalives.libpq_defaults(options) | options)
    if preferred := _driver.for_primary(options):
        # Each driver has its own errors.
        with suppress(Exception):
            return dialect.connect(*arguments, **preferred)
    return None


def _keep_alive(connection: Any, record: Any) -> None:
    driver = record.driver_connection
    if _driver.is_asyncpg(driver):
        _keepalives.set_on_socket(driver)
    # Other drivers, such as pg8000, do not tell the server's process id.
    if _driver.is_asyncpg(driver) or hasattr(driver, "info"):
        _keepalives.ask_server(connection, driver)


def _prepare(connection: sa.Connection) -> None:
    if connection.dialect.driver == "psycopg" and "waljet" not in connection.info:
        from .psycopg import BACKEND_PID, avoid_prepared_statements_behind_pooler

        with connection.begin():
            backend = connection.exec_driver_sql(BACKEND_PID).scalar_one()
        driver: Any = connection.connection.driver_connection
        avoid_prepared_statements_behind_pooler(driver, backend)
        connection.info["waljet"] = True


@contextmanager
def _watched(connection: sa.Connection) -> Iterator[None]:
    """Tells a lost connection from other errors. If the handler hangs, the pool gets a new connection in its place."""
    pooled = connection.connection
    try:
        with _watch.current().holding(
            lambda: pooled.driver_connection if pooled.is_valid else None, on_interrupt=pooled.detach
        ):
            yield
    except Exception as error:
        if LOST in connection.get_execution_options():
            raise ConnectionLost(describe(error)) from error
        raise


def _note_loss(context: sa.engine.ExceptionContext) -> None:
    """SQLAlchemy closes a lost connection next. After that, it looks like one that the handler has closed."""
    connection = context.connection
    # SQLAlchemy replaces the idle connections after a lost one, but not after a coroutine has waited for one in vain.
    if _watch.current().is_interrupted and (connection is None or CLAIMED not in connection.get_execution_options()):
        context.invalidate_pool_on_disconnect = True
    if not context.is_disconnect or connection is None or connection.invalidated or connection.closed:
        return
    if not _driver.was_closed_on_purpose(connection.connection.driver_connection):
        connection.execution_options(**{LOST: True})


def _claim(session: Session, sql: str) -> None:
    connection = session.connection()
    try:
        connection.exec_driver_sql(sql).close()
    except sa.exc.DBAPIError as error:
        if sqlstate(error) != ALREADY_CLAIMED:
            connection.invalidate()
        raise
    connection.execution_options(**{CLAIMED: True})


def _flush(session: Session) -> None:
    if not session.in_transaction():
        raise RuntimeError(ENDED)
    session.flush()
    _other_sessions.check()


def _allow_commit(session: Session) -> None:
    _flush(session)
    session.connection().exec_driver_sql(ALLOW_COMMIT)


def _refuse_outside_of_claim(connection: sa.Connection, *_: object) -> None:
    """SQLAlchemy does not notice a handler's ROLLBACK in plain SQL. What follows it could be committed."""
    is_claimed = CLAIMED in connection.get_execution_options()
    if is_claimed and _driver.is_outside_of_transaction(connection.connection.driver_connection):
        raise RuntimeError(ENDED)
