"""Workers with Django, and an app for `INSTALLED_APPS` with the outbox and `manage.py waljet_worker`.

A handler uses the ORM as usual. It runs inside `transaction.atomic`, and `tx` is that database's connection.
"""

import copy
import os
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from contextvars import Context, copy_context
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from asgiref.sync import sync_to_async
from django.db import DEFAULT_DB_ALIAS, connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper

from .. import _driver, _keepalives, _watch
from .._adapter import ALLOW_COMMIT, ALREADY_CLAIMED, Adapter, PoolUsage
from .._errors import ENDED, ConnectionLost, WorkerError, describe, sqlstate
from .._handler import is_asynchronous
from ._asynchronous import marking_tasks, run_in_loop

__all__ = ["Database"]


_resizing = threading.Lock()


class Database(Adapter):
    """Only what a handler writes to the database of this alias takes effect once."""

    def __init__(self, alias: str = DEFAULT_DB_ALIAS) -> None:
        self._alias = alias
        self._pid = os.getpid()
        # Each thread has its own, and only that thread may close it through Django.
        self._drivers: WeakSet[Any] = WeakSet()
        # When each connection, also of a pool, was first taken, and when the latest one was lost.
        self._taken_at: WeakKeyDictionary[Any, float] = WeakKeyDictionary()
        self._lost_at = 0.0

    def adapt(self, handler: Callable[..., Any]) -> Callable[..., Any]:
        asynchronous = is_asynchronous(handler)

        def run(*arguments: object) -> object:
            self._check_other_connections_when_used()
            try:
                return run_in_loop(handler, arguments, self._alias) if asynchronous else handler(*arguments)
            finally:
                _release_connections()

        return run

    async def in_thread_of_handler[T](self, function: Callable[[], T]) -> T:
        return await sync_to_async(function)()

    @contextmanager
    def transaction(self) -> Iterator[BaseDatabaseWrapper]:
        connection = connections[self._alias]
        is_lost = False
        try:
            driver = self._connect(connection)
            with _watched(connection), marking_tasks(), transaction.atomic(self._alias):
                try:
                    yield connection
                finally:
                    # `atomic` closes a lost connection next. After that, it looks like one that the handler has closed.
                    is_lost = driver.closed and not _driver.was_closed_on_purpose(driver)
        except Exception as error:
            if is_lost:
                self._lost_at = time.monotonic()
                raise ConnectionLost(describe(error)) from error
            raise
        finally:
            _release_connections()

    @contextmanager
    def claim(self, sql: str) -> Iterator[BaseDatabaseWrapper]:
        with self.transaction() as connection:
            try:
                self.execute(connection, sql)
            except Exception as error:
                if sqlstate(error) != ALREADY_CLAIMED:
                    self._lost_at = time.monotonic()
                    # Django's own `close` would give the connection back to its pool.
                    connection.connection.close()
                raise
            with connection.execute_wrapper(_refuse_outside_of_claim):
                yield connection
                # In one round trip. Django's own commit then has nothing to send, and runs the on_commit functions.
                self.execute(connection, f"{ALLOW_COMMIT}; COMMIT")
            # An error of those functions does not undo the commit.
            _watch.current().has_committed = True

    @contextmanager
    def for_one_event(self, tx: Any) -> Iterator[BaseDatabaseWrapper]:
        first = len(tx.run_on_commit)
        with marking_tasks():
            yield tx
        tx.validate_no_broken_transaction()
        # Unless a function of `on_commit` is robust, its error would keep those of the later events from running.
        tx.run_on_commit[first:] = [
            (savepoints, _with_context(copy_context(), function), True)
            for savepoints, function, _ in tx.run_on_commit[first:]
        ]

    def execute(self, tx: BaseDatabaseWrapper, sql: str) -> Any:
        with tx.cursor() as cursor:
            cursor.execute(sql)
            return cursor.fetchone()[0] if cursor.description else None

    @contextmanager
    def savepoint_in_test(self, tx: Any) -> Iterator[BaseDatabaseWrapper]:
        with marking_tasks(), transaction.atomic(self._alias):
            yield connections[self._alias]

    def pool_usage(self) -> PoolUsage | None:
        pool = getattr(connections[self._alias], "pool", None)
        if pool is None:
            return None
        counts = pool.get_stats()
        return PoolUsage(pool.max_size, counts["pool_size"] - counts["pool_available"], pool)

    def on_worker_start(self) -> None:
        if self._alias not in connections or connections[self._alias].vendor != "postgresql":
            raise WorkerError(
                f"settings.DATABASES has no PostgreSQL database with the alias {self._alias!r}\n"
                'hint: name the alias of the service\'s database, as in Database("default")'
            )
        connection: Any = connections[self._alias]
        options = connection.settings_dict["OPTIONS"]
        options.update(_keepalives.libpq_defaults({"host": connection.settings_dict["HOST"]} | options) | options)
        # A forked process shares the connections of its parent's pools, and lacks their threads.
        if self._pid != os.getpid():
            self._pid = os.getpid()
            connection._connection_pools.clear()
            self._drivers.clear()

    async def close(self) -> None:
        for driver in list(self._drivers):
            # A handler that has timed out may still use its connection.
            if _driver.is_outside_of_transaction(driver):
                _driver.cut(driver)

    @asynccontextmanager
    async def _apart(self) -> AsyncIterator[Adapter]:
        apart = copy.copy(self)
        apart._drivers = WeakSet()
        try:
            yield apart
        finally:
            await Database.close(apart)

    def _connect(self, connection: BaseDatabaseWrapper) -> Any:
        """Returns the driver's connection.

        One from before a loss is replaced, since it could hang for 10 s. But a running handler may have a cursor on it.
        """
        connection.ensure_connection()
        driver = connection.connection
        if not getattr(connection, "pool", None):
            self._drivers.add(driver)
        if connection.in_atomic_block or not connection.autocommit:
            return driver
        if driver not in self._taken_at:
            self._taken_at[driver] = time.monotonic()
            with _watched(connection), connection.wrap_database_errors:
                _keepalives.ask_server(driver, driver, is_shared=bool(getattr(connection, "pool", None)))
        elif self._taken_at[driver] < self._lost_at and not _watch.current().has_reached_handler:
            driver.close()
            connection.close()
            return self._connect(connection)
        return driver

    def _check_other_connections_when_used(self) -> None:
        """The server may have closed one while it was idle. The claim finds that out only for its own connection."""
        for connection in connections.all(initialized_only=True):
            if connection.alias != self._alias and not connection.in_atomic_block:
                connection.health_check_enabled, connection.health_check_done = True, False


