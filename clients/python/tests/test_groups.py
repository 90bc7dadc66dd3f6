"""What the events of a group do not share. The conformance suite tests groups with a dispatcher."""

import asyncio
import contextvars
from collections.abc import Callable
from contextlib import suppress

import psycopg
import pytest
import sqlalchemy as sa
from opentelemetry import trace
from rig.dispatcher import Notes
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

import waljet
import waljet.psycopg
import waljet.sqlalchemy
from waljet._access import complete
from waljet._claims import ClaimHealth
from waljet._task import Answer, Consumer, Task

# What waljet.claim does to the transaction. A real ticket needs a dispatcher.
CLAIM = "DECLARE waljet_guard CURSOR WITH HOLD FOR SELECT waljet.refuse_commit()"


class Base(DeclarativeBase):
    pass


class Invoice(Base):
    __tablename__ = "invoice"
    order_id: Mapped[str] = mapped_column(primary_key=True)


def run_group(database: waljet.Adapter, handler: Callable, ids: str) -> Answer:
    """Runs one task with an event for each character. That digit is also the id of its trace."""
    worker = waljet.Worker("w", database)
    worker.on("a.b", group=20)(handler)
    events = [waljet.Event(id=id, type="a.b", headers={"traceparent": f"00-{id:0>32}-{id:0>16}-01"}) for id in ids]
    task = Task(Consumer("w", database, False, ClaimHealth("w"), None), "t", "", worker._prepared_handlers()[0], events)
    task._claim_sql = CLAIM

    async def run() -> Answer:
        try:
            return await task.run() if task.handler.asynchronous else contextvars.Context().run(complete, task.run())
        finally:
            await database.close()

    return asyncio.run(run())


def invoices(url: str) -> list[str]:
    with psycopg.connect(url) as connection:
        return [order for (order,) in connection.execute("SELECT * FROM invoice")]


def test_a_group_that_cannot_work_is_refused_where_it_is_written() -> None:
    for size in (0, 1001, 1.5, True):
        with pytest.raises(ValueError, match="^group is .*; expected"):
            waljet.Worker("w", Notes()).on("a.b", group=size)
    for name, value in {"transaction": False, "batch": 5, "rate": "1/s", "max_running": 1}.items():
        with pytest.raises(ValueError, match=f"both group and {name}"):
            waljet.Worker("w", Notes()).on("a.b", group=20, **{name: value})


def test_each_event_continues_its_own_trace() -> None:
    traces = []

    def handle(event, tx) -> None:
        traces.append(trace.get_current_span().get_span_context().trace_id)

    assert run_group(Notes(), handle, "123")["outcome"] == "done"
    assert traces == [1, 2, 3]


@pytest.mark.parametrize("asynchronous", [False, True])
def test_the_tx_of_an_earlier_event_is_refused(url: str, asynchronous: bool) -> None:
    first = []

    def handle(event, tx):
        first.append(tx)
        return first[0].execute("INSERT INTO invoice VALUES (%s)", [event.id])

    async def handle_async(event, tx) -> None:
        await handle(event, tx)

    answer = run_group(waljet.psycopg.Database(url), handle_async if asynchronous else handle, "12")
    assert "tx was used after its handler had ended" in answer["reason"]
    assert (answer["event"], invoices(url)) == (1, [])


def test_a_caught_error_of_sql_fails_its_own_event(url: str) -> None:
    def handle(event, tx) -> None:
        with suppress(psycopg.DataError):
            tx.execute("SELECT 1 / %s", [int(event.id) - 2])

    answer = run_group(waljet.psycopg.Database(url), handle, "123")
    assert answer["event"] == 1 and "has caught an error of SQL" in answer["reason"]


@pytest.mark.parametrize("asynchronous", [False, True])
def test_sqlalchemy_writes_and_forgets_the_objects_of_each_event(url: str, asynchronous: bool) -> None:
    kept, found, commits = [], [], []

    def handle(event, tx) -> None:
        found.extend(tx)
        kept.append(Invoice(order_id=event.id))
        tx.add(kept[-1])
        sa.event.listen(getattr(tx, "sync_session", tx), "after_commit", lambda _: commits.append(invoices(url)))

    async def handle_async(event, tx) -> None:
        handle(event, tx)

    def run(ids: str) -> Answer:
        return run_group(waljet.sqlalchemy.Database(url), handle_async if asynchronous else handle, ids)

    answer = run("1213")
    assert (answer["event"], answer["sqlstate"], commits) == (2, "23505", [])
    assert run("12")["outcome"] == "done"
    assert (found, commits) == ([], [["1", "2"]] * 2)
