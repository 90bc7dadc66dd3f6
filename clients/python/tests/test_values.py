"""A value arrives as it was meant, or the caller is told. The conformance suite does that with generated values."""

import contextlib
import dataclasses
import decimal
import enum
import ipaddress
import logging
import re
import time
import uuid
from collections.abc import Iterator
from datetime import UTC, date, datetime, timedelta
from typing import Annotated, Any, Literal

import psycopg
import pydantic
import pytest
import sqlalchemy as sa
from django.db.models import F
from pydantic import AliasChoices, AliasGenerator, AliasPath, BaseModel, ConfigDict, Field, SecretBytes, SecretStr
from pydantic.alias_generators import to_camel
from pydantic_core import PydanticCustomError

import waljet
from waljet._errors import describe
from waljet._log import log
from waljet.psycopg import Database
from waljet.testing import Outbox


@pytest.fixture
def tx(url: str) -> Iterator[psycopg.Connection]:
    with contextlib.closing(psycopg.connect(url)) as connection:
        yield connection


def received(tx: psycopg.Connection, data: object, model: type) -> object:
    seen = []
    worker = waljet.Worker("billing", Database())
    worker.on("order.*", data=model)(lambda event, tx: seen.append(event.data))
    outbox = Outbox(tx)
    waljet.publish(tx, "order.created", 1, data)
    outbox.deliver(worker)
    return seen[0]


class ForOutput(BaseModel):
    model_config = ConfigDict(alias_generator=AliasGenerator(serialization_alias=to_camel))
    discount_cents: int = 0


class ForInput(BaseModel):
    coupon: str | None = Field(None, validation_alias="couponCode")
    city: str = Field("", validation_alias=AliasPath("addresses", 1, "city"))
    state: str = Field("", validation_alias=AliasChoices("status", "phase"))


class Computed(BaseModel):
    model_config = ConfigDict(extra="forbid")
    net_cents: int = Field(serialization_alias="netCents")

    @pydantic.computed_field(alias="grossCents")
    @property
    def gross(self) -> int:
        return self.net_cents + 19


class Card(BaseModel):
    kind: Literal["card"] = "card"
    fee: int = Field(0, serialization_alias="amount")


class Cash(BaseModel):
    kind: Literal["cash"] = "cash"
    change: int = Field(0, serialization_alias="amount")


@dataclasses.dataclass
class Plain:
    inner: ForOutput


@pydantic.dataclasses.dataclass
class Checked:
    discount_cents: int = Field(0, alias="discountCents")


class Nested(BaseModel):
    lines: list[ForOutput]
    by_name: dict[str, ForOutput | None]
    pair: tuple[int, Computed]
    payment: Annotated[Card | Cash, Field(discriminator="kind")]
    plain: Plain
    checked: Checked
    child: Nested | None = None


class Revealed(BaseModel):
    token: SecretStr

    @pydantic.field_serializer("token", when_used="json")
    def reveal(self, token: SecretStr) -> str:
        return token.get_secret_value()


@dataclasses.dataclass
class Short:
    total: int


@dataclasses.dataclass
class Long:
    total: int
    discount: int


@dataclasses.dataclass(frozen=True)
class Stamped:
    content: Short | Long
    id: uuid.UUID = dataclasses.field(init=False, default_factory=uuid.uuid4)


def test_a_handler_gets_the_model_that_was_published(tx) -> None:
    line, checked = ForOutput(discount_cents=500), Checked(discountCents=500)
    nested = Nested(
        lines=[line],
        by_name={"a": line, "b": None},
        pair=(1, Computed(net_cents=100)),
        payment=Cash(change=5),
        plain=Plain(line),
        checked=checked,
    )
    for sent in (
        line,
        ForInput(couponCode="SPRING", addresses=[None, {"city": "Graz"}], phase="open"),
        Computed(net_cents=100),
        nested.model_copy(update={"child": nested}),
        pydantic.RootModel[list[ForOutput]]([line]),
        Revealed(token="abc"),
        checked,
        Stamped(Long(99, 5)),
    ):
        assert received(tx, sent, type(sent)) == sent


def test_other_consumers_and_producers_keep_their_names(tx) -> None:
    outbox = Outbox(tx)
    waljet.publish(tx, "order.created", 1, ForOutput(discount_cents=500))
    assert outbox.events()[0].data == {"discountCents": 500}
    assert received(tx, {"discount_cents": 5, "discountCents": 6}, ForOutput).discount_cents == 5
    assert received(tx, {"couponCode": "A", "coupon": "B"}, ForInput).coupon == "A"


