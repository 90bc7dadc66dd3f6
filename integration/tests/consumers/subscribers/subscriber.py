"""A service with a pull and a push consumer. The optional arguments are their start sequences."""

import asyncio
import os
import sys

import nats
from nats.aio.msg import Msg
from nats.js.api import ConsumerConfig, DeliverPolicy

ORDERS = "outbox.order.>"


def config(argument: int) -> ConsumerConfig:
    if len(sys.argv) <= argument:
        return ConsumerConfig()
    return ConsumerConfig(deliver_policy=DeliverPolicy.BY_START_SEQUENCE, opt_start_seq=int(sys.argv[argument]))


async def handle(kind: str, message: Msg) -> None:
    print(kind, message.metadata.sequence.stream, (message.headers or {})["Nats-Msg-Id"], flush=True)
    await message.ack()


async def main() -> None:
    async def pushed(message: Msg) -> None:
        await handle("push", message)

    js = (await nats.connect(os.environ["NATS_URL"])).jetstream()
    pull = await js.pull_subscribe(ORDERS, durable="python-pull", config=config(1))
    await js.subscribe(ORDERS, durable="python-push", config=config(2), cb=pushed, manual_ack=True)
    while True:
        try:
            messages = await pull.fetch(10)
        except TimeoutError:
            continue
        for message in messages:
            await handle("pull", message)


asyncio.run(main())
