"""Makes a row of the outbox from the arguments of `publish`, and refuses what the relay would make a dead letter of."""

import json
import re
import uuid
from collections.abc import Mapping
from typing import NotRequired, TypedDict

from . import _tracing
from ._identifier import Identifier, check_header_value, identifier
from ._json import payload_of
from ._names import SPACE_AT_AN_END

# The relay's rules, which docs/relay/writing-events.md and docs/reference/limits.md describe.
HEADER_NAME = re.compile("[!-9;-~]+")
RESERVED_HEADER = re.compile("(nats-|waljet-).*|status|description|kv-operation", re.IGNORECASE)
MOST_HEADER_BYTES = 65_535
HEADERS_OF_TYPE = ("Aggregate-Type", "Event-Type")

MISTAKES_OF_TYPES = {
    SPACE_AT_AN_END: "expected one without white space at its ends",
    re.compile(r"(^|\.)[*>#%](\.|$)"): "expected one without a wildcard, since only handlers have patterns",
    re.compile(r"^([^.]+)\.\1\.", re.IGNORECASE): "expected its first part once, since handlers get it only once",
}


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
    # Only here, since `cancel` has to reach every timer that waits.
    for form, expected in MISTAKES_OF_TYPES.items():
        if form.search(type):
            raise ValueError(f"the type of the event is {type!r}; {expected}")
    if not aggregate.strip(" "):
        raise ValueError(f"the aggregate id of {type} is {aggregate!r}; expected more than blanks")
    aggregate_type, _, event_type = type.partition(".")
    tenant = None if tenant_id is None else identifier(tenant_id, f"the tenant of {type}")
    all_headers = {**_tracing.current_headers(), **(headers or {})}
    _check_headers(all_headers, type, [type, aggregate, tenant or ""])
    return {
        "id": str(uuid.uuid4()),
        "aggregate_type": aggregate_type,
        "aggregate_id": aggregate,
        "event_type": event_type,
        "payload": payload_of(data),
        "headers": json.dumps(all_headers) if all_headers else "{}",
        "tenant_id": tenant,
        "schema_version": str(schema_version),
    }


def checked_aggregate(type: str, aggregate_id: Identifier) -> str:
    """Checks the type of an event, and returns the id of its aggregate as a text."""
    aggregate_type, _, event_type = type.partition(".")
    if not aggregate_type or not event_type:
        raise ValueError(f"the type of the event is {type!r}; expected two parts with a dot, such as 'order.created'")
    check_header_value(type, "the type of the event")
    # An object that was not saved yet has the id None, and all those would be one aggregate.
    if aggregate_id is None or (isinstance(aggregate_id, str) and not aggregate_id):
        raise ValueError(f"the aggregate id of {type} is {aggregate_id!r}; save or flush the object first")
    return identifier(aggregate_id, f"the aggregate id of {type}")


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
        check_header_value(value, what)
        if name in HEADERS_OF_TYPE and value not in (event, *event.split(".", 1)):
            raise ValueError(f"{what} changes the type that handlers get; choose another name, such as X-{name}")
        size += len(name) + len(value.encode())
    if size > MOST_HEADER_BYTES:
        raise ValueError(f"the headers and ids of {event} have {size} bytes; expected at most {MOST_HEADER_BYTES}")
