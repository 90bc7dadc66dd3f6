"""Notices a handler that writes through a session of SQLAlchemy other than its own, and never commits that session.

Code that is shared with a web application does so with `scoped_session`, or with Flask's `db.session`. The writes would
vanish, and the event would be done.
"""

import asyncio
import re
import threading
from collections.abc import Callable
from contextlib import closing, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any

import sqlalchemy as sa
from sqlalchemy.orm import Session, SessionTransaction
from sqlalchemy.util import greenlet_spawn

from . import _driver
from ._handler import is_asynchronous
from ._watch import current_task

# Marks a worker's session in its `info`, and that session's connection in its execution options.
OWN = "waljet_own"

LOST_WRITES = (
    "the handler has written through another session than its own, such as a scoped_session or Flask's db.session, and "
    "these writes were not committed; use the session that the handler gets, or give the scoped_session to Database()"
)

# A transaction gets an id with its first write, also with one inside a function. But so it does by locking a row, with
# a temporary table, or at times by `nextval`. Those lose nothing, and its locks tell them apart.
# `waljet.emit` takes no lock at all.
HAS_WRITTEN = """SELECT CASE WHEN pg_catalog.txid_current_if_assigned() IS NULL THEN false ELSE (
    SELECT coalesce(bool_or(l.mode <> 'RowShareLock' AND c.relkind IS DISTINCT FROM 'S'
        AND c.relpersistence IS DISTINCT FROM 't'), true)
    FROM pg_catalog.pg_locks l LEFT JOIN pg_catalog.pg_class c ON c.oid = l.relation
    WHERE l.pid = pg_catalog.pg_backend_pid() AND l.locktype = 'relation' AND l.mode <> 'AccessShareLock'
) END"""
# A query after these would take the transaction's snapshot earlier than their author wants.
BEFORE_THE_SNAPSHOT = re.compile(r"\s*(set|lock|show|begin)\b[^;]*;?\s*", re.IGNORECASE)
# For a session of another database than PostgreSQL.
WRITING_SQL = re.compile(r"\b(insert\s+into|delete\s+from|merge\s+into|update\s.+?\sset)\b", re.IGNORECASE | re.DOTALL)


@dataclass(slots=True)
class _Use:
    """What a handler has done with one other session."""

    thread: int = field(default_factory=threading.get_ident)
    task: asyncio.Task[Any] | None = field(default_factory=current_task)
    has_begun: bool = False
    has_writes: bool = False
    # It is on the handler's connection, or in autocommit mode. So what it flushes is not lost.
    needs_no_commit: bool = False
    shares_connection: bool = False
    # Those to PostgreSQL whose writes need a commit of this session.
    connections: list[sa.Connection] = field(default_factory=list)

    @property
    def is_over(self) -> bool:
        """False for a task that the handler has created, and that still runs. It may commit its session later."""
        return self.task is None or self.task.done() or self.task is current_task()


# Tasks that the handler creates inherit it, and so do the threads of `asyncio.to_thread`.
_uses: ContextVar[dict[Session, _Use] | None] = ContextVar("waljet.other_sessions", default=None)


def mark_as_own(session: Session, connection: sa.Connection) -> None:
    session.info[OWN] = True
    connection.execution_options(**{OWN: True})


def checked(handler: Callable[..., Any]) -> Callable[..., Any]:
    """Returns a handler that fails if it leaves writes in another session. It needs a context of its own."""

    def run(*arguments: object) -> object:
        _uses.set({})
        try:
            result = handler(*arguments)
            check()
            return result
        finally:
            for session in _left_open():
                session.rollback()

    async def run_async(*arguments: object) -> object:
        _uses.set({})
        try:
            result = await handler(*arguments)
            if _uses.get():
                await greenlet_spawn(check)
            return result
        finally:
            for session in _left_open():
                await greenlet_spawn(session.rollback)

    return run_async if is_asynchronous(handler) else run