def test_what_pydantic_changes_is_refused_unless_it_depends_on_the_data(tx, warned) -> None:
    class Login(BaseModel):
        tokens: list[SecretStr] = []
        key: SecretBytes | None = None
        password: SecretStr | None = Field(None, exclude=True)
        details: dict[str, Any] = {}

    for data, message in [
        (Login(tokens=["abc"]), r"Login\.tokens .* only stars"),
        ({"login": Login(key=b"abc")}, r"Login\.key .* only stars"),
    ]:
        with pytest.raises(TypeError, match=message):
            waljet.publish(tx, "user.created", 1, data)
    for _ in range(2):
        waljet.publish(tx, "user.created", 1, Login(details={"ratio": float("nan")}))
    assert re.search(r"Login\.details .* is nan", warned())
    assert received(tx, Login(password="abc", tokens=[""]), Login) == Login(tokens=[""])
    assert not warned()


def test_models_may_form_a_circle_that_a_serializer_breaks(tx) -> None:
    class Node(BaseModel):
        parent: Annotated[Any, pydantic.PlainSerializer(lambda _: "root")] = None

    node, outbox = Node(), Outbox(tx)
    node.parent = node
    waljet.publish(tx, "node.moved", 1, node)
    assert outbox.events()[0].data == {"parent": "root"}


class Region(str, enum.Enum):  # noqa: UP042
    EAST = "east"


class Step(enum.Enum):
    FIRST = 1


def test_an_id_has_the_text_that_was_meant(tx) -> None:
    texts = {
        Region.EAST: "east",
        42.0: "42",
        1.5: "1.5",
        2**70: "1180591620717411303424",
        " a ": " a ",
        decimal.Decimal("7.10"): "7.10",
        date(2030, 1, 2): "2030-01-02",
        ipaddress.ip_address("127.0.0.1"): "127.0.0.1",
        (1, "a"): "(1, 'a')",
    }
    for value, text in texts.items():
        outbox = Outbox(tx)
        waljet.publish(tx, "order.overdue", value, tenant_id=value, key=value, delay=1)
        assert [(timer.aggregate_id, timer.tenant_id, timer.key) for timer in outbox.timers()] == [(text,) * 3]
        assert waljet.cancel(tx, "order.overdue", text, key=text)
    waljet.publish(tx, "order.overdue", 1, key=Step.FIRST, delay=1)
    assert waljet.cancel(tx, "order.overdue", 1, key="Step.FIRST")


@pytest.mark.parametrize("base", ["dataclass", "pydantic"])
def test_a_decimal_gets_all_digits_of_a_number(tx, base: str) -> None:
    amount = "1234.567890123456789010"
    fields = {
        "plain": decimal.Decimal,
        "optional": decimal.Decimal | None,
        "nested": dict[str, list[decimal.Decimal]],
        "rounded": float,
        "untyped": Any,
    }
    if base == "dataclass":
        model = dataclasses.make_dataclass("Transfer", fields.items())
    else:
        model = pydantic.create_model("Transfer", **{name: (kind, ...) for name, kind in fields.items()})
    payload = '{"plain": N, "optional": N, "nested": {"a": [N]}, "rounded": N, "untyped": {"a": [N]}}'
    worker, seen, outbox = waljet.Worker("ledger", Database()), [], Outbox(tx)
    worker.on("transfer.booked", data=model)(lambda event, tx: seen.append(event.data))
    tx.execute(
        "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload) VALUES ('transfer', '1', 'booked', %s)",
        [payload.replace("N", amount)],
    )
    outbox.deliver(worker)
    [data] = seen
    assert [str(value) for value in (data.plain, data.optional, *data.nested["a"])] == [amount] * 3
    assert (data.rounded, data.untyped) == (float(amount), {"a": [float(amount)]})


def test_what_is_no_id_is_refused(tx) -> None:
    others = [2.0**53, (1, object()), [1], {"id": 1}, uuid.uuid4, int, True, b"42", (42,), KeyError(1)]
    others += [float("nan"), float("inf"), decimal.Decimal("NaN"), SecretStr("a"), sa.column("id"), F("id")]
    for value in others:
        for arguments in {"aggregate_id": value}, {"tenant_id": value}, {"key": value, "delay": 1}:
            with pytest.raises(TypeError, match="expected a string, a number or a UUID"):
                waljet.publish(tx, "order.created", **{"aggregate_id": 1} | arguments)
    with pytest.raises(TypeError, match=r"pass its \.value"):
        waljet.publish(tx, "order.created", Step.FIRST)
    with pytest.raises(ValueError, match="more than blanks"):
        waljet.publish(tx, "order.created", " ")


