"""For unit tests: lists the events that a test has published, and runs handlers on them. It needs only the database.

    outbox = Outbox(tx)
    place_order(tx)
    assert [event.type for event in outbox.events()] == ["order.created"]
    outbox.deliver(worker)

Handlers get the test's `tx`, and nothing is committed. An exception of a handler fails the test.
"""

import json
from collections.abc import AsyncIterator, Awaitable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from dataclasses import replace
from typing import Any, Self, cast

from ._event import Event
from ._handler import Handler
from ._statement import Rows, execute
from ._worker import Worker

__all__ = ["AsyncOutbox", "Outbox"]

LAST = "SELECT coalesce(max(seq), 0) FROM public.outbox"
AFTER = """
SELECT CAST(id AS text), aggregate_type, aggregate_id, event_type, tenant_id, schema_version, CAST(payload AS text),
    CAST(headers AS text), created_at
FROM public.outbox WHERE seq > %(last)s ORDER BY seq
"""


class Outbox:
    """Sees the events that are published after its creation, as far as `tx` sees them.

    `tx` is what `waljet.publish` takes: a connection of psycopg, a session of SQLAlchemy, or `django.db.connection`.
    """

    def __init__(self, tx: object) -> None:
        self._tx = tx
        self._deliveries = _Deliveries()
        self._last = self._query(LAST)[0][0]

    def events(self) -> list[Event]:
        """Returns the events in the order in which they were published."""
        return [_event(row) for row in self._query(AFTER, last=self._last)]

    def deliver(self, *workers: Worker) -> list[Event]:
        """Gives each worker the events that it has not had, also those that handlers publish. Returns them."""
        delivered: list[Event] = []
        while calls := self._deliveries.pending(workers, self.events()):
            for handler, events in calls:
                if handler.asynchronous:
                    raise TypeError(f"the handler of {handler.pattern} is async def, so it needs AsyncOutbox")
                handler.call(events, *_arguments(handler, events, self._tx, self._answer))
                delivered += events
        return delivered

    @contextmanager
    def _answer(self) -> Iterator[object]:
        yield self._tx

    def _query(self, sql: str, **values: object) -> Rows:
        rows = execute(self._tx, sql, values)
        if isinstance(rows, Awaitable):
            cast(Any, rows).close()
            raise TypeError("tx is asynchronous; use: await AsyncOutbox.create(tx)")
        return rows


class AsyncOutbox:
    """`Outbox` for an asynchronous `tx`, and handlers with `async def`."""

    def __init__(self, tx: object, last: int) -> None:
        self._tx, self._last = tx, last
        self._deliveries = _Deliveries()

    @classmethod
    async def create(cls, tx: object) -> Self:
        return cls(tx, (await cast(Awaitable[Rows], execute(tx, LAST, {})))[0][0])

    async def events(self) -> list[Event]:
        return [_event(row) for row in await cast(Awaitable[Rows], execute(self._tx, AFTER, {"last": self._last}))]

    async def deliver(self, *workers: Worker) -> list[Event]:
        delivered: list[Event] = []
        while calls := self._deliveries.pending(workers, await self.events()):
            for handler, events in calls:
                if not handler.asynchronous:
                    raise TypeError(f"the handler of {handler.pattern} is def, so it needs Outbox")
                await handler.call_async(events, *_arguments(handler, events, self._tx, self._answer))
                delivered += events
        return delivered

    @asynccontextmanager
    async def _answer(self) -> AsyncIterator[object]:
        yield self._tx


class _Deliveries:
    """Remembers which consumer has had which event."""

    def __init__(self) -> None:
        self._done: set[tuple[str, str]] = set()

    def pending(self, workers: Sequence[Worker], events: list[Event]) -> list[tuple[Handler, list[Event]]]:
        calls: list[tuple[Handler, list[Event]]] = []
        for worker in workers:
            for event in events:
                handler = next((handler for handler in worker._handlers if handler.matches(event.type)), None)
                if handler is None or (worker.name, event.id) in self._done:
                    continue
                self._done.add((worker.name, event.id))
                if calls and calls[-1][0] is handler and len(calls[-1][1]) < (handler.batch or 1):
                    calls[-1][1].append(replace(event))
                else:
                    calls.append((handler, [replace(event)]))
        return calls


def _arguments(handler: Handler, events: list[Event], tx: object, open_answer: Any) -> tuple[object, ...]:
    if handler.transaction:
        return (tx,)
    for event in events:
        event._open = open_answer
    return ()


def _event(row: Sequence[Any]) -> Event:
    id, aggregate_type, aggregate_id, event_type, tenant_id, schema_version, payload, headers, created_at = row
    return Event(
        id=id,
        type=event_type if event_type.startswith(f"{aggregate_type}.") else f"{aggregate_type}.{event_type}",
        aggregate_type=aggregate_type,
        aggregate_id=aggregate_id,
        tenant_id=tenant_id,
        schema_version=schema_version,
        payload=(payload or "").encode(),
        headers=json.loads(headers),
        committed_at=created_at,
    )
