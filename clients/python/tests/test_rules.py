"""The rules for handlers. `waljet.testing` has the same code for them as a worker, so these tests use it."""

import asyncio
import contextlib
import dataclasses
import datetime
import decimal
import enum
import gc
from collections.abc import Callable, Iterator
from typing import Literal

import psycopg
import pydantic
import pytest
import sqlalchemy as sa
import wrapt
from rig.pages import block_of
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import waljet
import waljet.sqlalchemy
from waljet.psycopg import Database
from waljet.testing import AsyncOutbox, Outbox

BILL = "INSERT INTO invoice VALUES ('1')"


@pytest.fixture
def tx(url: str) -> Iterator[psycopg.Connection]:
    with contextlib.closing(psycopg.connect(url)) as connection:
        yield connection


def deliver(tx: object, worker: waljet.Worker, data: object = None) -> None:
    outbox = Outbox(tx)
    waljet.publish(tx, "order.created", 1, data, tenant_id="acme")
    outbox.deliver(worker)


def worker_with(handler: Callable, database: waljet.Adapter | None = None, **options: object) -> waljet.Worker:
    worker = waljet.Worker("billing", database or Database(), timeout=1)
    worker.on("order.*", **options)(handler)
    return worker


def committed_invoices(url: str) -> list[tuple]:
    with psycopg.connect(url) as other:
        return other.execute("SELECT * FROM invoice").fetchall()


def swallow(event, tx):
    with contextlib.suppress(psycopg.Error):
        tx.execute("SELECT 1/0")


def break_a_deferred_constraint(event, tx):
    tx.execute("CREATE TABLE line (invoice text REFERENCES invoice INITIALLY DEFERRED); INSERT INTO line VALUES ('no')")


def answer_twice(event):
    for _ in range(2):
        with event.transaction():
            pass


def write_while_reading(event):
    with event.read() as tx:
        tx.execute(BILL)


def answer_while_reading(event):
    with event.read(), event.transaction():
        pass


def pay_after_the_answer(event):
    with event.transaction():
        pass
    raise ConnectionError("the provider is down")


@pytest.mark.parametrize(
    ("handler", "transaction", "message"),
    [
        (lambda event, tx: (tx.execute(BILL), tx.commit()), True, "commit.. forbidden"),
        (lambda event, tx: (tx.execute(BILL), tx.execute("COMMIT")), True, "has ended its transaction"),
        (swallow, True, "put a savepoint around"),
        (break_a_deferred_constraint, True, "violates foreign key"),
        (answer_twice, False, "an event has one"),
        (write_while_reading, False, "read-only transaction"),
        (answer_while_reading, False, "leave the block of event.read"),
        (pay_after_the_answer, False, "In a worker, the event is done"),
    ],
)
def test_what_fails_in_a_worker_fails_in_a_test(url: str, tx, handler, transaction: bool, message: str) -> None:
    with pytest.raises(Exception, match=message):
        deliver(tx, worker_with(handler, transaction=transaction))
    assert committed_invoices(url) == []


def test_a_handler_can_read_and_then_answer(tx) -> None:
    def pay(event):
        with event.read() as reading:
            [count] = reading.execute("SELECT count(*) FROM invoice").fetchone()
        with event.transaction() as own:
            own.execute("INSERT INTO invoice VALUES (%s)", [count])

    deliver(tx, worker_with(pay, transaction=False))
    assert tx.execute("SELECT * FROM invoice").fetchall() == [("0",)]


