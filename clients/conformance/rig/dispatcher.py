"""Lets a test of the Python library play the dispatcher, for a worker in its own process."""

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any

import nats
from nats.aio.client import Client
from nats.aio.msg import Msg

import waljet

from .process import PATIENCE


class Notes(waljet.Adapter):
    """A database that only notes which tickets were committed."""

    def __init__(self) -> None:
        self.committed: list[str] = []
        self.subject = "work.first"
        self.before_claim: Callable[[], object] = lambda: None

    @contextmanager
    def transaction(self) -> Iterator[list[str]]:
        tx: list[str] = []
        yield tx
        self.committed += tx

    def execute(self, tx: list[str], sql: str) -> str:
        if "waljet.claim" in sql:
            self.before_claim()
            tx.append(sql.split("'")[1])
        return self.subject


class AsyncNotes(Notes):
    @asynccontextmanager
    async def transaction_async(self) -> AsyncIterator[list[str]]:
        with self.transaction() as tx:
            yield tx

    async def execute_async(self, tx: list[str], sql: str) -> str:
        return self.execute(tx, sql)


class Dispatcher:
    run: Awaitable[None]
    """The run of the worker."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self.requests: list[dict[str, Any]] = []
        self.answers: dict[str, dict[str, Any]] = {}

    async def receive(self, message: Msg) -> None:
        self.inbox = message.reply
        self.requests.append(json.loads(message.data) | {"subject": message.subject})
        self.answers |= {answer["task"]: answer for answer in self.requests[-1]["answers"]}

    async def give(
        self, *ids: str, payload: bytes = b"{}", headers: dict[str, str] | None = None, handler: int = 0, **more: object
    ) -> None:
        """Each task's id is also its ticket, and the id of its event."""
        nulls: dict[str, object] = dict.fromkeys(
            ["aggregate_type", "aggregate_id", "tenant_id", "schema_version", "committed_at"]
        )
        event = nulls | {"type": "a.b", "attempt": 1, "headers": headers or {}, "size": len(payload)}
        tasks = [{"id": id, "ticket": id, "handler": handler, "events": [event | {"id": id}]} for id in ids]
        head = json.dumps({"revision": 6, "tasks": tasks} | more)
        await self.client.publish(self.inbox, head.encode() + b"\n" + payload * len(ids))

    async def outcome(self, id: str) -> str:
        await until(lambda: id in self.answers)
        return str(self.answers[id]["outcome"])


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(PATIENCE):
        while not condition():
            await asyncio.sleep(0.01)


@asynccontextmanager
async def dispatching(worker: waljet.Worker, url: str) -> AsyncIterator[Dispatcher]:
    async with await nats.connect(url) as client:
        dispatcher = Dispatcher(client)
        await client.subscribe("work.*", cb=dispatcher.receive)
        dispatcher.run = asyncio.create_task(worker.run_async())
        await until(lambda: dispatcher.requests)
        yield dispatcher
        worker.stop()
        await dispatcher.run
