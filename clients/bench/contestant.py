"""The contestants in Python. Each works off the events of the table `outbox` until it is killed."""

import asyncio
import itertools
import json
import os
import sys
import threading
from collections.abc import Callable
from typing import Any

import psycopg

import waljet
from waljet.psycopg import Database

HANDLERS = 16
# It is prime, so the failures do not always meet the same aggregates.
FAILS_ONE_IN = 101
INSERT = "INSERT INTO effect (aggregate, number) VALUES (%s, %s)"
INSERT_MANY = "INSERT INTO effect (aggregate, number) SELECT * FROM unnest(%b::text[], %b::integer[])"

URL = os.environ["DATABASE_URL"]


def alone() -> None:
    numbers = itertools.count()

    def repeat() -> None:
        with psycopg.connect(URL) as tx:
            for number in numbers:
                tx.execute(INSERT, ["none", number])
                tx.commit()

    for _ in range(HANDLERS):
        threading.Thread(target=repeat).start()


async def alone_async() -> None:
    numbers = itertools.count()

    async def repeat() -> None:
        async with await psycopg.AsyncConnection.connect(URL) as tx:
            for number in numbers:
                await tx.execute(INSERT, ["none", number])
                await tx.commit()

    await asyncio.gather(*(repeat() for _ in range(HANDLERS)))


def bill(event: waljet.Event, tx: psycopg.Connection[Any]) -> None:
    tx.execute(INSERT, [event.data["aggregate"], event.data["number"]])


async def bill_async(event: waljet.Event, tx: psycopg.AsyncConnection[Any]) -> None:
    await tx.execute(INSERT, [event.data["aggregate"], event.data["number"]])


def bill_or_fail(event: waljet.Event, tx: psycopg.Connection[Any]) -> None:
    bill(event, tx)
    if event.attempt == 1 and event.data["number"] % FAILS_ONE_IN == 0:
        raise RuntimeError("the first attempt fails")


def bill_many(events: list[waljet.Event], tx: psycopg.Connection[Any]) -> None:
    tx.execute(INSERT_MANY, [[event.data[column] for event in events] for column in ("aggregate", "number")])


def work(handler: Callable[..., Any], **options: Any) -> None:
    worker = waljet.Worker(sys.argv[2], Database(URL), concurrency=HANDLERS)
    worker.on("order.created", **options)(handler)
    worker.run()


def pgqueuer() -> None:
    """With asyncpg and uvloop, as in its own benchmark."""
    os.environ["PGQUEUER_SCHEMA"] = "pgqueuer"
    import asyncpg
    import uvloop
    from pgqueuer import AsyncpgDriver, Job, Queries, QueueManager

    async def run() -> None:
        pool = await asyncpg.create_pool(URL, min_size=HANDLERS, max_size=HANDLERS)
        await pool.execute("CREATE SCHEMA pgqueuer")
        queries = Queries(AsyncpgDriver(await asyncpg.connect(URL)))
        await queries.install()
        rows = await pool.fetch("SELECT payload::text FROM outbox ORDER BY seq LIMIT $1", int(os.environ["JOBS"]))
        await queries.enqueue(["bill"] * len(rows), [row[0].encode() for row in rows], [0] * len(rows))
        await pool.execute("ANALYZE")
        manager = QueueManager(queries)

        @manager.entrypoint("bill")
        async def bill(job: Job) -> None:
            order = json.loads(job.payload or b"")
            await pool.execute(INSERT % ("$1", "$2"), order["aggregate"], order["number"])

        await manager.run(batch_size=100, max_concurrent_tasks=1000)

    uvloop.run(run())


CONTESTANTS: dict[str, Callable[[], None]] = {
    "alone": alone,
    "alone-async": lambda: asyncio.run(alone_async()),
    "single": lambda: work(bill),
    "single-async": lambda: work(bill_async),
    "batch": lambda: work(bill_many, batch=100),
    "group": lambda: work(bill, group=20),
    "group-async": lambda: work(bill_async, group=20),
    "group-failing": lambda: work(bill_or_fail, group=20),
    "pgqueuer": pgqueuer,
}

if __name__ == "__main__":
    CONTESTANTS[sys.argv[1]]()