@pytest.mark.parametrize("end", ["commit", "rollback"])
def test_a_handler_that_ends_its_session_fails_and_the_test_can_go_on(url: str, end: str) -> None:
    engine = sa.create_engine(url.replace("://", "+psycopg://"), poolclass=sa.NullPool)
    worker = worker_with(
        lambda event, tx: (tx.execute(sa.text(BILL)), getattr(tx, end)()), waljet.sqlalchemy.Database(engine)
    )
    with Session(engine) as session:
        with pytest.raises(RuntimeError, match="has ended its transaction"):
            deliver(session, worker)
        assert session.scalar(sa.text("SELECT count(*) FROM invoice")) == 0


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("library", ["psycopg", "sqlalchemy"])
@pytest.mark.parametrize("mistake", ["no await", "cursor", "publish", "task", None])
def test_a_statement_that_is_not_awaited_fails_the_attempt(url: str, library: str, mistake: str | None) -> None:
    statement, tasks = BILL if library == "psycopg" else sa.text(BILL), []

    async def write_in_two_steps(tx, has_begun: asyncio.Event) -> None:
        await tx.execute(statement)
        has_begun.set()
        await asyncio.Event().wait()

    async def handle(event, tx):
        match mistake:
            case "no await":
                tx.execute(statement)
            case "cursor":
                (tx.cursor() if library == "psycopg" else tx).execute(statement)
            case "publish":
                waljet.publish(tx, "invoice.issued", 1)
            case "task":
                tasks.append(asyncio.create_task(write_in_two_steps(tx, has_begun := asyncio.Event())))
                await has_begun.wait()
            case None:
                await asyncio.gather(tx.execute(statement))

    async def play() -> None:
        engine = create_async_engine(url.replace("://", "+psycopg://"), poolclass=sa.NullPool)
        database = Database() if library == "psycopg" else waljet.sqlalchemy.Database(engine)
        async with await psycopg.AsyncConnection.connect(url) if library == "psycopg" else AsyncSession(engine) as tx:
            outbox = await AsyncOutbox.create(tx)
            await waljet.publish(tx, "order.created", 1)
            with pytest.raises(RuntimeError, match="await each statement") if mistake else contextlib.nullcontext():
                await outbox.deliver(worker_with(handle, database))

    asyncio.run(play())
    # The warning of a coroutine comes when it is collected.
    gc.collect()


def test_an_answer_may_be_shielded_and_other_connections_are_not_checked(url: str) -> None:
    tasks = []

    async def publish_elsewhere(has_published: asyncio.Event) -> None:
        async with await psycopg.AsyncConnection.connect(url) as other:
            await waljet.publish(other, "audit.noted", 1)
            has_published.set()
            await asyncio.Event().wait()

    async def answer(event) -> None:
        async with event.transaction(), event.read() as reading:
            await reading.execute("SELECT 1")
            tasks.append(asyncio.create_task(publish_elsewhere(has_published := asyncio.Event())))
            await has_published.wait()

    async def pay(event):
        async with event.read() as tx:
            await tx.execute("SELECT 1")
        await asyncio.shield(answer(event))

    async def play() -> list[waljet.Event]:
        async with await psycopg.AsyncConnection.connect(url) as tx:
            outbox = await AsyncOutbox.create(tx)
            await waljet.publish(tx, "order.created", 1)
            return await outbox.deliver(worker_with(pay, transaction=False))

    assert len(asyncio.run(play())) == 1


def test_a_connection_that_a_tracer_has_wrapped_works(url: str) -> None:
    class Traced(Database):
        def connect(self):
            return wrapt.ObjectProxy(super().connect())

    database = Traced(url)
    with database.transaction() as tx:
        tx.execute(BILL)
    asyncio.run(database.close())
    assert committed_invoices(url) == [("1",)]


def test_what_a_handler_has_left_behind_cannot_write_in_the_next_transaction(url: str, caplog) -> None:
    database = Database(url)
    with database.transaction() as earlier:
        cursor = earlier.cursor()
    with database.transaction() as tx:
        for late in earlier, cursor:
            with pytest.raises(psycopg.Error):
                late.execute(BILL)
        assert tx.execute("SELECT count(*) FROM invoice").fetchone() == (0,)
    asyncio.run(database.close())
    assert "tx was used after its handler had ended" in caplog.text


