"""The steps of `waljet.testing`, written once as coroutines. With a blocking `tx`, they never have to wait."""

import asyncio
import contextvars
import json
from collections.abc import Coroutine, Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from typing import Any

from ._access import complete
from ._checks import duration
from ._clock import Clock, Timer
from ._deliveries import Call, Deliveries
from ._errors import sqlstate
from ._event import Event
from ._message_headers import headers_of
from ._publish import quoted_table
from ._statement import Rows, execute, execute_async
from ._timer import LONGEST_DELAY, with_hints
from ._worker import Worker

FIELDS = """CAST(id AS text), aggregate_type, aggregate_id, event_type, tenant_id, coalesce(schema_version, 1),
    CAST(payload AS text), CAST(headers AS text)"""

START = "SELECT coalesce(max(seq), 0), CAST(extract(epoch FROM clock_timestamp()) AS text) FROM {table}"
# The time as a text, since Django without USE_TZ drops its time zone.
EVENTS = f"""SELECT {FIELDS}, CAST(extract(epoch FROM created_at) AS text), seq
FROM {{table}} WHERE seq > %(last)s ORDER BY seq"""
TIMERS = f"""SELECT {FIELDS}, key, due_at, due_at - set_at, CAST(every AS text) FROM waljet.timer
WHERE extract(epoch FROM set_at) >= CAST(CAST(%(since)s AS text) AS numeric) ORDER BY set_at"""
TAKE_SINGLE = "DELETE FROM waljet.timer WHERE id = CAST(CAST(%(id)s AS text) AS uuid) RETURNING *"
TAKE_REPEATING = "SELECT * FROM waljet.take_timers(ARRAY[CAST(CAST(%(id)s AS text) AS uuid)], NULL)"
FIRE = """
INSERT INTO {table} (id, aggregate_type, aggregate_id, event_type, payload, tenant_id, schema_version, headers)
SELECT id, aggregate_type, aggregate_id, event_type, payload, tenant_id, coalesce(schema_version, 1),
    coalesce(headers, jsonb_build_object())
FROM due"""

# A table that is missing, has other columns, or is a view that takes no rows.
OF_OTHER_TABLE = {"42P01", "42703", "42804", "23502", "0A000", "55000"}


class Steps:
    def __init__(self, tx: object, table: str, *, asynchronous: bool, last: int = 0) -> None:
        self._tx, self._table, self._asynchronous = tx, quoted_table(table), asynchronous
        self._last, self._since = last, "0"
        self._deliveries, self._clock = Deliveries(), Clock()

    async def start(self) -> None:
        """Hides the events and timers that exist."""
        with self._explaining():
            [(self._last, self._since)] = await self._query(START)

    async def events(self) -> list[Event]:
        with self._explaining():
            return [_event(row) for row in await self._query(EVENTS, last=self._last)]

    async def timers(self) -> list[Timer]:
        with with_hints():
            rows = await self._query(TIMERS, since=self._since)
        return self._clock.in_order([_timer(row) for row in rows])

    async def deliver(self, workers: Sequence[Worker]) -> list[Event]:
        delivered: list[Event] = []
        while workers and (calls := self._deliveries.pending(workers, await self.events())):
            for call in calls:
                await self._run(call)
                delivered += call.events
        return delivered

    async def advance(self, seconds: float | timedelta, workers: Sequence[Worker]) -> list[Event]:
        self._clock.begin_step(timedelta(seconds=duration("the time to pass", seconds, 0, LONGEST_DELAY)))
        fired = set()
        await self.deliver(workers)
        while timer := self._clock.go_to_next(await self.timers()):
            take = TAKE_REPEATING if timer.every else TAKE_SINGLE
            with self._explaining():
                await self._query(f"WITH due AS ({take}){FIRE}", id=timer.id)
            fired.add(timer.id)
            await self.deliver(workers)
        return [event for event in await self.events() if event.id in fired]

    async def _run(self, call: Call) -> None:
        if call.handler.asynchronous != self._asynchronous:
            kind, needed = ("async def", "AsyncOutbox") if call.handler.asynchronous else ("def", "Outbox")
            raise TypeError(f"the handler of {call.handler.pattern} is {kind}, so it needs {needed}")
        # As in a worker, each handler has context variables of its own.
        with self._deliveries.recording(call):
            if self._asynchronous:
                await asyncio.create_task(call.run(self._tx))
            else:
                contextvars.copy_context().run(complete, call.run(self._tx))

    @contextmanager
    def _explaining(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            if sqlstate(error) not in OF_OTHER_TABLE:
                raise
            raise RuntimeError(
                f"the helpers for unit tests expected a table {self._table} with the columns of waljet's outbox\n"
                "hint: run your migrations, or waljet.schema(). With a table of your own, read it through a view "
                "(docs/workers/testing.md), or test with: waljet dev -- pytest"
            ) from error

    async def _query(self, template: str, **values: object) -> Rows:
        sql = template.format(table=self._table)
        if self._asynchronous:
            return await execute_async(self._tx, sql, values)
        rows = execute(self._tx, sql, values)
        if isinstance(rows, Coroutine):
            rows.close()
            raise TypeError("tx is asynchronous; use: await AsyncOutbox.create(tx)")
        return rows


def _event(row: Sequence[Any]) -> Event:
    id, aggregate_type, aggregate_id, event_type, tenant_id, schema_version, payload, own, created_at, number = row
    committed_at = _in_utc(created_at)
    headers = headers_of(
        own,
        id=id,
        aggregate_type=aggregate_type,
        aggregate_id=aggregate_id,
        event_type=event_type,
        tenant_id=tenant_id,
        schema_version=schema_version,
        has_payload=payload is not None,
        committed_at=committed_at,
        number=number,
    )
    return Event(**_fields(row), headers=headers, committed_at=committed_at)


def _timer(row: Sequence[Any]) -> Timer:
    *_, headers, key, due_at, wait, every = row
    return Timer(**_fields(row), headers=json.loads(headers or "{}"), key=key, due_at=due_at, every=every, _wait=wait)


def _in_utc(seconds: str) -> datetime:
    whole, _, fraction = seconds.partition(".")
    return datetime.fromtimestamp(int(whole), UTC).replace(microsecond=int(fraction.ljust(6, "0")[:6]))


def _fields(row: Sequence[Any]) -> dict[str, Any]:
    id, aggregate_type, aggregate_id, event_type, tenant_id, schema_version, payload, *_ = row
    # The dispatcher has the same rule.
    has_prefix = event_type.lower().startswith(f"{aggregate_type.lower()}.")
    return {
        "id": id,
        "type": event_type if has_prefix else f"{aggregate_type}.{event_type}",
        "aggregate_type": aggregate_type,
        "aggregate_id": aggregate_id,
        "tenant_id": tenant_id or None,
        "schema_version": schema_version,
        "payload": (payload or "").encode(),
    }
