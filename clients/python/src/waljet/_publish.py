"""Writes an event to the outbox."""

import dataclasses
import datetime
import decimal
import json
import uuid
from collections.abc import Awaitable, Coroutine, Mapping
from typing import Any, TypedDict, Unpack, overload

from . import _tracing
from ._statement import AsyncTransaction, execute

INSERT = """
INSERT INTO public.outbox (id, aggregate_type, aggregate_id, event_type, payload, headers, tenant_id, schema_version)
VALUES (CAST(%(id)s AS uuid), %(aggregate_type)s, %(aggregate_id)s, %(event_type)s,
    CAST(CAST(%(payload)s AS text) AS jsonb), CAST(CAST(%(headers)s AS text) AS jsonb), %(tenant_id)s, %(version)s)
"""

Identifier = str | int | uuid.UUID


class Details(TypedDict, total=False):
    tenant_id: Identifier | None
    schema_version: int
    headers: Mapping[str, str] | None


@overload
def publish(  # type: ignore[overload-overlap]
    tx: AsyncTransaction, type: str, aggregate_id: Identifier, data: object = None, **details: Unpack[Details]
) -> Coroutine[Any, Any, str]: ...
@overload
def publish(
    tx: object, type: str, aggregate_id: Identifier, data: object = None, **details: Unpack[Details]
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
) -> str | Coroutine[Any, Any, str]:
    """Inserts an event in the caller's transaction, and returns its id. Await it if `tx` is asynchronous.

    `tx` is a connection of psycopg, a session or connection of SQLAlchemy, or `django.db.connection`. `type` is the
    aggregate's type, a dot, and what happened: `order.created`. `data` becomes JSON; a Decimal, a UUID, a date or a
    time becomes a string, and a dataclass an object.
    """
    aggregate_type, _, event_type = type.partition(".")
    if not aggregate_type or not event_type:
        raise ValueError(f"the type of the event is {type!r}; expected two parts with a dot, such as 'order.created'")
    # An object that was not saved yet has the id None, and all those would be one aggregate.
    if aggregate_id is None or aggregate_id == "":
        raise ValueError(f"the aggregate id of {type} is {aggregate_id!r}; save or flush the object first")
    if not all(isinstance(value, str) for value in (headers or {}).values()):
        raise TypeError(f"a header of {type} is no string")
    event_id = str(uuid.uuid4())
    row = {
        "id": event_id,
        "aggregate_type": aggregate_type,
        "aggregate_id": str(aggregate_id),
        "event_type": event_type,
        "payload": None if data is None else json.dumps(data, allow_nan=False, default=_plain),
        "headers": json.dumps({**_tracing.current_headers(), **(headers or {})}),
        "tenant_id": None if tenant_id is None else str(tenant_id),
        "version": schema_version,
    }
    insertion = execute(tx, INSERT, row)
    return _after(insertion, event_id) if isinstance(insertion, Awaitable) else event_id


async def _after(insertion: Awaitable[object], event_id: str) -> str:
    await insertion
    return event_id


def _plain(value: object) -> object:
    if isinstance(value, decimal.Decimal | uuid.UUID):
        return str(value)
    if isinstance(value, datetime.date | datetime.time):
        return value.isoformat()
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return dataclasses.asdict(value)
    raise TypeError(f"the data of the event contains a {type(value).__name__}, which cannot be written as JSON")
