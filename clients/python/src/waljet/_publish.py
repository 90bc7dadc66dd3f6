"""Writes events to the outbox, and sets and cancels timers."""

import functools
import re
import sys
import warnings
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, TypedDict, Unpack, cast, overload
from zoneinfo import ZoneInfo

from . import _timer, _watch
from ._errors import PublishedAloneWarning, sqlstate
from ._identifier import Identifier, identifier
from ._message_size import READ_LIMIT, OutboxRow, large_ones, warn_of_too_large
from ._row import Details, NewEvent, checked_aggregate, row
from ._statement import AsyncTransaction, Callback, Rows, Values, connection_of, execute, execute_async
from ._timer import Timing

OUTBOX = "public.outbox"
COLUMNS = {
    "id": "uuid",
    "aggregate_type": "text",
    "aggregate_id": "text",
    "event_type": "text",
    "payload": "jsonb",
    "headers": "jsonb",
    "tenant_id": "text",
    "schema_version": "integer",
}
ONE_ROW = "VALUES (" + ", ".join(f"CAST(CAST(%({name})s AS text) AS {type})" for name, type in COLUMNS.items()) + ")"
MANY_ROWS = (
    f"SELECT {', '.join(f'CAST({name} AS {type})' for name, type in COLUMNS.items())} "
    f"FROM unnest({', '.join(f'CAST(%({name})s AS text[])' for name in COLUMNS)}) "
    f"WITH ORDINALITY AS event ({', '.join(COLUMNS)}, position) ORDER BY position"
)

NO_COLUMN = "42703"
OTHER_TYPE = "42804"
OWN_TABLE = (
    "publish writes only to a table with the columns of waljet's outbox; for a table of your own, keep your own INSERT"
)

REQUIRED_KEYS = NewEvent.__required_keys__
KEYS = REQUIRED_KEYS | NewEvent.__optional_keys__

ALONE = (
    "waljet.publish was called outside of a transaction, so its event is committed without your other writes. Call it "
    "in their transaction (in Django, inside transaction.atomic), or pass alone=True if the event is the only write"
)


class Options(TypedDict, total=False):
    alone: bool
    table: str


class _Arguments(Details, Timing, Options):
    pass


@dataclass(slots=True)
class _Call[T]:
    """The statement of a public function, and how its rows become that function's result."""

    name: str
    sql: str
    values: Values
    result: Callable[[Rows], T]
    surrounding: Callable[[], AbstractContextManager[None]] = nullcontext


@overload
def publish(  # type: ignore[overload-overlap]
    tx: AsyncTransaction, type: str, aggregate_id: Identifier, data: object = None, **more: Unpack[_Arguments]
) -> Coroutine[Any, Any, str]: ...
@overload
def publish(
    tx: object, type: str, aggregate_id: Identifier, data: object = None, **more: Unpack[_Arguments]
) -> str: ...
def publish(
    tx: object,
    type: str,
    aggregate_id: Identifier,
    data: object = None,
    *,
    tenant_id: Identifier | None = None,
    schema_version: int = 1,
    headers: Mapping[str, str] | None = None,
    delay: float | timedelta | None = None,
    at: datetime | None = None,
    every: str | float | timedelta | None = None,
    zone: str | ZoneInfo | None = None,
    key: Identifier | None = None,
    replace: bool | None = None,
    alone: bool = False,
    table: str = OUTBOX,
) -> str | Coroutine[Any, Any, str]:
    """Inserts an event in the caller's transaction, and returns its id. Await it if `tx` is asynchronous.

    Args:
        tx: A connection of psycopg or asyncpg, a session or connection of SQLAlchemy, or `django.db.connection`.
        type: The aggregate's type, a dot, and what happened: `order.created`.
        data: It becomes JSON. A Decimal, a UUID, a date or a time becomes a string, and a dataclass or a model of
            Pydantic an object.
        delay: Makes it a timer: the event is published after so many seconds, unless `cancel` comes first.
        at: The same for a time, which needs a time zone. One in the past is due at once.
        every: Makes it a repeating timer, such as "1 day" or "1 month". `at` then only fixes the rhythm. Setting the
            same schedule again changes nothing, and only `cancel` ends it.
        zone: The time zone whose calendar counts the days and months of `every`, such as "Europe/Berlin". A new
            schedule takes the `ZoneInfo` of `at` by default, or else UTC.
        key: There is one timer for each type, aggregate, key and tenant.
        replace: By default, a timer replaces the one that waits, but a different payload without a `key` is an error.
            True allows that. With False, the waiting timer stays, and its id is returned.
        alone: Says that the event is the only write. Otherwise, a call outside of a transaction gives a
            `PublishedAloneWarning`.
        table: Another outbox with the same columns, such as `billing.outbox`.
    """
    values = row(type, aggregate_id, data, tenant_id=tenant_id, schema_version=schema_version, headers=headers)
    timing = _timer.timing(type, delay=delay, at=at, every=every, zone=zone, key=key, replace=replace)
    if timing is None:
        call = _Call("publish", f"{_insert_into(table)} {ONE_ROW}", values, lambda _: str(values["id"]), _with_hint)
    elif table == OUTBOX:
        sql = _timer.SCHEDULE if every is None else _timer.SCHEDULE_EVERY
        call = _Call("publish", sql, values | timing, lambda rows: _timer.read_result(rows[0]), _timer.with_hints)
    else:
        raise ValueError(f"the timer {type} has a table; remove it, since all timers go to the relay's first outbox")
    return _run(tx, call, _warning(alone), large_ones([values]))


