"""Notices a handler that writes through a session of SQLAlchemy other than its own, and never commits that session.

Code that is shared with a web application does so with `scoped_session`, or with Flask's `db.session`. The writes would
vanish, and the event would be done.
"""

import re
import threading
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

import sqlalchemy as sa
from sqlalchemy.orm import ORMExecuteState, Session, SessionTransaction
from sqlalchemy.util import greenlet_spawn

from ._handler import is_asynchronous
from ._watch import current_task

# The key in `Session.info` that marks the session of a worker.
OWN = "waljet"

LOST_WRITES = (
    "the handler has written through another session than its own, such as a scoped_session or Flask's db.session, and "
    "these writes were not committed; use the session that the handler gets, or give the scoped_session to Database()"
)
WRITING_SQL = re.compile(r"\s*(insert|update|delete|merge)\b", re.IGNORECASE)


class OtherSessions:
    def __init__(self) -> None:
        # A task that the handler creates inherits its context variables, but its sessions are its own matter.
        self._owner = _thread_and_task()
        self._begun: set[Session] = set()
        self._used: set[Session] = set()
        self._written: set[Session] = set()

    def check(self) -> None:
        if self._written or any(_has_changes(session) for session in self._used):
            raise RuntimeError(LOST_WRITES)

    def left_open(self) -> list[Session]:
        """Returns those to roll back. Each would keep a connection, and its objects would reach the next event."""
        return [session for session in self._begun if session.in_transaction()]


_current: ContextVar[OtherSessions | None] = ContextVar("waljet.other_sessions", default=None)


def checked(handler: Callable[..., Any]) -> Callable[..., Any]:
    """Returns a handler that fails if it leaves writes in another session. It needs a context of its own."""

    def run(*arguments: object) -> object:
        _current.set(others := OtherSessions())
        try:
            result = handler(*arguments)
            others.check()
            return result
        finally:
            for session in others.left_open():
                session.rollback()

    async def run_async(*arguments: object) -> object:
        _current.set(others := OtherSessions())
        try:
            result = await handler(*arguments)
            others.check()
            return result
        finally:
            for session in others.left_open():
                await greenlet_spawn(session.rollback)

    return run_async if is_asynchronous(handler) else run


def listen() -> None:
    """Adds the listeners to all sessions of the program. Outside of a handler they do nothing."""
    listeners: dict[str, Callable[..., None]] = {
        "after_transaction_create": _began,
        "do_orm_execute": _executes,
        "transient_to_pending": _wrote,
        "after_flush": _wrote,
        "persistent_to_detached": _drops,
        "after_commit": _committed,
        "after_soft_rollback": _rolled_back,
    }
    for name, listener in listeners.items():
        if not sa.event.contains(Session, name, listener):
            sa.event.listen(Session, name, listener)


def _thread_and_task() -> tuple[int, object]:
    return threading.get_ident(), current_task()


def _observer_of(session: Session) -> OtherSessions | None:
    others = _current.get()
    if others is None or OWN in session.info or others._owner != _thread_and_task():
        return None
    others._used.add(session)
    return others


def _has_changes(session: Session) -> bool:
    return bool(session.deleted) or any(session.is_modified(changed) for changed in session.dirty)


def _began(session: Session, transaction: SessionTransaction) -> None:
    if transaction.parent is None and (others := _observer_of(session)):
        others._begun.add(session)


def _executes(state: ORMExecuteState) -> None:
    if others := _observer_of(state.session):
        statement = state.statement
        if statement.is_dml or (isinstance(statement, sa.TextClause) and WRITING_SQL.match(statement.text)):
            others._written.add(state.session)


def _wrote(session: Session, _: object) -> None:
    if others := _observer_of(session):
        others._written.add(session)


def _drops(session: Session, instance: Any) -> None:
    """Closing a session forgets its changes. Flask does that at the end of `app.app_context()`."""
    if (others := _observer_of(session)) and session.is_modified(instance):
        others._written.add(session)


def _committed(session: Session) -> None:
    if (others := _observer_of(session)) and not session.in_nested_transaction():
        others._written.discard(session)


def _rolled_back(session: Session, transaction: SessionTransaction) -> None:
    """The handler has given these writes up on purpose."""
    if transaction.parent is None and (others := _observer_of(session)):
        others._written.discard(session)
