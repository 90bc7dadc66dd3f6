"""For unit tests: lists the events that a test has published, and runs handlers on them. It needs only the database.

    outbox = Outbox(tx)
    place_order(tx)
    assert [event.type for event in outbox.events()] == ["order.created"]
    outbox.deliver(worker)

Each handler runs in a savepoint of the test's transaction, so nothing is committed. What would fail the attempt in a
worker, such as an exception or a `commit()`, fails the test. `RetryLater` is raised to the test, too.
"""

import asyncio
import contextvars
import json
from collections.abc import Coroutine, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any, Self

from ._access import complete
from ._claims import ClaimHealth
from ._errors import postponement
from ._event import Event
from ._handler import Handler
from ._publish import OUTBOX, quoted_table
from ._savepoints import Savepoints
from ._statement import Rows, execute, execute_async
from ._task import Consumer, Task
from ._worker import Worker

__all__ = ["AsyncOutbox", "Outbox"]

LAST = "SELECT coalesce(max(seq), 0) FROM {table}"
AFTER = """
SELECT CAST(id AS text), aggregate_type, aggregate_id, event_type, tenant_id, schema_version, CAST(payload AS text),
    CAST(headers AS text), created_at
FROM {table} WHERE seq > %(last)s ORDER BY seq
"""


class Outbox:
    """Sees the events that are published after its creation, as far as `tx` sees them.

    `tx` and `table` are what `waljet.publish` takes.
    """

    def __init__(self, tx: object, *, table: str = OUTBOX) -> None:
        self._tx, self._table = tx, quoted_table(table)
        self._deliveries = _Deliveries()
        self._last = self._query(LAST)[0][0]

    def events(self) -> list[Event]:
        """Returns the events in the order in which they were published."""
        return [_event(row) for row in self._query(AFTER, last=self._last)]

    def deliver(self, *workers: Worker) -> list[Event]:
        """Gives each worker the events that it has not had, also those that handlers publish. Returns them."""
        delivered: list[Event] = []
        while calls := self._deliveries.pending(workers, self.events()):
            for call in calls:
                if call.handler.asynchronous:
                    raise TypeError(f"the handler of {call.handler.pattern} is async def, so it needs AsyncOutbox")
                with self._deliveries.recording(call):
                    contextvars.copy_context().run(complete, call.run(self._tx))
                delivered += call.events
        return delivered

    def _query(self, sql: str, **values: object) -> Rows:
        rows = execute(self._tx, sql.format(table=self._table), values)
        if isinstance(rows, Coroutine):
            rows.close()
            raise TypeError("tx is asynchronous; use: await AsyncOutbox.create(tx)")
        return rows


class AsyncOutbox:
    """`Outbox` for an asynchronous `tx`, and handlers with `async def`."""

    def __init__(self, tx: object, last: int, *, table: str = OUTBOX) -> None:
        self._tx, self._last, self._table = tx, last, quoted_table(table)
        self._deliveries = _Deliveries()

    @classmethod
    async def create(cls, tx: object, *, table: str = OUTBOX) -> Self:
        return cls(tx, (await execute_async(tx, LAST.format(table=quoted_table(table))))[0][0], table=table)

    async def events(self) -> list[Event]:
        rows = await execute_async(self._tx, AFTER.format(table=self._table), {"last": self._last})
        return [_event(row) for row in rows]

    async def deliver(self, *workers: Worker) -> list[Event]:
        delivered: list[Event] = []
        while calls := self._deliveries.pending(workers, await self.events()):
            for call in calls:
                if not call.handler.asynchronous:
                    raise TypeError(f"the handler of {call.handler.pattern} is def, so it needs Outbox")
                # A task has context variables of its own.
                with self._deliveries.recording(call):
                    await asyncio.create_task(call.run(self._tx))
                delivered += call.events
        return delivered


@dataclass(frozen=True, slots=True)
class _Call:
    worker: Worker
    handler: Handler
    events: list[Event]

    async def run(self, tx: object) -> None:
        """Takes the same steps as a worker. Only the adapter is another one."""
        name, database = self.worker.name, Savepoints(self.worker._settings.database, tx)
        consumer = Consumer(name, database, inbox=False, claims=ClaimHealth(name), loop=None)
        task = Task(consumer, "test", "no ticket", self.handler, self.events)
        try:
            await task.attempt()
        except Exception as error:
            if explanation := task.explain(error):
                error.add_note(f"In a worker, {explanation}")
            raise


class _Deliveries:
    """Remembers which consumer has had which event."""

    def __init__(self) -> None:
        self._done: set[tuple[str, str]] = set()

    def pending(self, workers: Sequence[Worker], events: list[Event]) -> list[_Call]:
        calls: list[_Call] = []
        planned = set(self._done)
        for worker in workers:
            handlers = worker._prepared_handlers()
            for event in events:
                handler = next((handler for handler in handlers if handler.matches(event.type)), None)
                if handler is None or (worker.name, event.id) in planned:
                    continue
                planned.add((worker.name, event.id))
                if calls and calls[-1].handler is handler and len(calls[-1].events) < (handler.batch or 1):
                    calls[-1].events.append(replace(event))
                else:
                    calls.append(_Call(worker, handler, [replace(event)]))
        return calls

    @contextmanager
    def recording(self, call: _Call) -> Iterator[None]:
        """Surrounds a call. Its events come again only after `RetryLater`."""
        keys = {(call.worker.name, event.id) for event in call.events}
        self._done |= keys
        try:
            yield
        except Exception as error:
            if postponement(error):
                self._done -= keys
            raise


def _event(row: Sequence[Any]) -> Event:
    id, aggregate_type, aggregate_id, event_type, tenant_id, schema_version, payload, headers, created_at = row
    # The dispatcher has the same rule.
    has_prefix = event_type.lower().startswith(f"{aggregate_type.lower()}.")
    return Event(
        id=id,
        type=event_type if has_prefix else f"{aggregate_type}.{event_type}",
        aggregate_type=aggregate_type,
        aggregate_id=aggregate_id,
        tenant_id=tenant_id,
        schema_version=schema_version,
        payload=(payload or "").encode(),
        headers=json.loads(headers),
        committed_at=created_at,
    )
