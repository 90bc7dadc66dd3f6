"""Wrong on purpose: never acknowledges and stores no position, so it begins with the first event after each start."""

import asyncio
import os

import nats
import psycopg


async def main() -> None:
    connection = await nats.connect(os.environ["NATS_URL"])
    events = await connection.jetstream().subscribe("outbox.>", stream=os.environ["NATS_STREAM"], ordered_consumer=True)
    db = await psycopg.AsyncConnection.connect(autocommit=True)
    async for message in events.messages:
        headers = message.headers or {}
        await db.execute("INSERT INTO invoice (event_id, order_id) VALUES (%s, %s)", [headers["Nats-Msg-Id"], headers["Aggregate-Id"]])


asyncio.run(main())