@contextmanager
def _watched(connection: BaseDatabaseWrapper) -> Iterator[None]:
    """A handler that hangs never gives its connection back. So the pool may have one more, until the handler ends."""
    pool, is_enlarged = getattr(connection, "pool", None), False

    def enlarge_pool() -> None:
        nonlocal is_enlarged
        if pool is not None:
            is_enlarged = True
            _resize(pool, +1)

    try:
        with _watch.current().holding(lambda: connection.connection, on_interrupt=enlarge_pool):
            yield
    finally:
        if is_enlarged:
            _resize(pool, -1)


def _with_context(context: Context, function: Callable[[], object]) -> Callable[[], object]:
    """Django logs the `__qualname__` of a function that has failed, and `functools.partial` has none."""
    return lambda: context.run(function)


def _resize(pool: Any, change: int) -> None:
    with _resizing:
        pool.resize(pool.min_size + change, pool.max_size + change)


def _refuse_outside_of_claim(execute: Callable[..., Any], sql: str, values: Any, many: bool, context: Any) -> Any:
    """Django does not notice a handler's ROLLBACK in plain SQL. What follows it could be committed."""
    if _driver.is_outside_of_transaction(context["connection"].connection):
        raise RuntimeError(ENDED)
    return execute(sql, values, many, context)


def _release_connections() -> None:
    """Like the end of a request, but ignores CONN_MAX_AGE: its default would mean a new connection for each event."""
    for connection in connections.all(initialized_only=True):
        if connection.in_atomic_block or connection.connection is None:
            continue
        if getattr(connection, "pool", None) or (connection.errors_occurred and not connection.is_usable()):
            connection.close()