def test_a_time_that_seems_to_have_the_wrong_unit_is_refused_or_understood(tx, warned) -> None:
    soon = time.time() + 3600
    with pytest.raises(ValueError, match="looks like a timestamp"):
        waljet.publish(tx, "order.overdue", 1, delay=soon)
    with pytest.raises(ValueError, match="wrong unit"):
        waljet.publish(tx, "order.overdue", 1, at=datetime.fromtimestamp(soon / 1000, UTC))
    for value in soon, int(soon), str(int(soon)):
        assert 0 < waljet.RetryLater(value).seconds <= 3600
    assert waljet.RetryLater(soon + 10**8).seconds == 30 * 86400
    assert "looks like a timestamp" in warned()
    waljet.publish(tx, "report.due", 1, every="1 week", at=datetime(1970, 1, 5, tzinfo=UTC))
    for delay in timedelta(seconds=soon), 50 * 365 * 86400, 100 * 365 * 86400:
        waljet.publish(tx, "order.overdue", 1, delay=delay)
    waljet.publish(tx, "order.overdue", 1, at=datetime.fromtimestamp(0, UTC))
    assert not warned()


class Signup(BaseModel):
    name: str = ""
    total: int = Field(1, gt=0)
    id: uuid.UUID | None = None
    payment: Annotated[Card | Cash, Field(discriminator="kind")] | None = None
    scores: dict[str, int] = {}
    by_number: dict[int, int] = {}

    @pydantic.field_validator("name")
    @classmethod
    def check_name(cls, name: str) -> str:
        return checked_name(name)


@dataclasses.dataclass
class PlainSignup:
    name: str = ""
    scores: dict[str, int] = dataclasses.field(default_factory=dict)

    def __post_init__(self) -> None:
        checked_name(self.name)


def checked_name(name: str) -> str:
    if name.endswith("quoted"):
        raise ValueError(f"{name.upper()} is taken")
    if name.endswith("custom"):
        raise PydanticCustomError("taken", f"{name} is taken")
    if name.endswith("fixed"):
        raise ValueError("the name is taken")
    if name.endswith("key"):
        raise KeyError(name)
    return name


def test_a_reason_has_the_field_but_no_value(tx) -> None:
    common = [
        ({"name": "zq quoted"}, "a check has raised ValueError"),
        ({"name": "zq custom"}, "taken|a check has raised"),
        ({"name": "zq fixed"}, "the name is taken"),
        ({"name": "zq key"}, "a check has raised KeyError"),
        ({"scores": {"zq@example.com": "zq"}}, r"scores\.\*: "),
    ]
    of_pydantic = [
        ({"total": -987}, "total: Input should be greater than 0"),
        ({"id": "zq"}, "id: .*uuid"),
        ({"payment": {"kind": "zq"}}, "payment: expected one of 'card', 'cash' in 'kind'"),
        ({"by_number": {"zq": 1}}, r"by_number\.\*"),
    ]
    for model, cases in (Signup, common + of_pydantic), (PlainSignup, common):
        for payload, words in cases:
            with pytest.raises((waljet.Rejected, RuntimeError), match=words) as error:
                received(tx, payload, model)
            assert "zq" not in describe(error.value).lower() and "987" not in describe(error.value)


def test_so_has_that_of_a_handler_which_checks_the_payload_itself() -> None:
    with pytest.raises(pydantic.ValidationError) as error:
        Signup.model_validate({"total": "zq"})
    assert describe(error.value).startswith("ValidationError: total: Input should be a valid integer")
    assert "zq" not in describe(error.value)


def test_an_error_without_a_code_has_no_value_of_a_row_either(caplog: pytest.LogCaptureFixture) -> None:
    for error in (
        sa.exc.OperationalError("INSERT", {"token": "zq"}, psycopg.OperationalError("the connection is lost")),
        sa.exc.PendingRollbackError("Original exception was: violates not-null\nDETAIL:  Failing row contains (zq)."),
        waljet.Rejected('invalid input syntax for type integer: "zq"'),
    ):
        log(logging.ERROR, "billing", describe(error), error)
    assert len(caplog.records) == 3 and "connection is lost" in caplog.text and "zq" not in caplog.text
