"""Writes one invoice for each event, and those of one order in the order of its events.

`python billing.py` reads all events, one after the other. Where the subjects end in {partition:4},
`python billing.py 0 1 2 3` reads the partitions side by side. An error ends the program; when it is
started again, it gets the same event once more.
"""

import asyncio
import os
import sys

import nats
import psycopg
from nats.js import JetStreamContext
from nats.js.api import ConsumerConfig


async def bill(db: psycopg.AsyncConnection, event_id: str, order_id: str) -> None:
    """The effect. Use `db` for all that it writes."""
    await db.execute("INSERT INTO invoice (event_id, order_id) VALUES (%s, %s)", [event_id, order_id])


async def consume(js: JetStreamContext, durable: str, subject: str) -> None:
    # With several events under way, one that is delivered again would be overtaken by later ones.
    config = ConsumerConfig(max_ack_pending=1, ack_wait=5)
    events = await js.pull_subscribe(subject, durable, os.environ.get("NATS_STREAM", "OUTBOX"), config)
    async with await psycopg.AsyncConnection.connect(autocommit=True) as db:
        while True:
            try:
                [message] = await events.fetch(1, timeout=60)
            except nats.errors.TimeoutError:
                continue
            headers = message.headers or {}
            event_id = headers.get("Waljet-Replay-Id") or headers["Nats-Msg-Id"]
            async with db.transaction():
                cursor = await db.execute("SELECT waljet.first_time_exact('billing', %s)", [event_id])
                if (await cursor.fetchall())[0][0]:
                    # Let errors leave this transaction. If the effect alone is rolled back, as by a
                    # savepoint (a second db.transaction() in here), the event counts as processed and is lost.
                    await bill(db, event_id, headers["Aggregate-Id"])
            await message.ack()  # only after the commit


async def main() -> None:
    async with await nats.connect(os.environ.get("NATS_URL", "nats://localhost")) as connection:
        js = connection.jetstream()
        if partitions := sys.argv[1:]:
            await asyncio.gather(*(consume(js, f"billing-{n}", f"outbox.*.*.{n}") for n in partitions))
        else:
            await consume(js, "billing", "outbox.>")


asyncio.run(main())
