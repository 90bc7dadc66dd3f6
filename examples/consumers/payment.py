"""Has a payment provider charge each paid order once. An error ends the program; start it again, and it tries the same event once more."""

import asyncio
import os
from datetime import datetime, timedelta
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import nats
import psycopg
from nats.aio.client import Client
from nats.js.api import ConsumerConfig

PAYMENTS = os.environ["PROVIDER_URL"] + "/payments"
KEY_LIFETIME = timedelta(hours=24)  # how long the provider remembers an idempotency key


def charge(event_id: str, order_id: str, age: timedelta) -> str:
    """The effect. The provider answers a repeated key as it did the first time, and charges nothing again."""
    # When it has forgotten the key, it would. So look for the payment first; where that is not possible, let a person decide.
    if age > KEY_LIFETIME:
        try:
            return str(urlopen(f"{PAYMENTS}/{event_id}", timeout=5).read(), "utf-8")
        except HTTPError as error:
            if error.code != 404:
                raise
    request = Request(PAYMENTS, order_id.encode(), {"Idempotency-Key": event_id})
    return str(urlopen(request, timeout=5).read(), "utf-8")


async def consume(connection: Client, db: psycopg.AsyncConnection) -> None:
    config = ConsumerConfig(max_ack_pending=1, ack_wait=12)
    stream = os.environ.get("NATS_STREAM", "OUTBOX")
    events = await connection.jetstream().pull_subscribe("outbox.order.>", "payment", stream, config)
    while True:
        try:
            [message] = await events.fetch(1, timeout=60)
        except nats.errors.TimeoutError:
            continue
        headers = message.headers or {}
        # A copy that waljet replay made is the same payment.
        event_id = headers.get("Waljet-Replay-Id") or headers["Nats-Msg-Id"]
        known = await db.execute("SELECT FROM payment WHERE event_id = %s", [event_id])
        if known.rowcount == 0:
            age = datetime.now(message.metadata.timestamp.tzinfo) - message.metadata.timestamp
            # While no transaction is open: the provider may take long.
            answer = await asyncio.to_thread(charge, event_id, headers["Aggregate-Id"], age)
            # One statement, so that no savepoint can undo the answer alone: the event would count as processed.
            store = "INSERT INTO payment (event_id, answer) SELECT %(id)s, %(answer)s WHERE waljet.first_time_exact('payment', %(id)s)"
            await db.execute(store, {"id": event_id, "answer": answer})
        await message.ack()  # only after the commit


async def main() -> None:
    async with await psycopg.AsyncConnection.connect(autocommit=True) as db:
        await consume(await nats.connect(os.environ.get("NATS_URL", "nats://localhost")), db)


asyncio.run(main())
