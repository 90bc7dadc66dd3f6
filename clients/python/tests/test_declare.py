"""A program that also publishes can wait until its types are declared."""

import asyncio

import psycopg
import pytest
import sqlalchemy as sa
from rig.dispatcher import AsyncNotes, Notes, until
from sqlalchemy.ext.asyncio import create_async_engine

import waljet
import waljet.psycopg
import waljet.sqlalchemy
from waljet import _declaration, _session


def handle(event, tx=None) -> None:
    pass


async def handle_async(event, tx=None) -> None:
    pass


def sql(url: str, statement: str) -> list[tuple]:
    with psycopg.connect(url) as connection:
        cursor = connection.execute(statement)
        return cursor.fetchall() if cursor.description else []


def types(url: str) -> set[str]:
    return {pattern for (pattern,) in sql(url, "SELECT pattern FROM waljet.consumer_type")}


def worker_with(database: waljet.Adapter, handler=handle, pattern: str = "order.*", **options) -> waljet.Worker:
    worker = waljet.Worker("billing", database, **options)
    worker.on(pattern)(handler)
    return worker


def test_each_adapter_declares_with_and_without_an_event_loop(url: str) -> None:
    async def in_a_loop(worker: waljet.Worker) -> None:
        worker.declare()

    ways = [waljet.Worker.declare, lambda w: asyncio.run(in_a_loop(w)), lambda w: asyncio.run(w.declare_async())]
    for adapter in waljet.psycopg.Database, waljet.sqlalchemy.Database:
        for handler in handle, handle_async:
            for number, declare in enumerate(ways):
                pattern = f"{adapter.__module__}.{handler.__name__}.{number}"
                declare(worker_with(adapter(url), handler, pattern))
                assert pattern in types(url)


def test_the_users_pool_gets_no_connection_of_another_loop_or_for_a_later_fork(url: str) -> None:
    engine = sa.create_engine(url.replace("://", "+psycopg://"))
    worker_with(waljet.sqlalchemy.Database(engine)).declare()
    assert engine.pool.checkedin() == 0

    async def play() -> None:
        engine = create_async_engine(url.replace("://", "+asyncpg://"))
        backends = set()
        for pattern in "a.b", "c.d":
            worker_with(waljet.sqlalchemy.Database(engine), handle_async, pattern).declare()
            async with engine.connect() as connection:
                backends.add(await connection.scalar(sa.text("SELECT pg_backend_pid()")))
        await engine.dispose()
        assert len(backends) == 1

    asyncio.run(play())
    assert types(url) == {"order.*", "a.b", "c.d"}


def test_a_mistake_is_raised(empty_url: str) -> None:
    with pytest.raises(waljet.WorkerError, match="hint: run the service's migrations"):
        worker_with(waljet.psycopg.Database(empty_url)).declare()
    with pytest.raises(waljet.WorkerError, match="has no handler"):
        waljet.Worker("billing", Notes()).declare()
    with pytest.raises(TypeError, match="declare_async"):
        worker_with(AsyncNotes(), handle_async).declare()
    asyncio.run(worker_with(AsyncNotes(), handle_async).declare_async())


@pytest.mark.parametrize("way", ["alone", "beside a run", "running"])
def test_it_waits_through_an_outage(nats_url: str, monkeypatch: pytest.MonkeyPatch, way: str) -> None:
    for module in _declaration, _session:
        monkeypatch.setattr(module, "DECLARE_EVERY", 0.01)

    class Away(Notes):
        failures_left = 3

        def execute(self, tx: list[str], sql: str) -> str:
            if "add_consumer" in sql and self.failures_left:
                self.failures_left -= 1
                raise ConnectionRefusedError
            if "add_consumer" in sql:
                tx.append("declared")
            return self.subject

    database = Away()
    worker = worker_with(database, nats=nats_url)

    async def play() -> None:
        if way == "running":
            async with worker.running():
                assert database.committed == ["declared"]
            return
        run = asyncio.create_task(worker.run_async() if way == "beside a run" else asyncio.sleep(0))
        await until(lambda: worker.alive() or run.done())
        await asyncio.to_thread(worker.declare)
        assert database.committed == ["declared"]
        worker.stop()
        await run

    asyncio.run(play())
