"""Turns a payload into the type that `Worker.on` has as `data`: a model of Pydantic, or a dataclass."""

import dataclasses
import datetime
import decimal
import enum
import json
import types
import typing
import uuid
from collections import abc
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from . import _aliases
from ._errors import Rejected
from ._event import Event
from ._misfits import at, is_of_pydantic, problems_of, within, words_of

Parser = Callable[[Event], object]

# Takes a value of JSON, and its place in the payload, such as `lines.0.price`.
Converter = Callable[[Any, str], object]

# For each type: what JSON may have for it, and how that is converted. `publish` writes the last five as strings.
SCALARS: dict[object, tuple[tuple[type, ...], Callable[[Any], object]]] = {
    str: ((str,), str),
    int: ((int,), int),
    bool: ((bool,), bool),
    float: ((float, int, decimal.Decimal), float),
    types.NoneType: ((types.NoneType,), lambda value: value),
    decimal.Decimal: ((str, int, float, decimal.Decimal), lambda value: decimal.Decimal(str(value))),
    uuid.UUID: ((str,), uuid.UUID),
    datetime.datetime: ((str,), datetime.datetime.fromisoformat),
    datetime.date: ((str,), datetime.date.fromisoformat),
    datetime.time: ((str,), datetime.time.fromisoformat),
}


class _Misfit(Exception):
    """Its text has no value of the payload, because reasons appear in logs."""

    def __init__(self, place: str, problem: str) -> None:
        super().__init__(at(place, problem))


def parser(data: Any) -> Parser:
    """Raises TypeError at once for a type that no payload could be checked against."""
    if not isinstance(data, type) or not (hasattr(data, "model_validate_json") or dataclasses.is_dataclass(data)):
        raise TypeError(f"data is {data!r:.80}; expected a dataclass, or a model of Pydantic 2")
    converters = _Converters()
    convert = converters.of(data) if dataclasses.is_dataclass(data) else None

    def parse(event: Event) -> object:
        try:
            if convert is None:
                return _validate(data, event.payload)
            value = event.data
            # A float has only about 16 digits.
            if converters.has_decimal and event.payload:
                value = json.loads(event.payload, parse_float=decimal.Decimal)
            return convert(value, "")
        except _Misfit as misfit:
            raise Rejected(f"the payload is no {data.__name__}: {misfit}") from None
        except (AssertionError, LookupError, TypeError) as error:
            # That may be a mistake in the class, so the event is tried again. Only the log gets the error's own text.
            raise RuntimeError(f"could not make a {data.__name__} of the payload: {words_of(error)}") from error

    return parse


def _validate(model: Any, payload: bytes) -> object:
    try:
        return model.model_validate_json(_aliases.readable(model, payload or b"null"))
    except ValueError as error:
        raise _misfit_of(error, "") from None


def _misfit_of(error: ValueError, place: str) -> _Misfit:
    """Pydantic's error lists its fields. Any other comes from a dataclass's `__post_init__`."""
    return _Misfit("", problems_of(error, place)) if is_of_pydantic(error) else _Misfit(place, words_of(error))


def _expect(value: object, kind: type, place: str, name: str) -> None:
    if not isinstance(value, kind):
        raise _Misfit(place, f"expected {name}")


