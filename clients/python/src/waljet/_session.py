"""One run of a worker: declares the consumer, sends requests, and passes the tasks of replies to the runner."""

import asyncio
import logging
import os
import socket
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from nats.aio.msg import Msg

from . import _protocol
from ._broker import Broker
from ._errors import WorkerError, describe, sqlstate
from ._handler import Handler
from ._runner import Runner
from ._task import Consumer
from ._threads import Threads

log = logging.getLogger("waljet")

# All in seconds. The dispatcher gives a worker up after six without a request.
TICK = 0.2
EARLY_TIMER = 0.02
REQUEST_EVERY = 1.0
DECLARE_EVERY = 2.0
SILENCE = 5.0
DEAD_AFTER = 30.0

# With the longest reasons, so many still fit the default max_payload of NATS.
ANSWERS_IN_A_REQUEST = 80

INSTALL = "run the service's migrations, or: waljet init --consumer"
HINTS = {
    "3F000": INSTALL,
    "42883": INSTALL,
    "42501": "let the role of the worker call it: waljet init --consumer --grant-to ROLE",
    "22023": "correct the worker's options",
}


@dataclass(frozen=True, slots=True)
class Settings:
    consumer: Consumer
    concurrency: int
    attempts: int
    start: str
    nats: str | Mapping[str, Any] | None
    alive_file: Path | None


class Session:
    def __init__(self, settings: Settings, handlers: Sequence[Handler]) -> None:
        self._settings, self._handlers = settings, handlers
        self._name = settings.consumer.name
        self._due = asyncio.Event()
        # One more thread than places, for the declaration.
        self._threads = Threads(f"waljet-{self._name}", settings.concurrency + 1)
        self._runner = Runner(settings.concurrency, self._threads, self._due.set)
        self._broker = Broker(self._name, settings.nats, self._receive)
        self._requests = _protocol.Requests(f"{socket.gethostname()}:{os.getpid()}", handlers)
        self._subject = ""
        self._must_declare = True
        self._stopping = False
        self._ticked_at = self._sent_at = self._heard_at = time.monotonic()
        self._state = ""

    def alive(self) -> bool:
        return time.monotonic() - self._ticked_at < DEAD_AFTER and (self._stopping or self._runner.concurrency > 0)

    def stop(self) -> None:
        """May be called from any thread."""
        self._stopping = True

    async def run(self) -> None:
        loops = (self._tick_until_stopped, self._stay_declared, self._broker.stay_connected, self._send_when_due)
        tasks = [asyncio.create_task(loop()) for loop in loops]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError:
            # An application that ends cancels its tasks. That is a request to stop, like SIGTERM.
            self.stop()
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            raise
        finally:
            ended = [task for task in tasks if task.done()]
            for task in tasks:
                task.cancel()
            self._threads.close()
            await self._broker.close()
            await self._settings.consumer.database.close()
        for task in ended:
            task.result()

    async def _tick_until_stopped(self) -> None:
        while not self._stopping:
            await self._tick()
        log.info("%s: stopping when the running handlers have finished", self._name)
        self._runner.stop()
        self._due.set()
        while not self._runner.is_idle:
            await self._tick()
        # Twice, since tasks may be on their way while the dispatcher learns that this worker stops.
        for _ in range(2):
            await self._send()
            await self._broker.flush()

    async def _tick(self) -> None:
        self._ticked_at = time.monotonic()
        self._runner.check_deadlines()
        # More often until a dispatcher answers, so that work begins soon after it has found the consumer.
        if self._ticked_at - self._sent_at >= REQUEST_EVERY or self._state != "working":
            self._due.set()
        if self._settings.alive_file and self.alive():
            self._settings.alive_file.touch()
        # By the clock, so that the dispatcher wakes up once for many idle workers.
        await asyncio.sleep(TICK + EARLY_TIMER - (time.time() + EARLY_TIMER) % TICK)

    async def _send_when_due(self) -> None:
        while True:
            await self._due.wait()
            self._due.clear()
            await self._send()

    async def _send(self) -> None:
        """Sends nothing while NATS is away: the client would keep the requests, and send them when they are wrong."""
        runner = self._runner
        while self._subject and self._broker.connected:
            answers, working = runner.take_answers(ANSWERS_IN_A_REQUEST)
            self._sent_at = time.monotonic()
            await self._broker.send(self._subject, self._requests.write(runner.concurrency, working, answers))
            if len(answers) < ANSWERS_IN_A_REQUEST:
                break

    async def _receive(self, message: Msg) -> None:
        # Without a body, it is the server's "no responders".
        if not message.data:
            return
        reply = _protocol.read_reply(message.data, self._settings.consumer, self._handlers)
        self._heard_at = time.monotonic()
        self._must_declare |= reply.declare
        if reply.error:
            self._change(reply.error, logging.ERROR, f"the dispatcher refuses this worker: {reply.error}")
        else:
            self._change("working", logging.INFO, "the dispatcher answers")
        self._runner.add(reply.tasks)

    async def _stay_declared(self) -> None:
        """The database may be dropped or restored while the worker runs, and then the subject changes."""
        while True:
            silent = self._runner.has_room and time.monotonic() - self._heard_at > SILENCE
            if self._must_declare or silent:
                try:
                    self._subject = await self._declare()
                except Exception as error:
                    self._report_declaration(error)
                else:
                    self._must_declare = False
                    self._due.set()
                    if silent and self._broker.connected:
                        self._change("alone", logging.WARNING, "no dispatcher answers; is `waljet dispatch` running?")
            await asyncio.sleep(DECLARE_EVERY)

    async def _declare(self) -> str:
        settings, database = self._settings, self._settings.consumer.database
        sql = _protocol.declaration(self._name, self._handlers, settings.start, settings.attempts)
        if self._handlers[0].asynchronous:
            async with database.transaction_async() as tx:
                return str(await database.execute_async(tx, sql))

        def declare() -> str | Exception:
            try:
                with database.transaction() as tx:
                    return str(database.execute(tx, sql))
            except Exception as error:
                return error

        results: asyncio.Queue[str | Exception] = asyncio.Queue()
        self._threads.start(declare, results.put_nowait)
        if isinstance(result := await results.get(), Exception):
            raise result
        return result

    def _report_declaration(self, error: Exception) -> None:
        text = f"could not call waljet.add_consumer: {describe(error)}"
        hint = HINTS.get(sqlstate(error) or "")
        if hint and not self._subject:
            raise WorkerError(f"{self._name}: {text}\nhint: {hint}") from error
        self._change(text, logging.WARNING, f"{text}; {hint or 'trying again'}")

    def _change(self, state: str, level: int, message: str) -> None:
        """Logs a state once, however long it lasts."""
        if state != self._state:
            self._state = state
            log.log(level, "%s: %s", self._name, message)