@overload
def publish_many(  # type: ignore[overload-overlap]
    tx: AsyncTransaction, events: Iterable[NewEvent], **options: Unpack[Options]
) -> Coroutine[Any, Any, list[str]]: ...
@overload
def publish_many(tx: object, events: Iterable[NewEvent], **options: Unpack[Options]) -> list[str]: ...
def publish_many(
    tx: object, events: Iterable[NewEvent], *, alone: bool = False, table: str = OUTBOX
) -> list[str] | Coroutine[Any, Any, list[str]]:
    """Like `publish`, for any number of events in one statement. They keep their order. Returns their ids.

    publish_many(tx, [{"type": "order.created", "aggregate_id": order.id, "data": …} for order in orders])
    """
    rows = []
    for index, event in enumerate(events):
        if isinstance(event, Mapping) and event.keys() & Timing.__optional_keys__:
            raise TypeError(f"event {index} is a timer, which publish_many does not take; call publish for it")
        if not isinstance(event, Mapping) or not REQUIRED_KEYS <= event.keys() <= KEYS:
            found = f"has the keys {list(event)}" if isinstance(event, Mapping) else f"is a {type(event).__name__}"
            raise TypeError(
                f"event {index} {found}; expected a dict with type and aggregate_id, "
                f"and optionally {', '.join(sorted(KEYS - REQUIRED_KEYS))}"
            )
        rows.append(row(**event))
    columns = {name: [values[name] for values in rows] for name in COLUMNS}
    ids = [str(id) for id in columns["id"]]
    call = _Call("publish_many", f"{_insert_into(table)} {MANY_ROWS}", columns, lambda _: ids, _with_hint)
    return _run(tx, call, _warning(alone), large_ones(rows))


@overload
def cancel(  # type: ignore[overload-overlap]
    tx: AsyncTransaction,
    type: str,
    aggregate_id: Identifier,
    *,
    key: Identifier | None = None,
    tenant_id: Identifier | None = None,
) -> Coroutine[Any, Any, bool]: ...
@overload
def cancel(
    tx: object,
    type: str,
    aggregate_id: Identifier,
    *,
    key: Identifier | None = None,
    tenant_id: Identifier | None = None,
) -> bool: ...
def cancel(
    tx: object,
    type: str,
    aggregate_id: Identifier,
    *,
    key: Identifier | None = None,
    tenant_id: Identifier | None = None,
) -> bool | Coroutine[Any, Any, bool]:
    """Removes a waiting timer in the caller's transaction. Await it if `tx` is asynchronous.

    True means that its event is never published, if the transaction commits. False means that there was no such timer,
    or that it has fired; so its handler should check the aggregate's state.

    Without `tenant_id`, it means the timer without a tenant, or else the only one that matches. Several are an error.

    Cancel before you publish other events of the aggregate: with a relay that polls, a timer that fires between the two
    calls would come after those events.
    """
    values = {"type": type, "aggregate_id": checked_aggregate(type, aggregate_id), "key": _timer.checked_key(type, key)}
    sql = _timer.CANCEL
    if tenant_id is not None:
        sql, values["tenant_id"] = _timer.CANCEL_OF_TENANT, identifier(tenant_id, f"the tenant of {type}")
    return _run(tx, _Call("cancel", sql, values, lambda rows: bool(rows[0][0]), _timer.with_hints))


@functools.lru_cache
def _insert_into(table: str) -> str:
    return f"INSERT INTO {quoted_table(table)} ({', '.join(COLUMNS)})"


def quoted_table(table: str) -> str:
    """The allowed characters include none that a driver takes for a placeholder."""
    if not re.fullmatch(r"([\w-]+\.)?[\w-]+", table):
        raise ValueError(f"table is {table!r:.80}; expected a name without quotes, such as 'billing.outbox'")
    return ".".join(f'"{part}"' for part in table.split("."))


@contextmanager
def _with_hint() -> Iterator[None]:
    """Adds a note if the table has other columns. The error keeps its class."""
    try:
        yield
    except Exception as error:
        if sqlstate(error) in (NO_COLUMN, OTHER_TYPE):
            error.add_note(f"hint: {OWN_TABLE}")
        raise


def _warning(alone: bool) -> Callback:
    """Returns what warns the caller's caller. Its place is taken now: an asynchronous statement may run elsewhere."""
    if alone:
        return None
    caller = sys._getframe(2)
    file, line, variables = caller.f_code.co_filename, caller.f_lineno, caller.f_globals

    def warn() -> None:
        shown = variables.setdefault("__warningregistry__", {})
        warnings.warn_explicit(ALONE, PublishedAloneWarning, file, line, variables.get("__name__"), shown)

    return warn


def _run[T](
    tx: object, call: _Call[T], if_alone: Callback = None, large: Sequence[OutboxRow] = ()
) -> T | Coroutine[Any, Any, T]:
    with call.surrounding():
        rows = execute(tx, call.sql, call.values, if_alone)
    if not isinstance(rows, Coroutine):
        if large:
            warn_of_too_large(large, cast(Rows, execute(tx, READ_LIMIT)))
        return call.result(rows)

    async def finish() -> T:
        with call.surrounding():
            result = call.result(await rows)
        if large:
            warn_of_too_large(large, await execute_async(tx, READ_LIMIT))
        return result

    statement: Any = finish()
    # Python's warning for a missing `await` shows this name.
    statement.__qualname__ = f"waljet.{call.name}"
    return cast(Coroutine[Any, Any, T], _watch.current().note(connection_of(tx), statement))
