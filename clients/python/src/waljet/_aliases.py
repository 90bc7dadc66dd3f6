"""Lets a model of Pydantic read what the same model has written.

A model can write a field under one name, and read it under another. Pydantic would then silently take the default.
The payload keeps the written names, since other consumers depend on them. So the handler's side renames the members.

Pydantic also makes a Decimal from a float, which has lost digits. So such a field gets its number as a string.
"""

import dataclasses
import functools
import json
import typing
from collections import abc
from contextlib import suppress
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

# The names and indexes that lead to a value in JSON.
Path = list[str | int]


@dataclass(frozen=True, slots=True)
class _Member:
    """A field of a class, as it appears in JSON."""

    annotation: Any
    written_as: str
    read_from: list[Path]

    @property
    def is_renamed(self) -> bool:
        return [self.written_as] not in self.read_from


@dataclass(frozen=True, slots=True)
class _Shape:
    members: list[_Member]
    computed: frozenset[str] = frozenset()
    ignores_extras: bool = True

    @property
    def needs_help(self) -> bool:
        return any(member.is_renamed for member in self.members) or (bool(self.computed) and not self.ignores_extras)


def readable(model: type, payload: bytes) -> bytes | str:
    """Returns the payload with the names that the model reads. A member that has such a name already stays."""
    if not _needs_help_anywhere(model):
        return payload
    try:
        return json.dumps(_renamed(model, json.loads(payload, parse_float=Decimal)), default=float)
    except ValueError, RecursionError:
        # Pydantic says what is wrong with it.
        return payload


def arguments_for(model: type, values: dict[str, Any]) -> dict[str, Any]:
    """A dataclass of Pydantic takes its fields by their aliases, and ignores other arguments."""
    fields = getattr(model, "__pydantic_fields__", {})
    arguments: dict[str, Any] = {}
    for name, value in values.items():
        path = _paths(name, fields[name], _config_of(model))[0] if name in fields else [name]
        _put(arguments, list(path), value)
    return arguments


@functools.cache
def _needs_help_anywhere(model: type) -> bool:
    """It is asked at the first event, since a model can refer to a class that is defined after its handler."""
    pending: list[Any] = [model]
    seen: set[int] = set()
    while pending:
        annotation = _unwrapped(pending.pop())
        if id(annotation) in seen:
            continue
        seen.add(id(annotation))
        shape = _shape_of(annotation)
        if annotation is Decimal or (shape and shape.needs_help):
            return True
        pending += [member.annotation for member in shape.members] if shape else typing.get_args(annotation)
    return False


def _wants_decimal(annotation: Any) -> bool:
    annotation = _unwrapped(annotation)
    if typing.get_origin(annotation) is not typing.Union:
        return annotation is Decimal
    choices = [_unwrapped(choice) for choice in typing.get_args(annotation)]
    # Pydantic would choose `float` for the number, and `str` for its string.
    return any(map(_wants_decimal, choices)) and not any(choice in (float, str, Any) for choice in choices)


def _renamed(annotation: Any, value: Any) -> Any:
    if isinstance(value, Decimal) and _wants_decimal(annotation):
        return str(value)
    if not isinstance(value, dict | list):
        return value
    annotation = _unwrapped(annotation)
    origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
    if origin is typing.Union:
        return _renamed(max(arguments, key=lambda choice: _likeness(_unwrapped(choice), value)), value)
    if isinstance(value, dict) and (shape := _shape_of(annotation)):
        return _renamed_object(shape, value)
    if isinstance(value, dict) and len(arguments) == 2 and _is_mapping(annotation):
        return {name: _renamed(arguments[1], member) for name, member in value.items()}
    if isinstance(value, list) and origin is tuple and ... not in arguments and len(arguments) == len(value):
        return [_renamed(kind, item) for kind, item in zip(arguments, value, strict=True)]
    if isinstance(value, list) and arguments:
        return [_renamed(arguments[0], item) for item in value]
    return value


def _renamed_object(shape: _Shape, given: dict[str, Any]) -> dict[str, Any]:
    read_names = {path[0] for member in shape.members for path in member.read_from}
    result = dict(given)
    if not shape.ignores_extras:
        for name in (shape.computed | {member.written_as for member in shape.members}) - read_names:
            result.pop(name, None)
    for member in shape.members:
        path = next((path for path in member.read_from if _has(given, path)), None)
        if path is not None and len(path) == 1:
            result[str(path[0])] = _renamed(member.annotation, given[str(path[0])])
        elif path is not None:
            nested = functools.reduce(lambda container, step: container[step], path, typing.cast(Any, given))
            _put(result, path, _renamed(member.annotation, nested))
        elif member.written_as in given:
            _put(result, member.read_from[0], _renamed(member.annotation, given[member.written_as]))
    return result


