import asyncio
import contextlib
import io

import psycopg
import pytest
import sqlalchemy as sa
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from alembic.operations import Operations
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from rig.pages import block_of
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, scoped_session, sessionmaker

import waljet
from waljet.sqlalchemy import Database, create_schema, outbox_table
from waljet.testing import AsyncOutbox, Outbox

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


def deliver(worker: waljet.Worker, engine: sa.Engine) -> list[str]:
    """Returns the invoices after one event."""
    with engine.connect() as connection:
        outbox = Outbox(connection)
        waljet.publish(connection, "order.created", 1)
        outbox.deliver(worker)
        return list(connection.scalars(sa.select(Invoice.order_id).order_by(Invoice.order_id)))


def test_a_scoped_session_and_one_with_binds_write_in_the_transaction_of_the_claim(url: str) -> None:
    engine = engine_for(url)
    scoped = scoped_session(sessionmaker(engine, binds={Base: engine}))
    database = Database(scoped)
    with pytest.raises(ZeroDivisionError), database.claim(CLAIM) as session:
        scoped.add(Invoice(order_id="failed"))
        scoped.flush()
        assert session.scalar(sa.text("SELECT count(*) FROM invoice")) == 1
        raise ZeroDivisionError
    with database.claim(CLAIM):
        scoped.add(Invoice(order_id="kept"))
    assert invoices(url) == ["kept"] and not scoped.registry.has()


def change(session) -> None:
    session.get(Invoice, "old").order_id = "changed"


@pytest.mark.parametrize(
    "write",
    [
        lambda session: session.add(Invoice(order_id="new")),
        lambda session: (session.add(Invoice(order_id="new")), session.flush(), session.remove()),
        lambda session: session.execute(sa.text("insert into invoice values ('new')")),
        lambda session: session.connection().exec_driver_sql("WITH n AS (SELECT) INSERT INTO invoice VALUES ('new')"),
        lambda session: session.bulk_save_objects([Invoice(order_id="new")]),
        lambda session: session.delete(session.get(Invoice, "old")),
        lambda session: (kept := session.get(Invoice, "old"), change(session), session.remove(), kept),
        change,
        lambda session: waljet.publish(session, "order.overdue", 1, delay=60),
        lambda session: (waljet.cancel(session, "order.overdue", "old"), session.remove()),
        lambda session: session.execute(sa.text("TRUNCATE waljet.timer")),
        lambda session: session.execute(sa.text("SELECT pg_logical_emit_message(true, 'waljet', 'an event')")),
        lambda session: session.connection().connection.cursor().execute("DELETE FROM invoice"),
    ],
)
def test_writes_that_another_session_does_not_commit_fail_the_attempt(url: str, write) -> None:
    engine = engine_for(url)
    with engine.begin() as connection:
        connection.execute(sa.insert(Invoice).values(order_id="old"))
        waljet.publish(connection, "order.overdue", "old", delay=60)
    scoped, worker = scoped_session(sessionmaker(engine)), waljet.Worker("billing", Database(engine))
    worker.on("order.*")(lambda event, tx: write(scoped))
    with pytest.raises(RuntimeError, match="another session than its own"):
        deliver(worker, engine)
    assert not scoped().in_transaction()


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_so_does_a_timer_in_an_asynchronous_session(url: str, driver: str) -> None:
    async def play() -> None:
        engine = create_async_engine(url.replace("://", f"+{driver}://"), poolclass=sa.NullPool)
        other, worker = async_sessionmaker(engine)(), waljet.Worker("billing", Database(engine))

        @worker.on("order.*")
        async def remind(event, tx):
            await other.execute(sa.select(Invoice))
            if event.type == "order.created":
                await waljet.publish(other, "order.overdue", 1, delay=60)

        async with engine.connect() as connection:
            outbox = await AsyncOutbox.create(connection)
            await waljet.publish(connection, "order.viewed", 1)
            await outbox.deliver(worker)
            await waljet.publish(connection, "order.created", 1)
            with pytest.raises(RuntimeError, match="another session than its own"):
                await outbox.deliver(worker)

    asyncio.run(play())


def test_another_session_may_read_lock_and_commit(url: str) -> None:
    engine = engine_for(url)
    with engine.begin() as connection:
        connection.exec_driver_sql("INSERT INTO invoice VALUES ('old'); CREATE SEQUENCE number")
    scoped, worker = scoped_session(sessionmaker(engine)), waljet.Worker("billing", Database(engine))

    @worker.on("order.*")
    def bill(event, tx):
        waljet.publish(scoped, "order.overdue", 1, delay=60)
        scoped.commit()
        for statement in (
            "SET LOCAL lock_timeout = 1000",
            "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ",
            "SELECT 'insert into invoice', nextval('number')",
            "SELECT * FROM invoice FOR UPDATE",
            "CREATE TEMP TABLE scratch AS SELECT * FROM invoice",
        ):
            scoped.execute(sa.text(statement))

    assert deliver(worker, engine) == ["old"]


def test_so_they_do_before_the_answer_of_a_handler_is_committed(url: str) -> None:
    engine = engine_for(url)
    scoped, worker = scoped_session(sessionmaker(engine)), waljet.Worker("billing", Database(engine))

    @worker.on("order.*", transaction=False)
    def pay(event):
        with event.transaction():
            scoped.add(Invoice(order_id="lost"))

    with pytest.raises(RuntimeError, match="another session than its own") as error:
        deliver(worker, engine)
    assert not hasattr(error.value, "__notes__"), "the event was done"


