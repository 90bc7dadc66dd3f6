"""Workers with Django, and an app for `INSTALLED_APPS` with the outbox and `manage.py waljet_worker`.

A handler uses the ORM as usual. It runs inside `transaction.atomic`, and `tx` is that database's connection.
"""

import functools
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from asgiref.sync import async_to_sync
from django.db import DEFAULT_DB_ALIAS, connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper

from .._adapter import ALLOW_COMMIT, Adapter
from .._errors import ENDED, ConnectionLost, describe
from .._handler import is_asynchronous

__all__ = ["Database"]


class Database(Adapter):
    """Only what a handler writes to the database of this alias takes effect once."""

    def __init__(self, alias: str = DEFAULT_DB_ALIAS) -> None:
        self._alias = alias

    def adapt(self, handler: Callable[..., Any]) -> Callable[..., Any]:
        # Django has no asynchronous transactions. This way the ORM's asynchronous methods run in the worker's thread.
        function = async_to_sync(handler) if is_asynchronous(handler) else handler

        @functools.wraps(handler)
        def run(*arguments: object) -> object:
            try:
                return function(*arguments)
            finally:
                _release_connections()

        return run

    @contextmanager
    def transaction(self) -> Iterator[BaseDatabaseWrapper]:
        connection = connections[self._alias]
        connection.ensure_connection()
        driver = connection.connection
        try:
            with transaction.atomic(self._alias):
                yield connection
        except Exception as error:
            if driver.closed:
                raise ConnectionLost(describe(error)) from error
            raise
        finally:
            _release_connections()

    @contextmanager
    def claim(self, sql: str) -> Iterator[BaseDatabaseWrapper]:
        with self.transaction() as connection:
            self.execute(connection, sql)
            with connection.execute_wrapper(_refuse_outside_of_claim):
                yield connection
                # In one round trip. Django's own commit then has nothing to send, and runs the on_commit functions.
                self.execute(connection, f"{ALLOW_COMMIT}; COMMIT")

    def execute(self, tx: BaseDatabaseWrapper, sql: str) -> Any:
        with tx.cursor() as cursor:
            cursor.execute(sql)
            return cursor.fetchone()[0] if cursor.description else None


def _refuse_outside_of_claim(execute: Callable[..., Any], sql: str, values: Any, many: bool, context: Any) -> Any:
    """Django does not notice a handler's ROLLBACK in plain SQL. What follows it could be committed."""
    if context["connection"].connection.info.transaction_status == 0:
        raise RuntimeError(ENDED)
    return execute(sql, values, many, context)


def _release_connections() -> None:
    """Like the end of a request, but ignores CONN_MAX_AGE: its default would mean a new connection for each event."""
    for connection in connections.all(initialized_only=True):
        if connection.in_atomic_block or connection.connection is None:
            continue
        if getattr(connection, "pool", None) or (connection.errors_occurred and not connection.is_usable()):
            connection.close()
