import asyncio
import contextlib

import psycopg
import pytest
import sqlalchemy as sa
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, sessionmaker

import waljet
from waljet.sqlalchemy import Database, create_schema, outbox_table
from waljet.testing import Outbox

# What waljet.claim does to the transaction. A real ticket needs a dispatcher.
CLAIM = "DECLARE waljet_guard CURSOR WITH HOLD FOR SELECT waljet.refuse_commit()"


class Base(DeclarativeBase):
    pass


class Invoice(Base):
    __tablename__ = "invoice"
    order_id: Mapped[str] = mapped_column(primary_key=True)


def engine_for(url: str) -> sa.Engine:
    return sa.create_engine(url.replace("://", "+psycopg://"), poolclass=sa.NullPool)


def invoices(url: str) -> list[str]:
    with psycopg.connect(url) as connection:
        return [order for (order,) in connection.execute("SELECT * FROM invoice")]


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_alembic_wants_to_change_nothing_of_the_schema(empty_url: str, driver: str) -> None:
    def migrate_and_compare(connection: sa.Connection) -> None:
        create_schema(connection)
        create_schema(connection)
        options = {"compare_server_default": True}
        context, metadata = MigrationContext.configure(connection, opts=options), sa.MetaData()
        assert [change[0] for change in compare_metadata(context, metadata)] == ["remove_table"]
        outbox_table(metadata)
        assert compare_metadata(context, metadata) == []

    async def run() -> None:
        engine = create_async_engine(empty_url.replace("://", f"+{driver}://"), poolclass=sa.NullPool)
        async with engine.begin() as connection:
            await connection.run_sync(migrate_and_compare)

    asyncio.run(run())


def test_create_all_is_enough_for_a_unit_test(empty_url: str) -> None:
    with engine_for(empty_url).begin() as connection:
        outbox_table(sa.MetaData()).create(connection)
        outbox = Outbox(connection)
        event_id = waljet.publish(connection, "order.created", 1)
        assert [event.id for event in outbox.events()] == [event_id]


@pytest.mark.parametrize("source", ["url", "sessionmaker"])
def test_objects_of_the_orm_are_committed_with_the_claim_and_only_so(url: str, source: str) -> None:
    database = Database(url.replace("postgresql:", "postgres:") if source == "url" else sessionmaker(engine_for(url)))
    database.adapt(lambda event, tx: None)
    with database.claim(CLAIM) as session:
        session.add(Invoice(order_id="kept"))
        with contextlib.suppress(sa.exc.IntegrityError), session.begin_nested():
            session.execute(sa.insert(Invoice).values(order_id="kept"))
    with pytest.raises(RuntimeError, match="has ended its transaction"), database.claim(CLAIM) as session:
        session.execute(sa.text("ROLLBACK"))
        session.add(Invoice(order_id="after the rollback"))
        session.commit()
    asyncio.run(database.close())
    assert invoices(url) == ["kept"]


def test_so_they_are_with_asyncpg(url: str) -> None:
    async def run() -> None:
        engine = create_async_engine(url.replace("://", "+asyncpg://"), poolclass=sa.NullPool)
        database = Database(async_sessionmaker(engine))
        async with database.claim_async(CLAIM) as session:
            session.add(Invoice(order_id="kept"))
        with pytest.raises(RuntimeError, match="has ended its transaction"):
            async with database.claim_async(CLAIM) as session:
                await session.execute(sa.text("ROLLBACK"))
                await session.execute(sa.insert(Invoice).values(order_id="after the rollback"))
        with pytest.raises(waljet.ConnectionLost):
            async with database.claim_async(CLAIM) as session:
                await session.execute(sa.text("SELECT pg_terminate_backend(pg_backend_pid())"))

    asyncio.run(run())
    assert invoices(url) == ["kept"]


def test_a_handler_has_to_fit_the_engine() -> None:
    async def handler(event, tx):
        pass

    with pytest.raises(TypeError, match="needs a Database with an AsyncEngine"):
        waljet.Worker("billing", Database(engine_for("postgresql://"))).on("order.*")(handler)
    with pytest.raises(TypeError, match="a sessionmaker with a bind"):
        Database(sessionmaker())
