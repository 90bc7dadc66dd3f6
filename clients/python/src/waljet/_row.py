"""Makes a row of the outbox from the arguments of `publish`, and refuses what the relay would make a dead letter of."""

import dataclasses
import datetime
import decimal
import enum
import json
import re
import uuid
from collections.abc import Mapping
from typing import NotRequired, TypedDict

from . import _tracing

Identifier = str | int | uuid.UUID

# The relay's rules, which docs/outbox.md and docs/limits.md describe.
HEADER_NAME = re.compile("[!-9;-~]+")
RESERVED_HEADER = re.compile("(nats-|waljet-).*|status|description|kv-operation", re.IGNORECASE)
CONTROL_CHARACTER = re.compile("[\x00-\x1f\x7f-\x9f]")
MOST_HEADER_BYTES = 65_535


class Details(TypedDict, total=False):
    tenant_id: Identifier | None
    schema_version: int
    headers: Mapping[str, str] | None


class NewEvent(Details):
    """An event for `publish_many`, with the arguments of `publish`. A plain dict with these keys is one, too."""

    type: str
    aggregate_id: Identifier
    data: NotRequired[object]


def row(
    type: str,
    aggregate_id: Identifier,
    data: object = None,
    *,
    tenant_id: Identifier | None = None,
    schema_version: int = 1,
    headers: Mapping[str, str] | None = None,
) -> dict[str, str | None]:
    """Returns the value of each column as a text, since every driver can send that."""
    aggregate = checked_aggregate(type, aggregate_id)
    aggregate_type, _, event_type = type.partition(".")
    tenant = None if tenant_id is None else identifier(tenant_id, f"the tenant of {type}")
    all_headers = {**_tracing.current_headers(), **(headers or {})}
    _check_headers(all_headers, type, [type, aggregate, tenant or ""])
    return {
        "id": str(uuid.uuid4()),
        "aggregate_type": aggregate_type,
        "aggregate_id": aggregate,
        "event_type": event_type,
        "payload": None if data is None else json.dumps(data, allow_nan=False, default=_plain),
        "headers": json.dumps(all_headers),
        "tenant_id": tenant,
        "schema_version": str(schema_version),
    }


def checked_aggregate(type: str, aggregate_id: Identifier) -> str:
    """Checks the type of an event, and returns the id of its aggregate as a text."""
    aggregate_type, _, event_type = type.partition(".")
    if not aggregate_type or not event_type:
        raise ValueError(f"the type of the event is {type!r}; expected two parts with a dot, such as 'order.created'")
    _check_text(type, "the type of the event")
    # An object that was not saved yet has the id None, and all those would be one aggregate.
    if aggregate_id is None or aggregate_id == "":
        raise ValueError(f"the aggregate id of {type} is {aggregate_id!r}; save or flush the object first")
    return identifier(aggregate_id, f"the aggregate id of {type}")


def identifier(value: object, what: str) -> str:
    """Takes any object with a text of its own, such as an ObjectId, but not one that is clearly data."""
    has_text = isinstance(value, int | float | tuple) or value.__class__.__str__ is not object.__str__
    is_model = hasattr(value, "model_dump") or hasattr(value, "_meta") or hasattr(value, "_sa_instance_state")
    if not has_text or is_model:
        raise TypeError(
            f"{what} is a {type(value).__name__}; expected a string, a number or a UUID, "
            'as in publish(tx, "order.created", order.id, data)'
        )
    _check_text(str(value), what)
    return str(value)


def _check_text(text: str, what: str) -> None:
    if CONTROL_CHARACTER.search(text):
        raise ValueError(f"{what} has a line break or another control character, which no header of a message can hold")


def _check_headers(headers: Mapping[str, object], event: str, other_texts: list[str]) -> None:
    size = sum(len(text.encode()) for text in other_texts)
    for name, value in headers.items():
        what = f"the header {name!r:.80} of {event}"
        if not isinstance(name, str) or not HEADER_NAME.fullmatch(name):
            raise ValueError(f"{what} has no valid name; expected visible ASCII characters without a colon")
        if RESERVED_HEADER.fullmatch(name):
            raise ValueError(f"{what} is reserved by NATS or waljet; choose another name, such as X-{name}")
        if not isinstance(value, str):
            raise TypeError(f"{what} is no string")
        _check_text(value, what)
        size += len(name) + len(value.encode())
    if size > MOST_HEADER_BYTES:
        raise ValueError(f"the headers and ids of {event} have {size} bytes; expected at most {MOST_HEADER_BYTES}")


def _plain(value: object) -> object:
    if isinstance(value, decimal.Decimal | uuid.UUID):
        return str(value)
    if isinstance(value, datetime.date | datetime.time):
        return value.isoformat()
    if isinstance(value, enum.Enum):
        return value.value
    if not isinstance(value, type):
        # A model of Pydantic. It reads its fields by their aliases, so it has to write them so.
        if hasattr(value, "model_dump"):
            return value.model_dump(mode="json", by_alias=True)
        if dataclasses.is_dataclass(value):
            return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    raise TypeError(f"the data of the event contains a {type(value).__name__}, which cannot be written as JSON")
