"""Wrong on purpose: logs each error and acknowledges the message. A failure of the database loses the event."""

import asyncio
import os

import nats
import psycopg
from nats.js.api import ConsumerConfig


async def main() -> None:
    js = (await nats.connect(os.environ["NATS_URL"])).jetstream()
    config = ConsumerConfig(max_ack_pending=1, ack_wait=2)
    events = await js.pull_subscribe("outbox.>", "billing", os.environ["NATS_STREAM"], config)
    insert = "INSERT INTO invoice (event_id, order_id) SELECT %(id)s, '' WHERE waljet.first_time('billing', %(id)s)"
    db = None
    while True:
        try:
            [message] = await events.fetch(1, timeout=60)
        except nats.errors.TimeoutError:
            continue
        try:
            db = db or await psycopg.AsyncConnection.connect()
            await db.execute(insert, {"id": (message.headers or {})["Nats-Msg-Id"]})
            await db.commit()
        except psycopg.Error as error:
            print("could not bill:", error)
            db = None
        await message.ack()


asyncio.run(main())