def check() -> None:
    """Raises if the running handler has writes in another session that are not committed."""
    for session, use in _finished_uses():
        # What the handler has sent through the driver itself, such as COPY, has passed no listener.
        if use.thread == threading.get_ident() and not use.has_writes:
            # asyncpg does not tell whether the transaction has failed.
            with suppress(Exception):
                use.has_writes = any(map(_has_written, use.connections))
        if use.has_writes or session.deleted or any(session.is_modified(changed) for changed in session.dirty):
            raise RuntimeError(LOST_WRITES)


def _has_written(connection: sa.Connection) -> bool:
    if connection.closed or connection.invalidated:
        return False
    if _driver.transaction_state(connection.connection.driver_connection) not in (None, _driver.IN_TRANSACTION):
        return False
    # With a cursor of the driver, no listener is called, neither ours nor the user's.
    with closing(connection.connection.cursor()) as cursor:
        cursor.execute(HAS_WRITTEN)
        [row] = cursor.fetchall()
    return bool(row[0])


def _left_open() -> list[Session]:
    """Returns the sessions to roll back. Each would keep a connection, and its objects would reach the next event."""
    thread = threading.get_ident()
    return [
        session
        for session, use in _finished_uses()
        if use.has_begun and use.thread == thread and not use.shares_connection and session.in_transaction()
    ]


def _finished_uses() -> list[tuple[Session, _Use]]:
    return [(session, use) for session, use in list((_uses.get() or {}).items()) if use.is_over]


def listen() -> None:
    """Adds the listeners to all sessions of the program. Outside of a handler they do nothing."""
    listeners: dict[str, Callable[..., None]] = {
        "after_transaction_create": _on_transaction,
        "after_begin": _on_connection,
        "transient_to_pending": _on_new_object,
        "after_flush": _on_flush,
        "persistent_to_detached": _on_detached_object,
        "after_commit": _on_commit,
        "after_soft_rollback": _on_rollback,
    }
    for name, listener in listeners.items():
        if not sa.event.contains(Session, name, listener):
            sa.event.listen(Session, name, listener)


def _use_of(session: Session) -> _Use | None:
    uses = _uses.get()
    if uses is None or OWN in session.info:
        return None
    return uses.get(session) or uses.setdefault(session, _Use())


def _on_transaction(session: Session, transaction: SessionTransaction) -> None:
    if transaction.parent is None and (use := _use_of(session)):
        use.has_begun = True


def _on_connection(session: Session, transaction: SessionTransaction, connection: sa.Connection) -> None:
    if transaction.nested or not (use := _use_of(session)):
        return
    use.shares_connection = OWN in connection.get_execution_options()
    use.needs_no_commit = use.shares_connection or getattr(connection.connection.dbapi_connection, "autocommit", False)

    if use.needs_no_commit:
        return
    is_postgres = connection.dialect.name == "postgresql"

    # It cannot wait for the end of the handler, which may close the session before.
    def on_statement(_: object, cursor: object, statement: str, *more: object) -> None:
        if use.has_writes:
            return
        if is_postgres:
            use.has_writes = not BEFORE_THE_SNAPSHOT.fullmatch(statement) and _has_written(connection)
        else:
            use.has_writes = bool(WRITING_SQL.search(statement))

    sa.event.listen(connection, "after_cursor_execute", on_statement)
    if is_postgres:
        use.connections.append(connection)


def _on_new_object(session: Session, instance: object) -> None:
    if use := _use_of(session):
        use.has_writes = True


def _on_flush(session: Session, context: object) -> None:
    if use := _use_of(session):
        use.has_writes = not use.needs_no_commit


def _on_detached_object(session: Session, instance: object) -> None:
    """Closing a session forgets its changes. Flask does that at the end of `app.app_context()`."""
    if (use := _use_of(session)) and session.is_modified(instance):
        use.has_writes = True


def _on_commit(session: Session) -> None:
    if (use := _use_of(session)) and not session.in_nested_transaction():
        use.has_writes = False


def _on_rollback(session: Session, transaction: SessionTransaction) -> None:
    """The handler has given these writes up on purpose."""
    if transaction.parent is None and (use := _use_of(session)):
        use.has_writes = False
