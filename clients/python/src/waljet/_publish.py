"""Writes events to the outbox."""

import functools
import re
import sys
import warnings
from collections.abc import Coroutine, Iterable, Mapping
from typing import Any, TypedDict, TypeVar, Unpack, cast, overload

from . import _watch
from ._errors import PublishedAloneWarning
from ._row import Details, Identifier, NewEvent, row
from ._statement import AsyncTransaction, Values, connection_of, execute

T = TypeVar("T")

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

REQUIRED_KEYS = NewEvent.__required_keys__
KEYS = REQUIRED_KEYS | NewEvent.__optional_keys__

ALONE = (
    "waljet.publish was called outside of a transaction, so its event is committed without your other writes. Call it "
    "in their transaction (in Django, inside transaction.atomic), or pass alone=True if the event is the only write"
)


class Options(TypedDict, total=False):
    alone: bool
    table: str


class _Arguments(Details, Options):
    pass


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
    alone: bool = False,
    table: str = OUTBOX,
) -> str | Coroutine[Any, Any, str]:
    """Inserts an event in the caller's transaction, and returns its id. Await it if `tx` is asynchronous.

    Args:
        tx: A connection of psycopg or asyncpg, a session or connection of SQLAlchemy, or `django.db.connection`.
        type: The aggregate's type, a dot, and what happened: `order.created`.
        data: It becomes JSON. A Decimal, a UUID, a date or a time becomes a string, and a dataclass or a model of
            Pydantic an object.
        alone: Says that the event is the only write. Otherwise, a call outside of a transaction gives a
            `PublishedAloneWarning`.
        table: Another outbox with the same columns, such as `billing.outbox`.
    """
    values = row(type, aggregate_id, data, tenant_id=tenant_id, schema_version=schema_version, headers=headers)
    return _insert(tx, f"{_insert_into(table)} {ONE_ROW}", values, alone, str(values["id"]))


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
        if not isinstance(event, Mapping) or not REQUIRED_KEYS <= event.keys() <= KEYS:
            found = f"has the keys {list(event)}" if isinstance(event, Mapping) else f"is a {type(event).__name__}"
            raise TypeError(
                f"event {index} {found}; expected a dict with type and aggregate_id, "
                f"and optionally {', '.join(sorted(KEYS - REQUIRED_KEYS))}"
            )
        rows.append(row(**event))
    columns = {name: [values[name] for values in rows] for name in COLUMNS}
    return _insert(tx, f"{_insert_into(table)} {MANY_ROWS}", columns, alone, [str(id) for id in columns["id"]])


@functools.lru_cache
def _insert_into(table: str) -> str:
    return f"INSERT INTO {quoted_table(table)} ({', '.join(COLUMNS)})"


def quoted_table(table: str) -> str:
    """The allowed characters include none that a driver takes for a placeholder."""
    if not re.fullmatch(r"([\w-]+\.)?[\w-]+", table):
        raise ValueError(f"table is {table!r:.80}; expected a name without quotes, such as 'billing.outbox'")
    return ".".join(f'"{part}"' for part in table.split("."))


def _insert(tx: object, sql: str, values: Values, alone: bool, result: T) -> T | Coroutine[Any, Any, T]:
    # The place is taken now, because an asynchronous statement may run in another task.
    caller = sys._getframe(2)
    file, line, variables = caller.f_code.co_filename, caller.f_lineno, caller.f_globals

    def warn() -> None:
        if not alone:
            shown = variables.setdefault("__warningregistry__", {})
            warnings.warn_explicit(ALONE, PublishedAloneWarning, file, line, variables.get("__name__"), shown)

    insertion = execute(tx, sql, values, warn)
    if not isinstance(insertion, Coroutine):
        return result
    publication: Any = _after(insertion, result)
    # Python's warning for a missing `await` shows this name.
    publication.__qualname__ = "waljet.publish"
    return cast(Coroutine[Any, Any, T], _watch.current().note(connection_of(tx), publication))


async def _after(insertion: Coroutine[Any, Any, object], result: T) -> T:
    await insertion
    return result
