"""Publishes generated values, and requires that the handler gets an equal value, or that the call fails or warns.

Each event must also look in a unit test as it does in the worker. clients/conformance/test_values.py runs this program.
"""

import asyncio
import dataclasses
import enum
import os
import random
import re
import sys
import uuid
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any, NamedTuple

import psycopg
import pydantic

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "src"))

import waljet
from waljet._log import _warned
from waljet.psycopg import Database
from waljet.testing import Outbox

URL, CONSUMER = os.environ["DATABASE_URL"], os.environ["WORKER_CONSUMER"]
PIECES = ["a", "Z", "7", " ", ".", "*", ">", "%s", "'", '"', "\\", ":a", "?", "ë", "😀", "=?UTF-8?Q?a?="]

chance = random.Random(int(os.environ["VALUES_SEED"]))


class Region(str, enum.Enum):  # noqa: UP042
    EAST = "east"


class Sample(NamedTuple):
    """A generated value, what a handler has to get for it, and whether `publish` may refuse it or warn."""

    sent: Any
    meant: Any
    is_odd: bool = False


def usual(value: object) -> Sample:
    return Sample(value, value)


def odd(value: object) -> Sample:
    return Sample(value, value, is_odd=True)


def text() -> str:
    return "".join(chance.choices(PIECES, k=chance.randrange(4)))


def word() -> str:
    return f"{chance.choice(PIECES)}x{text()}"


def identifier() -> Sample:
    number, unique = chance.randrange(-1000, 2**40), uuid.UUID(int=chance.getrandbits(128))
    if chance.randrange(12) == 0:
        return odd(chance.choice([True, b"42", (42,), float("nan"), "a\nb", "a\ud83d", pydantic.SecretStr("a")]))
    texts = [(number, str(number)), (float(number), str(number)), (unique, str(unique)), (Region.EAST, "east")]
    return chance.choice([usual(word()), *(Sample(*pair) for pair in texts)])


def plain_value(depth: int = 0) -> Sample:
    kind = chance.randrange(40 if depth < 3 else 25)
    if kind == 0:
        return odd(chance.choice([float("nan"), float("inf"), {1}, b"a", "\0", "\ud83d", object(), timedelta(1)]))
    if kind < 25:
        return usual(chance.choice([None, True, 2**70, chance.randrange(-99, 99), chance.random(), 5e-324, text()]))
    members = {text(): plain_value(depth + 1) for _ in range(chance.randrange(4))}
    values = {name: member.sent for name, member in members.items()}
    value = list(values.values()) if kind < 32 else values
    return Sample(value, value, any(member.is_odd for member in members.values()))


def scalar_field() -> tuple[Any, Sample]:
    """Returns an annotation, and a value of that type."""
    moment = datetime(2030, 1, 1, tzinfo=UTC) + timedelta(microseconds=chance.getrandbits(50))
    values = [chance.getrandbits(70), chance.random() * 1e23, True, text(), Region.EAST, moment, date(2030, 1, 2)]
    value = chance.choice([*values, Decimal(chance.getrandbits(90)) / 100, uuid.UUID(int=chance.getrandbits(128))])
    return type(value), usual(value)


def field(depth: int, with_pydantic: bool) -> tuple[Any, Sample]:
    kind = chance.randrange(20)
    if kind == 0 and with_pydantic:
        return pydantic.SecretStr, odd(pydantic.SecretStr(word()))
    if kind < 12 or depth > 2:
        return scalar_field()
    if kind < 15:
        sample = model(depth + 1) if with_pydantic else dataclass(depth + 1)
        return type(sample.sent), sample
    inner, (value, _, is_odd) = field(depth + 1, with_pydantic)
    forms = [(list[inner], [value]), (dict[str, inner], {text(): value}), (inner | None, value)]  # type: ignore[valid-type]
    annotation, whole = chance.choice(forms)
    return annotation, Sample(whole, whole, is_odd)