def test_the_wrapper_of_the_page_sets_the_tenant_and_sees_the_original_error(tx, caplog) -> None:
    def handle(event, tx):
        raise KeyError(tx.execute("SELECT current_setting('app.tenant')").fetchone()[0])

    worker = worker_with(handle)
    exec(block_of("../docs/workers/handlers.md", "worker.around"), {"worker": worker})
    with pytest.raises(KeyError, match="acme"):
        deliver(tx, worker)
    assert "KeyError: 'acme'" in caplog.text
    mailer = worker_with(lambda event: None, transaction=False)
    exec(block_of("../docs/workers/handlers.md", "worker.around"), {"worker": mailer})
    deliver(tx, mailer)


@pytest.mark.parametrize(
    ("wrapper", "message"),
    [(lambda event, call: None, "has to run call"), (lambda event, call: (call(), call()), "called the handler twice")],
)
def test_a_wrapper_has_to_call_the_handler_once(tx, wrapper, message: str) -> None:
    worker = worker_with(lambda event, tx: None)
    worker.around(wrapper)
    with pytest.raises(RuntimeError, match=message):
        deliver(tx, worker)


def test_a_wrapper_has_to_be_of_the_handlers_kind(tx) -> None:
    async def wrapper(event, call):
        await call()

    worker = worker_with(lambda event, tx: None)
    worker.around(wrapper)
    with pytest.raises(ValueError, match="has the wrapper wrapper"):
        worker.around(wrapper)
    with pytest.raises(waljet.WorkerError, match="write the wrapper with def"):
        deliver(tx, worker)


class State(enum.Enum):
    OPEN = "open"


@dataclasses.dataclass
class Line:
    price: decimal.Decimal
    parts: list[Line] = dataclasses.field(default_factory=list)


@dataclasses.dataclass
class Order:
    lines: list[Line]
    state: State
    due: datetime.date | None
    count: int = 1
    currency: Literal["EUR", "USD"] = "EUR"


class Model(pydantic.BaseModel):
    lines: list[Line]
    state: State
    due: datetime.date | None
    count: pydantic.StrictInt = 1
    currency: Literal["EUR", "USD"] = "EUR"
    given_name: str = pydantic.Field("", alias="givenName")


@pytest.mark.parametrize("model", [Order, Model])
def test_a_payload_gets_its_type_or_is_rejected_with_the_name_of_the_field(tx, model: type) -> None:
    seen = []
    worker = worker_with(lambda event, tx: seen.append(event.data), data=model)
    lines = [Line(decimal.Decimal("0.10"), [Line(decimal.Decimal(2))])]
    more = {"givenName": "Zoë"} if model is Model else {}
    order = model(lines=lines, state=State.OPEN, due=datetime.date(2030, 1, 2), **more)
    good = {"lines": [], "state": "open", "due": None, "added later": 1}
    deliver(tx, worker, order)
    deliver(tx, worker, good)
    assert seen == [order, model(lines=[], state=State.OPEN, due=None)]
    for change, field in [
        ({"lines": [{"price": "secret"}]}, r"lines\.0\.price"),
        ({"lines": [{}]}, r"lines\.0\.price"),
        ({"state": "secret"}, "state"),
        ({"due": "secret"}, "due"),
        ({"count": True}, "count"),
        ({"currency": "secret"}, "currency"),
    ]:
        with pytest.raises(waljet.Rejected, match=f"is no {model.__name__}: {field}: ") as error:
            deliver(tx, worker, good | change)
        assert "secret" not in str(error.value)
    with pytest.raises(waljet.Rejected, match="object"):
        deliver(tx, worker, None)


def test_a_type_that_cannot_be_checked_is_refused_with_its_handler() -> None:
    with pytest.raises(TypeError, match="cannot check; use a Pydantic model"):
        worker_with(lambda event, tx: None, data=dataclasses.make_dataclass("Order", [("total", complex)]))
