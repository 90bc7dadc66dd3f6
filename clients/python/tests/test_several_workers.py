"""`waljet.run`, and what the workers of one process share."""

import asyncio
import threading

import pytest
import sqlalchemy as sa
from rig.dispatcher import Notes, dispatching, until

import waljet
import waljet.psycopg
import waljet.sqlalchemy


def new_worker(name: str, database: waljet.Adapter, nats_url: str, concurrency: int = 8) -> waljet.Worker:
    worker = waljet.Worker(name, database, nats=nats_url, concurrency=concurrency)
    worker.on("a.*")(lambda event, tx: None)
    return worker


@pytest.mark.parametrize("order", [1, -1])
def test_a_worker_that_refuses_to_start_ends_the_others(nats_url: str, empty_url: str, order: int) -> None:
    good = new_worker("billing", Notes(), nats_url)
    bad = new_worker("tracking", waljet.psycopg.Database(empty_url), nats_url)
    with pytest.raises(waljet.WorkerError, match="^tracking: could not call"):
        waljet.run(*[good, bad][::order])
    with pytest.raises(waljet.WorkerError, match="idle has no handler"):
        waljet.run(*[good, waljet.Worker("idle", Notes())][::order])
    assert not good.alive()


def test_stopping_one_worker_ends_the_others(nats_url: str) -> None:
    first, second = (new_worker(name, Notes(), nats_url) for name in ("billing", "tracking"))

    def stop_first() -> None:
        asyncio.run(until(lambda: first.alive() and second.alive()))
        first.stop()

    threading.Thread(target=stop_first, daemon=True).start()
    waljet.run(first, second)
    assert not second.alive()


def test_what_is_no_set_of_workers_is_refused() -> None:
    worker = waljet.Worker("billing", Notes())
    for arguments in [], [[worker]], [worker, None]:
        with pytest.raises(TypeError, match=r"waljet\.run\(\*workers\)"):
            waljet.run(*arguments)
    with pytest.raises(ValueError, match="the same worker twice"):
        waljet.run(worker, worker)


def test_a_shared_adapter_stays_open_for_the_handlers_of_the_last_worker(nats_url: str) -> None:
    class Counting(Notes):
        closings = 0

        async def close(self) -> None:
            self.closings += 1

    database = Counting()

    async def play() -> None:
        async with dispatching(new_worker("billing", database, nats_url), nats_url):
            async with new_worker("tracking", database, nats_url).running():
                pass
            assert database.closings == 0

    asyncio.run(play())
    assert database.closings == 1


def test_a_pool_has_to_be_large_enough_for_all_workers_that_use_it(
    nats_url: str, url: str, caplog: pytest.LogCaptureFixture
) -> None:
    shared, own = (sa.create_engine(url.replace("://", "+psycopg://"), pool_size=3, max_overflow=0) for _ in range(2))

    def running(name: str, engine: sa.Engine):
        return new_worker(name, waljet.sqlalchemy.Database(engine), nats_url, concurrency=2).running()

    async def play() -> None:
        async with running("stopped", shared):
            pass
        async with running("billing", shared), running("mail", own):
            assert "the pool has" not in caplog.text
            async with running("tracking", shared):
                assert "the pool has 3 connections, but concurrency is 4 for billing, tracking together" in caplog.text

    asyncio.run(play())
    shared.dispose()
    own.dispose()
