"""A service keeps its driver and its tests with SQLite, and can repeat the steps of a release."""

import asyncio
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from unittest.mock import MagicMock

import psycopg
import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session

import waljet
from waljet._statement import execute
from waljet.sqlalchemy import Database, create_schema, outbox_table


def handle(event: waljet.Event, tx: object) -> None:
    pass


async def handle_async(event: waljet.Event, tx: object) -> None:
    pass


def test_with_sqlite_only_publishing_and_working_are_refused() -> None:
    engine, metadata = sa.create_engine("sqlite://", poolclass=sa.NullPool), sa.MetaData()
    outbox = outbox_table(metadata)
    with engine.begin() as connection, closing(Session(connection)) as session:
        create_schema(connection)
        metadata.create_all(connection)
        connection.execute(outbox.delete())
        for tx in connection, session:
            with pytest.raises(TypeError, match="SQLite; expected PostgreSQL"):
                waljet.publish(tx, "order.created", 1)
        metadata.drop_all(connection)
    for database in Database(engine), Database("sqlite://"):
        worker = waljet.Worker("billing", database)
        worker.on("order.created")(handle)
        worker.on("order.paid")(handle_async)
        for start in worker.declare, worker.run:
            with pytest.raises(waljet.WorkerError, match="sqlite; expected one for PostgreSQL"):
                start()


def test_a_plain_url_needs_no_psycopg_3(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "psycopg", None)
        for handler in handle, handle_async:
            worker = waljet.Worker(handler.__name__, Database(url))
            worker.on("order.created")(handler)
            worker.declare()
    with psycopg.connect(url) as tx:
        assert set(tx.execute("SELECT name FROM waljet.consumer_type")) == {("handle",), ("handle_async",)}


def test_a_release_can_run_in_a_new_database_on_several_machines_and_again(url: str) -> None:
    def release(_: int) -> object:
        worker = waljet.Worker("billing", Database(url), start="new")
        worker.on("report.due")(handle)
        worker.on("order.created", start="first")(handle)
        worker.declare()
        with psycopg.connect(url) as tx:
            waljet.publish(tx, "report.due", "all", every="1 day")
            return tx.execute("SELECT t::text, due_at FROM waljet.consumer_type t, waljet.timer ORDER BY 1").fetchall()

    with ThreadPoolExecutor(3) as machines:
        states = list(machines.map(release, range(3)))
    with psycopg.connect(url) as tx:
        tx.execute(waljet.schema())
    assert states[0]
    assert states == [release(3)] * 3


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_create_all_marks_a_new_outbox_as_a_migration_does(empty_url: str, driver: str) -> None:
    async def create() -> str:
        engine = create_async_engine(empty_url.replace("://", f"+{driver}://"), poolclass=sa.NullPool)
        async with engine.begin() as connection:
            await connection.run_sync(outbox_table(sa.MetaData()).metadata.create_all)
            return await connection.scalar(sa.text("SELECT obj_description('outbox_seq_seq'::regclass, 'pg_class')"))

    assert asyncio.run(create()).startswith("[waljet.created: ")


def test_a_mock_of_a_session_gets_its_statement() -> None:
    session = MagicMock(spec=Session)
    assert execute(session, "SELECT 1") is session.execute.return_value.all.return_value
