"""Writes the data of an event as JSON, and notices what would arrive as something else."""

import dataclasses
import datetime
import decimal
import enum
import json
import math
import uuid
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

from ._log import warn_once

# What Pydantic writes for a secret, unless its class has a text of its own.
STARS = "*" * 10


def payload_of(data: object) -> str | None:
    return None if data is None else json.dumps(data, allow_nan=False, default=_plain)


def _plain(value: object) -> object:
    if isinstance(value, decimal.Decimal | uuid.UUID):
        return str(value)
    if isinstance(value, datetime.date | datetime.time):
        return value.isoformat()
    if isinstance(value, enum.Enum):
        return value.value
    if not isinstance(value, type):
        if hasattr(value, "model_dump"):
            return _dumped(value)
        if dataclasses.is_dataclass(value):
            return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    raise TypeError(f"the data of the event contains a {type(value).__name__}, which cannot be written as JSON")


def _dumped(model: Any) -> object:
    written = model.model_dump(mode="json", by_alias=True)
    # Models can refer to each other in a circle, which a serializer of the user breaks.
    with suppress(RecursionError):
        _check_changes(model, written)
    return written


def _check_changes(model: Any, written: object) -> None:
    """Pydantic writes stars for a secret, and null for NaN in a field without a type."""
    for place, value in _leaves(model, type(model).__name__):
        if isinstance(value, float) and not math.isfinite(value):
            # That depends on the data, so it must not fail the transaction.
            warn_once(f"{place} in the data of the event is {value}, which JSON does not have; use None")
        # A serializer of the user may have written the secret itself.
        if _is_hidden(value) and any(text in (str(value), STARS) for _, text in _leaves(written, "")):
            raise TypeError(
                f"{place} in the data of the event is a {type(value).__name__}, so a handler would get only stars. "
                "To send its value, which the outbox and the stream then store, give the field a field_serializer "
                "that returns get_secret_value(). To leave it out, give it a default and Field(exclude=True)"
            )


def _is_hidden(value: Any) -> bool:
    """An empty secret is shown as it is."""
    return hasattr(value, "get_secret_value") and str(value) not in ("", "b''", value.get_secret_value())


def _leaves(value: Any, place: str) -> Iterator[tuple[str, object]]:
    """Yields the values that are no containers, each with the fields that lead to it."""
    if value is None or isinstance(value, str | int | float):
        yield place, value
    elif isinstance(value, Mapping | list | tuple | set | frozenset | deque):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from _leaves(item, place)
    elif hasattr(type(value), "model_fields"):
        for name, field in type(value).model_fields.items():
            member = getattr(value, name, None)
            # Pydantic keeps NaN in a field with a type, or the user's serializer decides.
            if not field.exclude and not (isinstance(member, float) and field.annotation is not Any):
                yield from _leaves(member, f"{place}.{name}")
        yield from _leaves(value.model_extra, place)
    elif dataclasses.is_dataclass(value):
        for field in dataclasses.fields(value):
            yield from _leaves(getattr(value, field.name, None), f"{place}.{field.name}")
    else:
        yield place, value