def test_so_they_do_in_a_task_that_the_handler_has_awaited(url: str) -> None:
    async def play() -> None:
        engine = create_async_engine(url.replace("://", "+psycopg://"), poolclass=sa.NullPool)
        scoped = async_scoped_session(async_sessionmaker(engine), asyncio.current_task)
        worker = waljet.Worker("billing", Database(scoped))

        async def add(order: str) -> None:
            scoped.add(Invoice(order_id=order))

        @worker.on("order.*")
        async def bill(event, tx):
            await add("own")
            await asyncio.gather(add("of another task"))

        async with engine.connect() as connection:
            outbox = await AsyncOutbox.create(connection)
            await waljet.publish(connection, "order.created", 1)
            with pytest.raises(RuntimeError, match="another session than its own"):
                await outbox.deliver(worker)

    asyncio.run(play())


def test_a_session_on_the_handlers_connection_or_in_autocommit_loses_nothing(url: str) -> None:
    engine = engine_for(url)
    worker = waljet.Worker("billing", Database(engine))

    @worker.on("order.*")
    def bill(event, tx):
        for name, bind in ("shared", tx.connection()), ("auto", engine.execution_options(isolation_level="AUTOCOMMIT")):
            session = sessionmaker(bind, join_transaction_mode="rollback_only")()
            session.add(Invoice(order_id=name))
            session.flush()

    assert deliver(worker, engine) == ["auto", "shared"]


def test_a_unit_test_may_be_in_autocommit_mode(url: str) -> None:
    worker = waljet.Worker("billing", Database(engine_for(url)))
    worker.on("order.*")(lambda event, tx: (tx.add(Invoice(order_id="1")), waljet.publish(tx, "invoice.issued", 1)))
    with engine_for(url).execution_options(isolation_level="AUTOCOMMIT").connect() as connection:
        outbox = Outbox(connection)
        waljet.publish(connection, "order.created", 1, alone=True)
        outbox.deliver(worker)
    assert invoices(url) == ["1"]


def test_a_sessionmaker_may_get_another_engine_before_the_worker_starts(url: str) -> None:
    sessions = sessionmaker(engine_for(url + "_that_does_not_exist"))
    database = Database(sessions)
    sessions.configure(bind=engine_for(url))
    database.on_worker_start()
    with database.claim(CLAIM) as session:
        session.add(Invoice(order_id="kept"))
    assert invoices(url) == ["kept"]


def test_another_session_may_read_or_commit_and_keeps_no_connection(url: str) -> None:
    engine = engine_for(url)
    scoped, worker = scoped_session(sessionmaker(engine)), waljet.Worker("billing", Database(engine))

    @worker.on("order.*")
    def bill(event, tx):
        scoped.add(Invoice(order_id="on purpose"))
        scoped.commit()
        tx.add(Invoice(order_id=f"after {scoped.query(Invoice).count()}"))

    assert deliver(worker, engine) == ["after 1", "on purpose"]
    assert not scoped().in_transaction()


@pytest.mark.parametrize("has_wrapper", [True, False])
def test_the_session_of_flask_works_with_the_wrapper_of_the_page(url: str, has_wrapper: bool) -> None:
    app = Flask("shop")
    app.config["SQLALCHEMY_DATABASE_URI"] = url.replace("://", "+psycopg://")
    db = SQLAlchemy(app, engine_options={"poolclass": sa.NullPool})
    names = {"app": app, "db": db, "waljet": waljet, "Database": Database}
    exec(block_of("../docs/workers/frameworks/sqlalchemy.md", "app_context"), names)
    with app.app_context():
        engine = db.engine
    worker = names["worker"] if has_wrapper else waljet.Worker("billing", Database(engine))

    @worker.on("order.*")
    def bill(event, tx):
        with contextlib.nullcontext() if has_wrapper else app.app_context():
            db.session.add(Invoice(order_id="of flask"))

    if has_wrapper:
        assert deliver(worker, engine) == ["of flask"]
    else:
        with pytest.raises(RuntimeError, match="another session than its own"):
            deliver(worker, engine)


@pytest.mark.parametrize("options", [{}, {"paramstyle": "named"}])
def test_alembic_can_print_the_schema_as_sql(empty_url: str, options: dict[str, str]) -> None:
    output = io.StringIO()
    context = MigrationContext.configure(
        url="postgresql+psycopg://", dialect_opts=options, opts={"as_sql": True, "output_buffer": output}
    )
    create_schema(Operations(context).get_bind())
    assert waljet.schema() in output.getvalue()
    with psycopg.connect(empty_url) as connection:
        connection.execute(output.getvalue())
        assert connection.execute("SELECT count(*) FROM outbox").fetchone() == (0,)


def test_a_handler_has_to_fit_the_engine() -> None:
    async def handler(event, tx):
        pass

    with pytest.raises(TypeError, match="needs a Database with an AsyncEngine"):
        waljet.Worker("billing", Database(engine_for("postgresql://"))).on("order.*")(handler)
    with pytest.raises(TypeError, match="is def, but the URL names the driver asyncpg"):
        waljet.Worker("billing", Database("postgresql+asyncpg://")).on("order.*")(lambda event, tx: None)
    with pytest.raises(TypeError, match="needs create_async_engine"):
        Database(sa.create_engine("postgresql+asyncpg://"))
    with pytest.raises(TypeError, match="a sessionmaker with a bind"):
        Database(sessionmaker())
