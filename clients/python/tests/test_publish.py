import asyncio
import dataclasses
import datetime
import decimal
import uuid

import psycopg
import pytest
import sqlalchemy as sa
from psycopg.rows import dict_row
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import waljet
from waljet.psycopg import Database
from waljet.testing import AsyncOutbox, Outbox

COLUMNS = "id::text, aggregate_type, aggregate_id, event_type, payload, headers, tenant_id, schema_version"
DETAILS = {"tenant_id": 7, "schema_version": 2, "headers": {"Note": "50% :off"}}


def rows(url: str) -> list[tuple]:
    with psycopg.connect(url) as connection:
        return connection.execute(f"SELECT {COLUMNS} FROM outbox ORDER BY seq").fetchall()


def expected(event_id: str) -> list[tuple]:
    return [(event_id, "order", "42", "line.added", {"name": "Zoë"}, {"Note": "50% :off"}, "7", 2)]


@pytest.mark.parametrize("kind", ["psycopg", "cursor", "session", "connection"])
def test_an_event_is_committed_or_rolled_back_with_the_callers_transaction(url: str, kind: str) -> None:
    if kind in ("psycopg", "cursor"):
        owner = psycopg.connect(url, row_factory=dict_row, cursor_factory=psycopg.RawCursor)
    else:
        engine = sa.create_engine(url.replace("://", "+psycopg://"), poolclass=sa.NullPool)
        owner = Session(engine) if kind == "session" else engine.connect()
    with owner:
        tx = owner.cursor() if kind == "cursor" else owner
        waljet.publish(tx, "order.cancelled", 41)
        owner.rollback()
        event_id = waljet.publish(tx, "order.line.added", 42, {"name": "Zoë"}, **DETAILS)
        assert rows(url) == []
        owner.commit()
    assert rows(url) == expected(event_id)


@pytest.mark.parametrize("driver", ["plain", "psycopg", "asyncpg"])
def test_it_is_awaited_with_an_asynchronous_transaction(url: str, driver: str) -> None:
    worker = waljet.Worker("billing", Database(url))
    seen = []

    @worker.on("order.*")
    async def note(event, tx):
        seen.append((event.id, event.data, tx))

    async def publish() -> str:
        if driver == "plain":
            tx = await psycopg.AsyncConnection.connect(url)
        else:
            tx = AsyncSession(create_async_engine(url.replace("://", f"+{driver}://"), poolclass=sa.NullPool))
        async with tx:
            outbox = await AsyncOutbox.create(tx)
            event_id = await waljet.publish(tx, "order.line.added", 42, {"name": "Zoë"}, **DETAILS)
            await outbox.deliver(worker)
            assert seen == [(event_id, {"name": "Zoë"}, tx)]
            await tx.commit()
        return event_id

    event_id = asyncio.run(publish())
    assert rows(url) == expected(event_id)


def test_usual_values_become_json_and_mistakes_leave_the_transaction_usable(url: str) -> None:
    @dataclasses.dataclass
    class Line:
        price: decimal.Decimal

    with psycopg.connect(url) as tx:
        for arguments, error, message in [
            (("created", 1), ValueError, "two parts"),
            (("order.", 1), ValueError, "two parts"),
            (("order.created", None), ValueError, "save or flush"),
            (("order.created", 1, float("nan")), ValueError, "JSON"),
            (("order.created", 1, {"a": {1}}), TypeError, "contains a set"),
        ]:
            with pytest.raises(error, match=message):
                waljet.publish(tx, *arguments)
        with pytest.raises(TypeError, match="no string"):
            waljet.publish(tx, "order.created", 1, headers={"n": 1})
        with pytest.raises(TypeError, match="tx is a str"):
            waljet.publish(url, "order.created", 1)
        data = [Line(decimal.Decimal("0.10")), uuid.UUID(int=1), datetime.date(2030, 1, 2)]
        waljet.publish(tx, "order.created", 0, data)
    assert rows(url)[0][4] == [{"price": "0.10"}, str(uuid.UUID(int=1)), "2030-01-02"]


def test_a_unit_test_sees_its_own_events_and_runs_each_handler_once(url: str) -> None:
    billing, mail = waljet.Worker("billing", Database(url)), waljet.Worker("mail", Database(url))
    calls = []

    @billing.on("order.*", batch=2)
    def note(events, tx):
        calls.append([event.aggregate_id for event in events])

    @billing.on("order.created")
    def bill(event, tx):
        waljet.publish(tx, "invoice.issued", event.aggregate_id)

    @mail.on("invoice.issued", transaction=False)
    def send(event):
        with event.transaction() as tx:
            tx.execute("INSERT INTO invoice VALUES (%s)", [event.aggregate_id])

    with psycopg.connect(url) as tx, psycopg.connect(url) as other_test:
        waljet.publish(tx, "order.created", "earlier")
        outbox = Outbox(tx)
        waljet.publish(other_test, "order.created", "foreign")
        for type, order in [("order.created", 1), ("order.paid", 2), ("order.paid", 3), ("order.paid", 4), ("a.b", 5)]:
            waljet.publish(tx, type, order)
        assert [(event.aggregate_id, event.data) for event in outbox.events()] == [(n, None) for n in "12345"]

        assert [event.aggregate_id for event in outbox.deliver(billing, mail)] == list("12341")
        assert outbox.deliver(billing, mail) == []
        assert calls == [["2", "3"], ["4"]]
        assert tx.execute("SELECT * FROM invoice").fetchall() == [("1",)]

        waljet.publish(tx, "invoice.issued", 1)
        with pytest.raises(psycopg.errors.UniqueViolation):
            outbox.deliver(mail)
