"""Has a payment provider charge each new order once.

An error ends the program; when it is started again, it gets the same event once more.
"""

import asyncio
import contextlib
import os
import quopri
import re
import sys
from datetime import datetime, timedelta
from urllib.error import HTTPError
from urllib.parse import quote
from urllib.request import Request, urlopen

import nats
import psycopg
from nats.aio.msg import Msg
from nats.js import JetStreamContext
from nats.js.api import ConsumerConfig
from nats.js.errors import NotFoundError

STREAM = os.environ.get("NATS_STREAM", "OUTBOX")
CHARGED = {"order.created", "order.placed"}
PAYMENTS = os.environ["PROVIDER_URL"] + "/payments"
KEY_LIFETIME = timedelta(hours=24)  # how long the provider remembers an idempotency key


def charge(event_id: str, order_id: str, age: timedelta) -> str:
    """The effect. The provider answers a repeated key as it did the first time, and charges nothing again."""
    if age > KEY_LIFETIME:  # It has forgotten the key, so look for the payment first.
        try:
            return str(urlopen(f"{PAYMENTS}/{quote(event_id, safe='')}", timeout=5).read(), "utf-8")
        except HTTPError as error:
            if error.code != 404:
                raise
    request = Request(PAYMENTS, order_id.encode(), {"Idempotency-Key": event_id})
    return str(urlopen(request, timeout=5).read(), "utf-8")


def decoded(header: str) -> str:
    """A header that is not plain ASCII arrives as an encoded word of RFC 2047."""
    word = re.fullmatch(r"=\?UTF-8\?Q\?([^?]*)\?=", header)
    return quopri.decodestring(word[1].encode(), header=True).decode() if word else header


async def process(db: psycopg.AsyncConnection, message: Msg) -> None:
    if ".".join(message.subject.split(".")[1:3]) not in CHARGED:
        return
    headers = message.headers or {}
    event_id = headers.get("Waljet-Replay-Id") or headers.get("Nats-Msg-Id")
    if not event_id or "Aggregate-Id" not in headers:
        print(f"skipped message {message.metadata.sequence.stream}: it is not an event", file=sys.stderr)
    elif (await db.execute("SELECT FROM payment WHERE event_id = %s", [event_id])).rowcount == 0:
        age = datetime.now(message.metadata.timestamp.tzinfo) - message.metadata.timestamp
        # While no transaction is open: the provider may take long.
        answer = await asyncio.to_thread(charge, event_id, decoded(headers["Aggregate-Id"]), age)
        store = "INSERT INTO payment (event_id, answer) SELECT %s, %s WHERE waljet.first_time_exact('payment', %s)"
        await db.execute(store, [event_id, answer, event_id])


async def prepare(js: JetStreamContext) -> None:
    """Creates the durable consumer, or checks it. One that `waljet seek` has moved stays where it is."""
    info = None
    with contextlib.suppress(NotFoundError):
        info = await js.consumer_info(STREAM, "payment")
    if info and info.delivered and info.delivered.stream_seq > (await js.stream_info(STREAM)).state.last_seq:
        await js.delete_consumer(STREAM, "payment")  # The stream has lost its end, so this one would skip new events.
        info = None
    config = ConsumerConfig(durable_name="payment", filter_subject="outbox.order.>", max_ack_pending=1, ack_wait=12)
    info = info or await js.add_consumer(STREAM, config)
    if (info.config.max_ack_pending, info.config.max_deliver) != (1, -1):
        raise RuntimeError("durable consumer payment needs max_ack_pending 1 and max_deliver -1")


async def main() -> None:
    js = (await nats.connect(os.environ.get("NATS_URL", "nats://localhost"))).jetstream()
    # Without prepared statements, it works behind every pooler.
    async with await psycopg.AsyncConnection.connect(autocommit=True, prepare_threshold=None) as db:
        await prepare(js)
        events = await js.pull_subscribe_bind("payment", STREAM)
        while True:
            try:
                [message] = await events.fetch(1, timeout=5)
            except nats.errors.TimeoutError:
                await prepare(js)  # The stream may have been replaced.
                continue
            await process(db, message)
            await message.ack()  # only after the commit


asyncio.run(main())
