"""Makes the text of an aggregate's id, a tenant or a timer's key."""

import decimal
import enum
import math
import re
import uuid
from collections.abc import Collection

from ._names import CONTROL_CHARACTER

Identifier = str | int | uuid.UUID

# Above it, a float has lost digits.
LARGEST_EXACT_FLOAT = 2**53 - 1

# Objects with one of these have a text of their own, but it is not the id that was meant: models of Pydantic, Django
# and SQLAlchemy, columns and expressions of SQLAlchemy and Django, a secret, and a future.
MARKS_OF_OTHER_THINGS = (
    "model_dump",
    "_meta",
    "_sa_instance_state",
    "__clause_element__",
    "_compiler_dispatch",
    "resolve_expression",
    "get_secret_value",
    "__await__",
)
ADDRESS_IN_MEMORY = re.compile(" at 0x[0-9a-fA-F]+>")

EXPECTED = 'expected a string, a number or a UUID, as in publish(tx, "order.created", order.id, data)'


def identifier(value: object, what: str) -> str:
    """Takes any object with a text of its own, such as an ObjectId, but not one that is clearly something else."""
    # Nearly all ids have these types, which need none of the slow checks.
    if type(value) not in (str, int, uuid.UUID) and (problem := _problem(value) or _oddity(value)):
        raise TypeError(f"{what} is {problem}; {EXPECTED}")
    text = _text(value)
    check_header_value(text, what)
    return text


def check_header_value(text: str, what: str) -> None:
    if CONTROL_CHARACTER.search(text):
        raise ValueError(f"{what} has a line break or another control character, which no header of a message can hold")


def _text(value: object) -> str:
    # The member of such an enum equals its value, but `str` can give its name.
    if isinstance(value, enum.Enum) and isinstance(value, str | int):
        return str(value.value)
    # Otherwise 42.0 and 42 would be two aggregates.
    if isinstance(value, float) and value.is_integer():
        return str(int(value))
    return str(value)


def _problem(value: object) -> str | None:
    """Describes a value whose text identifies nothing, or something else."""
    if isinstance(value, str | int | uuid.UUID | enum.Enum):
        return None
    if isinstance(value, float):
        if not math.isfinite(value):
            return f"the float {value}"
        return "a float that may have lost digits" if abs(value) > LARGEST_EXACT_FLOAT else None
    if isinstance(value, decimal.Decimal):
        return None if value.is_finite() else f"the Decimal {value}"
    has_text = isinstance(value, tuple) or value.__class__.__str__ is not object.__str__
    is_other = not has_text or any(hasattr(value, mark) for mark in MARKS_OF_OTHER_THINGS)
    return f"a {type(value).__name__}" if is_other or ADDRESS_IN_MEMORY.search(str(value)) else None


def _oddity(value: object) -> str | None:
    """Describes a value whose text could serve as an id, but is not the one that was meant."""
    kind = f"a {type(value).__name__}"
    if isinstance(value, enum.Enum):
        return None if isinstance(value, str | int) else f"{kind}, whose name and value differ (pass its .value)"
    if isinstance(value, tuple):
        # Several values are a composite key. One is the result of `fetchone()`.
        return f"a row or a tuple with {len(value)} values (pass the value itself)" if len(value) < 2 else None
    # The lazy texts of Django have the methods of a string.
    is_data = isinstance(value, Collection) and not hasattr(value, "casefold")
    return kind if is_data or isinstance(value, bool | type | BaseException) else None