def dataclass(depth: int = 0) -> Sample:
    fields = {f"field_{n}": field(depth, with_pydantic=False) for n in range(chance.randrange(1, 4))}
    kind = dataclasses.make_dataclass("Generated", [(name, annotation) for name, (annotation, _) in fields.items()])
    return usual(kind(**{name: sample.sent for name, (_, sample) in fields.items()}))


def model(depth: int = 0) -> Sample:
    definitions: dict[str, Any] = {}
    arguments, is_odd = {}, False
    for number in range(chance.randrange(1, 4)):
        annotation, sample = field(depth, with_pydantic=True)
        names = chance.choice([[], ["alias"], ["serialization_alias"], ["validation_alias"]])
        aliases: dict[str, Any] = dict.fromkeys(names, f"other{number}")
        # With a default, a field that is not found is no error.
        definitions[f"field_{number}"] = annotation, pydantic.Field(None, **aliases)
        arguments[aliases.get("alias") or aliases.get("validation_alias") or f"field_{number}"] = sample.sent
        is_odd |= sample.is_odd
    config = pydantic.ConfigDict(extra=chance.choice(["ignore", "allow", "forbid"]))
    value = pydantic.create_model("Generated", __config__=config, **definitions)(**arguments)
    return Sample(value, value, is_odd)


def comparable(event: waljet.Event) -> waljet.Event:
    """Leaves out what only a real commit and a real stream decide, but keeps the names of those headers."""
    headers = {
        name: re.sub("[0-9A-F]+", "0", value) if name in ("Waljet-Position", "Waljet-Commit-Time") else value
        for name, value in event.headers.items()
        if not name.startswith(("Nats-Expected-", "Nats-Batch-"))
    }
    assert event.committed_at and event.committed_at.utcoffset() == timedelta()
    return dataclasses.replace(event, headers=headers, committed_at=None)


received: dict[str, waljet.Event] = {}
worker = waljet.Worker(CONSUMER, Database(URL), start="new")


def note(event: waljet.Event, tx: object) -> None:
    received[event.id] = event


async def work_until(count: int) -> None:
    async with worker.running():
        while len(received) < count:
            await asyncio.sleep(0.02)


def main() -> None:
    payloads = {}
    for number in range(int(os.environ["VALUES_COUNT"])):
        make = chance.choice([plain_value, dataclass, model])
        name = f"{CONSUMER}.{word()}x" if make is plain_value else f"{CONSUMER}.typed{number}"
        payloads[number] = name, make()
        if make is not plain_value:
            worker.on(name, data=type(payloads[number][1].sent), group=20)(note)
    worker.on(f"{CONSUMER}.*", group=20)(note)
    worker.declare()

    meanings = {}
    with psycopg.connect(URL) as tx:
        outbox = Outbox(tx)
        for number, (name, data) in payloads.items():
            aggregate, tenant = identifier(), chance.choice([identifier(), usual(None), Sample("", None)])
            header = chance.choice(["Note", "aggregate-id"]), word()
            details: Any = {"tenant_id": tenant.sent, "headers": dict([header]), "schema_version": 1 + number % 3}
            _warned.clear()
            try:
                with tx.transaction():
                    id = waljet.publish(tx, name, aggregate.sent, data.sent, **details)
                    if _warned:
                        raise ValueError(_warned)
            except TypeError, ValueError, psycopg.DataError:
                if not (aggregate.is_odd or tenant.is_odd or data.is_odd):
                    raise
            else:
                meanings[id] = name, aggregate.meant, tenant.meant, data.meant, dict([header]).get("Note")
        in_test = outbox.events()

    asyncio.run(work_until(len(meanings)))
    assert len(in_test) == len(meanings)
    for expected in in_test:
        event = received[expected.id]
        found = event.type, event.aggregate_id, event.tenant_id, event.data, event.headers.get("Note")
        assert found == meanings[event.id], (found, meanings[event.id])
        assert comparable(expected) == comparable(event), (expected, expected.headers, event, event.headers)
    print(f"{len(meanings)} arrived, {len(payloads) - len(meanings)} refused")


main()