def _likeness(choice: Any, value: dict[str, Any] | list[Any]) -> tuple[bool, int]:
    """Orders the members of a union by how likely it is that they have written this value."""
    shape = _shape_of(choice)
    if shape is None:
        is_container = bool(typing.get_args(choice)) and typing.get_origin(choice) is not typing.Literal
        return is_container and _is_mapping(choice) == isinstance(value, dict), -len(value)
    if not isinstance(value, dict):
        return False, 0
    tags = [member for member in shape.members if typing.get_origin(member.annotation) is typing.Literal]
    has_its_tags = all(
        value[tag.written_as] in [getattr(name, "value", name) for name in typing.get_args(tag.annotation)]
        for tag in tags
        if tag.written_as in value
    )
    return has_its_tags, -len((shape.computed | {member.written_as for member in shape.members}) ^ value.keys())


def _is_mapping(annotation: Any) -> bool:
    origin = typing.get_origin(annotation)
    return isinstance(origin, type) and issubclass(origin, abc.Mapping)


def _unwrapped(annotation: Any) -> Any:
    """Returns the type behind `Annotated`, a type alias or a `RootModel`."""
    if typing.get_origin(annotation) is typing.Annotated:
        return _unwrapped(typing.get_args(annotation)[0])
    if type(annotation).__name__ == "TypeAliasType":
        return _unwrapped(annotation.__value__)
    if isinstance(annotation, type) and getattr(annotation, "__pydantic_root_model__", False):
        return _unwrapped(_fields_of(annotation)["root"].annotation)
    return annotation


def _shape_of(annotation: Any) -> _Shape | None:
    return _shape_of_class(annotation) if isinstance(annotation, type) else None


@functools.cache
def _shape_of_class(kind: Any) -> _Shape | None:
    if hasattr(kind, "__pydantic_decorators__"):
        config = _config_of(kind)
        members = [
            _Member(field.annotation, field.serialization_alias or field.alias or name, _paths(name, field, config))
            for name, field in _fields_of(kind).items()
        ]
        computed = getattr(kind, "model_computed_fields", None) or {
            name: decorator.info for name, decorator in kind.__pydantic_decorators__.computed_fields.items()
        }
        names = frozenset(field.alias or name for name, field in computed.items())
        return _Shape(members, names, config.get("extra") in (None, "ignore"))
    # A plain dataclass or a TypedDict has no aliases, but can contain a model.
    if dataclasses.is_dataclass(kind) or hasattr(kind, "__required_keys__"):
        with suppress(NameError):
            return _Shape([_Member(hint, name, [[name]]) for name, hint in typing.get_type_hints(kind).items()])
    return None


def _fields_of(kind: Any) -> dict[str, Any]:
    if not hasattr(kind, "model_rebuild"):
        return dict(kind.__pydantic_fields__)
    kind.model_rebuild(raise_errors=False)
    return dict(kind.model_fields)


def _config_of(kind: Any) -> abc.Mapping[str, Any]:
    return getattr(kind, "model_config", None) or getattr(kind, "__pydantic_config__", None) or {}


def _paths(name: str, field: Any, config: abc.Mapping[str, Any]) -> list[Path]:
    """Returns where Pydantic looks for a field, in its order."""
    alias = field.validation_alias or field.alias
    if alias is None or config.get("validate_by_alias") is False:
        return [[name]]
    choices = getattr(alias, "choices", [alias])
    paths: list[Path] = [[choice] if isinstance(choice, str) else choice.path for choice in choices]
    return [*paths, [name]] if config.get("populate_by_name") or config.get("validate_by_name") else paths


def _has(value: Any, path: Path) -> bool:
    try:
        for step in path:
            if isinstance(value, str):
                return False
            value = value[step]
    except LookupError, TypeError:
        return False
    return True


def _put(container: Any, path: Path, value: object) -> None:
    step, *rest = path
    if isinstance(step, int):
        container += [None] * (max(step + 1, -step) - len(container))
    if not rest:
        container[step] = value
        return
    kind = list if isinstance(rest[0], int) else dict
    if not _has(container, [step]) or not isinstance(container[step], kind):
        container[step] = kind()
    _put(container[step], rest, value)
