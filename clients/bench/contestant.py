"""The contestants in Python. Each works off the events of the table `outbox` until it is killed.

For the sustained rate, `ROLE` makes one process the producer of a queue, and another its worker.
"""

import asyncio
import inspect
import itertools
import json
import os
import sys
import threading
from collections.abc import Callable, Iterator
from typing import Any

import asyncpg
import psycopg
import uvloop

import waljet
from waljet.psycopg import Database

HANDLERS = 16
# It is prime, so the failures do not always meet the same aggregates.
FAILS_ONE_IN = 101
INSERT = "INSERT INTO effect (aggregate, number) VALUES (%s, %s)"
INSERT_MANY = "INSERT INTO effect (aggregate, number) SELECT * FROM unnest(%b::text[], %b::integer[])"

URL = os.environ["DATABASE_URL"]
ROLE = os.environ.get("ROLE")


def orders_to_commit() -> Iterator[list[dict[str, Any]]]:
    print("ready", flush=True)
    return map(json.loads, sys.stdin)


async def publish() -> None:
    connection = await asyncpg.connect(URL)
    for orders in orders_to_commit():
        events = [waljet.NewEvent(type="order.created", aggregate_id=data["aggregate"], data=data) for data in orders]
        await waljet.publish_many(connection, events, alone=True)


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
    if inspect.iscoroutinefunction(handler):
        # PgQueuer has the same event loop.
        uvloop.run(worker.run_async())
    else:
        worker.run()


async def keep_session(connection: asyncpg.Connection) -> None:
    pass


def pgqueuer() -> None:
    """With asyncpg and uvloop, as in its own benchmark, and the settings of its guide to tuning."""
    # Only its log and its statistics are unlogged tables. The jobs survive a crash.
    os.environ["PGQUEUER_DURABILITY"] = "balanced"
    os.environ["PGQUEUER_SCHEMA"] = "pgqueuer"
    from pgqueuer import AsyncpgDriver, Job, Queries, QueueManager

    async def fill(connection: asyncpg.Connection, queries: Queries) -> None:
        async def enqueue(payloads: list[str]) -> None:
            await queries.enqueue(["bill"] * len(payloads), [text.encode() for text in payloads], [0] * len(payloads))

        await connection.execute("CREATE SCHEMA pgqueuer")
        await queries.install()
        await queries.optimize_autovacuum()
        if ROLE == "producer":
            for orders in orders_to_commit():
                await enqueue([json.dumps(order) for order in orders])
            sys.exit()
        rows = await connection.fetch("SELECT payload FROM outbox ORDER BY seq LIMIT $1", int(os.environ["JOBS"]))
        await enqueue([row[0] for row in rows])
        await connection.execute("ANALYZE")

    async def run() -> None:
        connection = await asyncpg.connect(URL)
        queries = Queries(AsyncpgDriver(connection))
        if ROLE != "worker":
            await fill(connection, queries)
        # By default, the pool would reset the session with a second round trip for each job.
        pool = await asyncpg.create_pool(URL, min_size=HANDLERS, max_size=HANDLERS, reset=keep_session)
        manager = QueueManager(queries)

        @manager.entrypoint("bill")
        async def bill(job: Job) -> None:
            order = json.loads(job.payload or b"")
            await pool.execute(INSERT % ("$1", "$2"), order["aggregate"], order["number"])

        # It is faster with a limit than without one, and 1,000 gives the same rate.
        await manager.run(batch_size=100, max_concurrent_tasks=300)

    uvloop.run(run())


CONTESTANTS: dict[str, Callable[[], None]] = {
    "alone": alone,
    "alone-async": lambda: uvloop.run(alone_async()),
    "publish": lambda: uvloop.run(publish()),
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
