"""One task from the dispatcher: claim, handler, commit, and the answer that says how it went."""

import enum
import logging
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass

from . import _tracing
from ._adapter import Adapter, literal
from ._errors import ENDED, ConnectionLost, Rejected, describe, sqlstate
from ._event import Event
from ._handler import Handler

log = logging.getLogger("waljet")

Answer = dict[str, str]

# Seconds for a connection or a commit, also if the handler's own limit is shorter.
DATABASE_PATIENCE = 10.0

# What these codes mean if the statement before the commit gets them.
AT_COMMIT = {
    "25P02": "the handler has caught an error of SQL, which ends the transaction; put a savepoint around the statement",
    "34000": ENDED,
}
# Another ticket came first, or the dispatcher has changed. Both are a normal part of a takeover.
OUTDATED_TICKET = ("WJ001", "WJ002")


@dataclass(frozen=True, slots=True)
class Consumer:
    """What all tasks of a worker share."""

    name: str
    database: Adapter
    inbox: bool


class Phase(enum.Enum):
    CLAIM = enum.auto()
    HANDLER = enum.auto()
    COMMIT = enum.auto()


class _Leave(BaseException):
    """Ends a handler whose work must not be committed. `except Exception` does not catch it."""


class Task:
    """It runs in a thread or a coroutine of its own. The event loop only reads `deadline`, and calls `abandon`."""

    def __init__(self, consumer: Consumer, id: str, ticket: str, handler: Handler, events: list[Event]) -> None:
        self.id, self.handler = id, handler
        self.received_at = time.monotonic()
        self.deadline = float("inf")
        self.abandoned = False
        self._consumer, self._events = consumer, events
        self._claim_sql = f"SELECT waljet.claim({literal(ticket)}, true)"
        self._phase = Phase.CLAIM
        self._time_left = handler.timeout
        self._committed = False
        self._claim_error: BaseException | None = None

    def run(self) -> Answer:
        try:
            with _tracing.span(self._consumer.name, self._events):
                if self.handler.transaction:
                    with self._claim() as (tx, events):
                        if events:
                            self.handler.call(events, tx)
                else:
                    with self._outside(self._answer):
                        self.handler.call(self._events)
                    if not self._committed:
                        with self._claim():
                            pass
        except BaseException as error:
            return self._failure(error)
        return {"task": self.id, "outcome": "done"}

    async def run_async(self) -> Answer:
        try:
            with _tracing.span(self._consumer.name, self._events):
                if self.handler.transaction:
                    async with self._claim_async() as (tx, events):
                        if events:
                            await self.handler.call_async(events, tx)
                else:
                    with self._outside(self._answer_async):
                        await self.handler.call_async(self._events)
                    if not self._committed:
                        async with self._claim_async():
                            pass
        except BaseException as error:
            return self._failure(error)
        return {"task": self.id, "outcome": "done"}

    def abandon(self) -> Answer:
        """Returns the answer for a task that has missed its deadline. If it goes on, it does not commit."""
        self.abandoned = True
        if self._phase is Phase.HANDLER:
            return self._report("timed_out", f"the handler ran for more than {self.handler.timeout:g} s")
        if self._phase is Phase.CLAIM:
            return self._report("returned", "no connection to the database came in time, or the claim had to wait")
        return self._report("interrupted", "the database did not answer the commit in time")

    @contextmanager
    def _claim(self) -> Iterator[tuple[object, list[Event]]]:
        """Gives the transaction, and those events that the inbox does not know."""
        database, events = self._consumer.database, self._events
        with self._claiming(), database.claim(self._claim_sql) as tx:
            if self._consumer.inbox:
                events = self._new(database.execute(tx, self._inbox_sql()))
            self._enter(Phase.HANDLER)
            yield tx, events
            self._enter(Phase.COMMIT)

    @asynccontextmanager
    async def _claim_async(self) -> AsyncIterator[tuple[object, list[Event]]]:
        database, events = self._consumer.database, self._events
        with self._claiming():
            async with database.claim_async(self._claim_sql) as tx:
                if self._consumer.inbox:
                    events = self._new(await database.execute_async(tx, self._inbox_sql()))
                self._enter(Phase.HANDLER)
                yield tx, events
                self._enter(Phase.COMMIT)

    @contextmanager
    def _claiming(self) -> Iterator[None]:
        if self._committed:
            raise RuntimeError("event.transaction() was committed before; an event has one such transaction")
        self._enter(Phase.CLAIM)
        try:
            yield
        except BaseException as error:
            self._claim_error = error
            raise
        self._committed = True

    @contextmanager
    def _outside(self, open_answer: object) -> Iterator[None]:
        """Surrounds a handler without a transaction."""
        for event in self._events:
            event._open = open_answer  # type: ignore[assignment]
        self._enter(Phase.HANDLER)
        try:
            yield
        except _Leave:
            if not self._committed:
                raise
        # The handler has caught this error. If the event were claimed now, its answer would be lost.
        if self._claim_error and not self._committed:
            raise self._claim_error

    @contextmanager
    def _answer(self) -> Iterator[object]:
        with self._claim() as (tx, events):
            if events:
                yield tx
        self._after_answer(events)

    @asynccontextmanager
    async def _answer_async(self) -> AsyncIterator[object]:
        async with self._claim_async() as (tx, events):
            if events:
                yield tx
        self._after_answer(events)

    def _after_answer(self, new: list[Event]) -> None:
        # The block of a `with` can only be skipped by an exception.
        if not new:
            raise _Leave
        self._enter(Phase.HANDLER)

    def _enter(self, phase: Phase) -> None:
        """Only the time in the handler counts against its limit."""
        if self.abandoned:
            raise _Leave
        now = time.monotonic()
        if self._phase is Phase.HANDLER:
            self._time_left = self.deadline - now
        self.deadline = now + (
            self._time_left if phase is Phase.HANDLER else max(self.handler.timeout, DATABASE_PATIENCE)
        )
        self._phase = phase

    def _inbox_sql(self) -> str:
        ids = ", ".join(literal(event.id) for event in self._events)
        name = literal(self._consumer.name)
        return f"SELECT ARRAY(SELECT waljet.first_time_exact({name}, id) FROM unnest(ARRAY[{ids}]) id)"

    def _new(self, first_time: list[bool]) -> list[Event]:
        return [event for event, new in zip(self._events, first_time, strict=True) if new]

    def _failure(self, error: BaseException) -> Answer:
        if self.abandoned:
            return {}
        code, reason = sqlstate(error), describe(error)
        if self._phase is Phase.CLAIM:
            return self._report("returned", reason, logging.INFO if code in OUTDATED_TICKET else logging.WARNING)
        if isinstance(error, ConnectionLost):
            return self._report("interrupted", reason)
        if isinstance(error, Rejected):
            return self._report("rejected", reason, logging.ERROR, error)
        if self._phase is Phase.COMMIT and code in AT_COMMIT:
            reason = AT_COMMIT[code]
        answer = self._report("failed", reason, logging.ERROR, error)
        return answer | {"sqlstate": code} if code else answer

    def _report(
        self, outcome: str, reason: str, level: int = logging.WARNING, error: BaseException | None = None
    ) -> Answer:
        first, more = self._events[0], len(self._events) - 1
        what = f"{first.type} {first.id}" + (f" and {more} more" if more else f", attempt {first.attempt}")
        log.log(level, "%s: %s: %s: %s", self._consumer.name, what, outcome.replace("_", " "), reason, exc_info=error)
        return {"task": self.id, "outcome": outcome, "reason": reason}