class _Converters:
    """Makes a converter for an annotation. It remembers dataclasses, since one can contain itself."""

    def __init__(self) -> None:
        self._known: dict[type, Converter] = {}
        self.has_decimal = False

    def of(self, annotation: Any) -> Converter:
        origin, arguments = typing.get_origin(annotation) or annotation, typing.get_args(annotation)
        if annotation in (Any, object):
            return lambda value, place: _with_floats(value) if self.has_decimal else value
        if isinstance(annotation, typing.NewType):
            return self.of(annotation.__supertype__)
        if annotation in SCALARS:
            self.has_decimal |= annotation is decimal.Decimal
            return _scalar(annotation.__name__, *SCALARS[annotation])
        if origin is typing.Literal:
            return _choice([(choice, choice) for choice in arguments])
        if origin is typing.Union:
            return self._union(arguments)
        if origin in (list, abc.Sequence) or (origin is tuple and arguments[1:] == (...,)):
            return _array(self.of(arguments[0] if arguments else Any), tuple if origin is tuple else list)
        if origin in (dict, abc.Mapping) and arguments[:1] in ((), (str,)):
            return _object(self.of(arguments[1] if arguments else Any))
        if isinstance(annotation, enum.EnumType):
            return _choice([(member.value, member) for member in annotation.__members__.values()])  # type: ignore[var-annotated]
        if isinstance(annotation, type) and dataclasses.is_dataclass(annotation):
            return self._known.get(annotation) or self._dataclass(annotation)
        raise TypeError(f"a field of data has the type {annotation!r}, which waljet cannot check; use a Pydantic model")

    def _union(self, members: tuple[Any, ...]) -> Converter:
        is_optional = types.NoneType in members
        choices = [(member, self.of(member)) for member in members if member is not types.NoneType]

        def convert(value: Any, place: str) -> object:
            if value is None and is_optional:
                return None
            misfits = []
            for _, converter in sorted(choices, key=lambda choice: _dropped_members(choice[0], value)):
                try:
                    return converter(value, place)
                except _Misfit as misfit:
                    misfits.append(str(misfit))
            raise _Misfit("", ", or ".join(misfits))

        return convert

    def _dataclass(self, model: Any) -> Converter:
        fields = [field for field in dataclasses.fields(model) if field.init]
        converters: dict[str, Converter] = {}

        def convert(value: Any, place: str) -> object:
            _expect(value, dict, place, "an object")
            # Members without a field are ignored, so that a producer can add some.
            values = {}
            for field in fields:
                if field.name in value:
                    values[field.name] = converters[field.name](value[field.name], within(place, field.name))
                elif field.default is dataclasses.MISSING and field.default_factory is dataclasses.MISSING:
                    raise _Misfit(within(place, field.name), "it is missing")
            try:
                result = model(**_aliases.arguments_for(model, values))
            except ValueError as error:
                raise _misfit_of(error, place) from None
            # `publish` has written these, too. A default such as the present time would differ from them.
            for name in converters.keys() & value.keys() - values.keys():
                with suppress(_Misfit):
                    object.__setattr__(result, name, converters[name](value[name], place))
            return result

        self._known[model] = convert
        annotations = typing.get_type_hints(model, localns={model.__name__: model})
        converters.update({field.name: self.of(annotations[field.name]) for field in fields})
        for field in dataclasses.fields(model):
            if not field.init:
                known = dict(self._known)
                try:
                    converters[field.name] = self.of(annotations[field.name])
                except TypeError:
                    # The class has to fill this field itself. Converters that were left half done must not be used.
                    self._known = known
        return convert


def _with_floats(value: object) -> object:
    """Returns what `json.loads` gives by default, for a field that is no Decimal."""
    if isinstance(value, list):
        return [_with_floats(item) for item in value]
    if isinstance(value, dict):
        return {name: _with_floats(member) for name, member in value.items()}
    return float(value) if isinstance(value, decimal.Decimal) else value


def _dropped_members(annotation: Any, value: object) -> int:
    """In a union, an object also fits a dataclass that has only some of its members."""
    if not isinstance(value, dict) or not dataclasses.is_dataclass(annotation):
        return 0
    return len(value.keys() - {field.name for field in dataclasses.fields(annotation)})


def _scalar(name: str, accepted: tuple[type, ...], build: Callable[[Any], object]) -> Converter:
    def convert(value: Any, place: str) -> object:
        # Not isinstance: for Python, True is an int.
        if type(value) in accepted:
            with suppress(ValueError, ArithmeticError):
                return build(value)
        raise _Misfit(place, f"expected {name}")

    return convert


def _choice(choices: list[tuple[object, object]]) -> Converter:
    """Each choice is a value of JSON, and what it becomes."""

    def convert(value: Any, place: str) -> object:
        value = _with_floats(value)
        for written, result in choices:
            if type(value) is type(written) and value == written:
                return result
        raise _Misfit(place, f"expected one of {', '.join(repr(written) for written, _ in choices)}")

    return convert


def _array(convert_item: Converter, collect: Callable[[Any], object]) -> Converter:
    def convert(value: Any, place: str) -> object:
        _expect(value, list, place, "an array")
        return collect(convert_item(item, within(place, index)) for index, item in enumerate(value))

    return convert


def _object(convert_member: Converter) -> Converter:
    def convert(value: Any, place: str) -> object:
        _expect(value, dict, place, "an object")
        return {name: convert_member(member, within(place, name)) for name, member in value.items()}

    return convert
