"""One task from the dispatcher: claim, handler, commit, and the answer that says how it went."""

import asyncio
import enum
import json
import logging
import math
import threading
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from contextvars import copy_context
from dataclasses import dataclass

from . import _tracing, _watch
from ._access import Access, Block, Claim, in_context
from ._adapter import ALREADY_CLAIMED, Adapter, literal
from ._claims import ClaimHealth
from ._errors import (
    CAUGHT,
    ENDED,
    LONGEST_REASON,
    UNFINISHED,
    ConnectionLost,
    describe,
    postponement,
    rejection,
    sqlstate,
)
from ._event import Event
from ._handler import OVERTIME, Handler
from ._keepalives import allow_slow_reading
from ._log import log
from ._retry_later import RetryLater
from ._stack_trace import stack_trace

Answer = dict[str, object]

# Seconds to get a connection and claim. A commit has at least so long, also if the handler's own limit is shorter.
DATABASE_PATIENCE = 10.0

READ_ONLY = "SELECT set_config('transaction_read_only', 'on', true)"

# What these codes mean if the statement before the commit gets them.
AT_COMMIT = {"25P02": CAUGHT, "34000": ENDED}
HANDLER_HAS_COMMITTED = "WJ003"
# The dispatcher takes this code for a standby, and counts no attempt. But a standby would have refused the claim.
READ_ONLY_TRANSACTION = "25006"
WRITE_HINT = "; a handler cannot write in event.read(), nor after its own rollback"
AFTER_COMMIT = "is done, since its transaction has committed. The handler does not run again, although it then {}"
LAST_STEP = ". Make event.transaction() the last step, and read with event.read()"


@dataclass(frozen=True, slots=True)
class Consumer:
    """What all tasks of a worker share."""

    name: str
    database: Adapter
    inbox: bool
    claims: ClaimHealth
    loop: asyncio.AbstractEventLoop | None
    attempts: int | None = None


class Phase(enum.Enum):
    CLAIM = enum.auto()
    HANDLER = enum.auto()
    COMMIT = enum.auto()


class _Leave(BaseException):
    """Ends a handler whose work must not be committed. `except Exception` does not catch it."""


class _TrialIsOver(Exception):
    """Rolls a claim back."""


