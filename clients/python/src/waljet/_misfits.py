"""Says why a schema has refused a payload, without a value of that payload. Reasons are stored, logged and shown."""

import re
import sys
import traceback
import typing
from collections.abc import Mapping, Sequence
from typing import Any

# What Pydantic puts into its messages from the model, or from the size of a value.
HARMLESS_DETAILS = {
    *("gt", "ge", "lt", "le", "multiple_of", "pattern", "expected", "expected_schemes", "expected_version"),
    *("min_length", "max_length", "actual_length", "field_type", "max_digits", "decimal_places", "whole_digits"),
    *("class", "class_name", "discriminator", "expected_tags", "encoding", "tz_expected"),
}

# The name of a field, or Pydantic's label for a member of a union. Other keys, such as addresses, are data.
NAME = re.compile(r"[^\W\d][\w\-\[\](),]{0,63}|\[key\]")


def is_of_pydantic(error: BaseException) -> bool:
    core = sys.modules.get("pydantic_core")
    return core is not None and isinstance(error, core.ValidationError)


def problems_of(error: Any, place: str = "") -> str:
    """Describes a `ValidationError` of Pydantic."""
    return "; ".join(at(_place_of(entry["loc"], place), _problem(entry)) for entry in error.errors())


def words_of(error: BaseException) -> str:
    """Returns the message of the user's own check, if its code has that very text. Any other may quote the payload."""
    text = str(error)
    if text and any(text in frame.f_code.co_consts for frame, _ in traceback.walk_tb(error.__traceback__)):
        return text
    return f"a check has raised {type(error).__name__}"


def within(place: str, name: object) -> str:
    """Returns the place of a member or an item, such as `lines.0.price`."""
    shown = name if isinstance(name, int) or NAME.fullmatch(str(name)) else "*"
    return f"{place}.{shown}" if place else str(shown)


def at(place: str, problem: str) -> str:
    return f"{place}: {problem}" if place else problem


def _place_of(steps: Sequence[object], place: str) -> str:
    for index, step in enumerate(steps):
        is_refused_key = "[key]" in steps[index + 1 : index + 2]
        place = within(place, "*" if is_refused_key else step)
    return place


def _problem(entry: Mapping[str, Any]) -> str:
    details = entry.get("ctx", {})
    if isinstance(details.get("error"), BaseException):
        return words_of(details["error"])
    if entry["type"] == "union_tag_invalid":
        return f"expected one of {details['expected_tags']} in {details['discriminator']}"
    own_types = typing.get_args(sys.modules["pydantic_core"].core_schema.ErrorType)
    is_own = entry["type"] in own_types and entry["type"] not in ("value_error", "assertion_error")
    return str(entry["msg"]) if is_own and details.keys() <= HARMLESS_DETAILS else f"it is invalid ({entry['type']})"