class Task:
    """It runs in a thread or a coroutine of its own. The event loop only reads its state, or tells it to end."""

    def __init__(self, consumer: Consumer, id: str, ticket: str, handler: Handler, events: list[Event]) -> None:
        self.id, self.handler = id, handler
        self.received_at = time.monotonic()
        # It guards the next four. Otherwise the handler could be blamed for the deadline of the phase before it.
        self._lock = threading.Lock()
        self.phase = Phase.CLAIM
        self._deadline = math.inf
        self.abandoned = self._is_in_overtime = False
        self._watch = _watch.Watch(consumer.loop)
        self._consumer, self._events = consumer, events
        self._access = Access(consumer.database, handler.asynchronous)
        self._claim_sql = allow_slow_reading(f"SELECT waljet.claim({literal(ticket)}, true)", handler.timeout)
        self._time_left = handler.timeout
        self._has_claim = self._is_revoked = False
        self._open_readings = 0
        self._claim_error: BaseException | None = None
        self._pool_hint = ""
        # In a group, the event whose handler is running or has failed.
        self._current: Event | None = None

    async def run(self) -> Answer:
        """Never raises. Call it in a context that only this task has."""
        try:
            await self.attempt()
        except BaseException as error:
            return {} if self.abandoned else self._failure(error)
        return {"task": self.id, "outcome": "done"}

    async def attempt(self) -> None:
        """Raises what the handler or the database has raised."""
        _watch.begin(self._watch)
        if self.handler.group and len(self._events) > 1:
            return await self._attempt_group()
        with _tracing.span(self._consumer.name, self._events):
            if self.handler.transaction:
                async with self._claim() as (tx, events):
                    if events:
                        await self.handler.call(events, tx)
            else:
                await self._attempt_without_transaction()

    def announce_stop(self) -> None:
        for event in self._events:
            event.is_stopping = True

    def revoke(self) -> None:
        """Its ticket is invalid. The server has ended its transaction, but a server that has vanished cannot say so."""
        self.announce_stop()
        if not self._is_revoked and not self._watch.has_committed:
            self._is_revoked = True
            self._watch.cut_connections()

    def begin_overtime(self, now: float) -> bool:
        """Asks a late handler without a transaction to stop, and returns whether it has done so just now.

        The task is not answered before the call ends, because the retry would repeat a call that may still succeed.
        """
        if self.handler.transaction or self._watch.has_committed:
            return False
        with self._lock:
            if now < self._deadline or self.phase is not Phase.HANDLER or self._is_in_overtime:
                return False
            self._is_in_overtime, self._deadline = True, now + OVERTIME
        self.announce_stop()
        self._pool_hint = self._hint_for_full_pool()
        if self.handler.can_be_cancelled or self._has_claim or self._open_readings:
            self._watch.interrupt()
        waits = f"the handler has run for {self.handler.timeout:g} s; its event waits until the call ends"
        log(logging.WARNING, self._consumer.name, f"{self._names()}: {waits}")
        return True

    def abandon_if_late(self, now: float, *, only_in_handler: bool) -> Answer | None:
        """Returns the answer for a task that has missed its deadline. If it goes on, it does not commit."""
        with self._lock:
            if now < self._deadline or (only_in_handler and self.phase is not Phase.HANDLER):
                return None
            self.abandoned = True
        self.announce_stop()
        hint = self._hint_for_full_pool()
        self._watch.interrupt()
        too_long = f"ran for more than {self.handler.timeout:g} s"
        if self._watch.has_committed:
            return self._done_with_problem(too_long)
        if self.phase is Phase.HANDLER:
            return self._report("timed_out", f"the handler {too_long}{hint}", logging.ERROR)
        if self.phase is Phase.CLAIM:
            return self._not_claimed(f"no connection came in time, or the database did not answer the claim{hint}")
        return self._report("interrupted", "the database did not answer the commit in time")

    def open_answer(self) -> Block:
        return Block(self._access, self._answer())

    def open_reading(self) -> Block:
        return Block(self._access, self._reading())

    async def _attempt_group(self) -> None:
        async with self._claim() as (tx, events):
            for event in events:
                with self._lock:
                    if self.abandoned:
                        raise _Leave
                    self._deadline = time.monotonic() + self.handler.timeout
                    self._current = event
                await in_context(copy_context(), self._call_in_group(event, tx))
            self._current = None

    async def _call_in_group(self, event: Event, shared: object) -> None:
        """Makes the checks of a commit at once, so that a mistake belongs to this event."""
        with _tracing.span(self._consumer.name, [event]), self._consumer.database.for_one_event(shared) as tx:
            self._watch.follow(tx)
            await self.handler.call([event], tx)
            if await self._has_unfinished_statements():
                raise RuntimeError(UNFINISHED)
            self._watch.check_transaction()
            await self._access.flush_writes(tx)

    async def _attempt_without_transaction(self) -> None:
        # If the event cannot be claimed, it comes again. Without this trial, a handler would send a mail each time.
        with suppress(_TrialIsOver):
            self._enter(Phase.CLAIM)
            async with Claim(self._access, self._claim_sql, self._may_claim_again) as tx:
                self._consumer.claims.succeeded()
                events = await self._new_events(tx) if self._consumer.inbox else self._events
                raise _TrialIsOver
        for event in events:
            event._transactions = self
        self._enter(Phase.HANDLER)
        try:
            if events:
                await self.handler.call(events)
        except _Leave:
            if not self._watch.has_committed:
                raise
        if self._watch.has_committed:
            return
        # The handler has caught this error. If the event were claimed now, its answer would be lost.
        if self._claim_error is not None:
            raise self._claim_error
        async with self._claim():
            pass

    @asynccontextmanager
    async def _claim(self) -> AsyncIterator[tuple[object, list[Event]]]:
        """Gives the transaction, and those events that the inbox does not know."""
        if self._has_claim or self._watch.has_committed:
            raise RuntimeError("event.transaction() was opened before; an event has one, and event.read() is to read")
        self._has_claim = True
        cause_of_cut: Exception | None = None
        try:
            if self._open_readings:
                raise RuntimeError("leave the block of event.read() before you open event.transaction()")
            self._enter(Phase.CLAIM)
            async with Claim(self._access, self._claim_sql, self._may_claim_again) as tx:
                self._consumer.claims.succeeded()
                events = await self._new_events(tx) if self._consumer.inbox else self._events
                self._watch.follow(tx)
                self._enter(Phase.HANDLER)
                try:
                    yield tx, events
                except Exception as error:
                    self._note_full_pool(error)
                    # As after `asyncio.gather`, which raises the first error while its other coroutines go on.
                    if await self._cut_off_unfinished_statements():
                        cause_of_cut = error
                    raise
                if await self._cut_off_unfinished_statements():
                    cause_of_cut = RuntimeError(UNFINISHED)
                    raise cause_of_cut
                self._enter(Phase.COMMIT)
        except BaseException as error:
            self._claim_error = error
            if cause_of_cut is None or not isinstance(error, Exception):
                raise
        finally:
            self._has_claim = False
            self._watch.unfollow()
        # The adapter has only seen that the connection was lost.
        if cause_of_cut is not None:
            self._claim_error = cause_of_cut
            raise cause_of_cut
        self._watch.has_committed = True

    def _may_claim_again(self, error: Exception) -> bool:
        """The adapter has discarded the connection. Often it was only closed while it was idle."""
        return not self.abandoned and sqlstate(error) != ALREADY_CLAIMED

    async def _new_events(self, tx: object) -> list[Event]:
        # With a list of values, each size of a task would get an entry in pg_stat_statements.
        ids = literal(json.dumps([event.id for event in self._events], ensure_ascii=False))
        name = literal(self._consumer.name)
        sql = f"SELECT ARRAY(SELECT waljet.first_time_exact({name}, id) FROM json_array_elements_text({ids}) id)"
        first_time = await self._access.execute(tx, sql)
        return [event for event, is_new in zip(self._events, first_time, strict=True) if is_new]

    def _note_full_pool(self, error: Exception) -> None:
        """The error may be the pool's own time-out. After the rollback, the pool does not look full any more."""
        if "Timeout" in type(error).__name__:
            self._pool_hint = self._hint_for_full_pool()

    async def _has_unfinished_statements(self) -> bool:
        if self.handler.asynchronous:
            # Lets the tasks begin that the handler has created.
            await asyncio.sleep(0)
        return self._watch.has_unfinished_statements()

    async def _cut_off_unfinished_statements(self) -> bool:
        """Returns whether there were any. After a rollback, one could be committed with the connection's next event."""
        if not await self._has_unfinished_statements():
            return False
        self._watch.interrupt()
        return True

    @asynccontextmanager
    async def _answer(self) -> AsyncIterator[object]:
        async with self._claim() as (tx, events):
            if events:
                yield tx
        # The block of a `with` can only be skipped by an exception.
        if not events:
            raise _Leave
        self._enter(Phase.HANDLER)

    @asynccontextmanager
    async def _reading(self) -> AsyncIterator[object]:
        if self._must_leave():
            raise _Leave
        async with self._access.transaction() as tx:
            await self._access.execute(tx, allow_slow_reading(READ_ONLY, self.handler.timeout))
            self._open_readings += 1
            try:
                yield tx
            finally:
                self._open_readings -= 1

    def _enter(self, phase: Phase) -> None:
        """Only the time in the handler counts against its limit."""
        with self._lock:
            if self._must_leave():
                raise _Leave
            now = time.monotonic()
            if self.phase is Phase.HANDLER:
                self._time_left = self._deadline - now
            if phase is Phase.HANDLER:
                self._deadline = now + self._time_left
                self._watch.has_reached_handler = True
            elif phase is Phase.COMMIT and self.handler.timeout > DATABASE_PATIENCE:
                self._deadline = now + self.handler.timeout
            else:
                self._deadline = now + DATABASE_PATIENCE
            self.phase = phase

    def _must_leave(self) -> bool:
        """A late handler that cannot have noticed its timeout has done all of its work, so it may still commit."""
        return self.abandoned or (
            self._is_in_overtime
            and (self._watch.is_interrupted or any(event._has_shown_stop for event in self._events))
        )

    def _hint_for_full_pool(self) -> str:
        pool = self._consumer.database.pool_usage()
        if not pool or pool.in_use < pool.size:
            return ""
        return (
            f"; the pool has {pool.size} connections, and all are in use. A handler that also uses the pool needs a "
            "second one, so use tx, or a pool that is larger than concurrency"
        )

    def explain(self, error: BaseException) -> str | None:
        """Returns what the handler has done wrong, if the database's error does not say it."""
        if self._watch.has_committed:
            return "the event " + self._after_commit("raised this error")
        code = sqlstate(error) or ""
        if code == HANDLER_HAS_COMMITTED:
            return ENDED
        if code == READ_ONLY_TRANSACTION:
            return describe(error)[: LONGEST_REASON // 2] + WRITE_HINT
        return AT_COMMIT.get(code) if self.phase is Phase.COMMIT else None

    def _failure(self, error: BaseException) -> Answer:
        code, reason = sqlstate(error), describe(error)
        if self._watch.has_committed:
            return self._done_with_problem(f"raised {reason}", error)
        if self.phase is Phase.CLAIM:
            return self._not_claimed(reason, code)
        if self._is_in_overtime:
            too_long = f"the handler ran for more than {self.handler.timeout:g} s{self._pool_hint}"
            return self._report("timed_out", too_long, logging.ERROR)
        if issubclass(type(error), ConnectionLost):
            return self._report("interrupted", reason)
        if (rejected := rejection(error)) is not None:
            return self._report("rejected", describe(rejected), logging.ERROR, error)
        if (wish := postponement(error)) is not None:
            return self._postponed(wish)
        answer = self._report("failed", (self.explain(error) or reason) + self._pool_hint, logging.ERROR, error)
        return answer | {"sqlstate": code} if code and code != READ_ONLY_TRANSACTION else answer

    def _postponed(self, wish: RetryLater) -> Answer:
        reason = describe(wish) + (f", after {describe(wish.__cause__)}" if wish.__cause__ is not None else "")
        if self._is_out_of_time():
            answer = self._report("retry_later", reason, logging.ERROR, wish)
        else:
            answer = self._report("retry_later", reason, logging.INFO if wish.pause else logging.DEBUG)
        return answer | {"retry_after_ms": math.ceil(wish.seconds * 1000)} | ({"pause": True} if wish.pause else {})

    def _is_out_of_time(self) -> bool:
        """`RetryLater` is no attempt, so it makes a dead letter only when `retry_for` has ended."""
        event, own = self._events[0], self.handler.retries
        attempts = self._consumer.attempts if own.is_default else own.attempts
        return event.is_last_attempt and (attempts is None or event.attempt < attempts)

    def _not_claimed(self, reason: str, code: str | None = None) -> Answer:
        if code != ALREADY_CLAIMED:
            self._consumer.claims.failed(reason, code)
        return self._report("returned", reason, logging.DEBUG)

    def _done_with_problem(self, problem: str, error: BaseException | None = None) -> Answer:
        log(logging.ERROR, self._consumer.name, f"{self._names()} {self._after_commit(problem)}", error)
        return {"task": self.id, "outcome": "done"}

    def _after_commit(self, problem: str) -> str:
        """A handler with a transaction gets here by a function that it has given to Django's `on_commit`."""
        return AFTER_COMMIT.format(problem) + ("" if self.handler.transaction else LAST_STEP)

    def _report(
        self, outcome: str, reason: str, level: int = logging.WARNING, error: BaseException | None = None
    ) -> Answer:
        attempt = f", attempt {self._events[0].attempt}" if len(self._events) == 1 else ""
        if outcome == "interrupted" and self._events[0].is_last_attempt:
            level = logging.ERROR
        # Error trackers group records without an exception by their format, which is the same for all of ours.
        logged = TimeoutError(f"{self.handler.name}: {reason}") if outcome == "timed_out" else error
        log(level, self._consumer.name, f"{self._names()}{attempt}: {outcome.replace('_', ' ')}: {reason}", logged)
        answer: Answer = {"task": self.id, "outcome": outcome, "reason": reason[:LONGEST_REASON]}
        if error is not None:
            answer["stack"] = stack_trace(error)
        if (current := self._current) is not None:
            answer["event"] = next(index for index, event in enumerate(self._events) if event is current)
        return answer

    def _names(self) -> str:
        if (current := self._current) is not None:
            return f"{current.type} {current.id} in a group of {len(self._events)}"
        first, more = self._events[0], len(self._events) - 1
        return f"{first.type} {first.id}" + (f" and {more} more" if more else "")
