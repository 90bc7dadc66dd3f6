"""One run of a worker: declares the consumer, sends requests, and passes the tasks of replies to the runner."""

import asyncio
import logging
import os
import socket
import time
from collections.abc import Sequence

from nats.aio.msg import Msg

from . import _protocol, _sharing
from ._access import Access
from ._broker import Broker
from ._claims import ClaimHealth
from ._declaration import DECLARE_EVERY, Declaration
from ._errors import WorkerError
from ._handler import Handler
from ._log import log
from ._runner import Runner
from ._settings import Settings
from ._task import DATABASE_PATIENCE, Consumer
from ._threads import Threads

# All in seconds.
TICK = 0.2
EARLY_TIMER = 0.02
REQUEST_EVERY = 1.0
SILENCE = 5.0
DEAD_AFTER = 30.0
# The dispatcher asks for a declaration after a failover, when an idle connection is probably dead.
# So the first try has only this time.
FIRST_PATIENCE = 3.0

# With the longest reasons, so many still fit the default max_payload of NATS.
ANSWERS_IN_A_REQUEST = 80


class Session:
    def __init__(self, settings: Settings, handlers: Sequence[Handler]) -> None:
        self.pid = os.getpid()
        self.is_declared = asyncio.Event()
        self._settings, self._handlers, self._name = settings, handlers, settings.name
        claims, loop = ClaimHealth(self._name), asyncio.get_running_loop()
        self._consumer = Consumer(
            self._name, settings.database, settings.inbox, claims, loop, settings.retries.attempts
        )
        access = Access(settings.database, handlers[0].asynchronous)
        self._declaration = Declaration(access, settings, handlers)
        self._due = asyncio.Event()
        # One more thread than places, for the declaration.
        self._threads = Threads(f"waljet-{self._name}", settings.concurrency + 1)
        self._runner = Runner(settings.concurrency, self._threads, self._due.set)
        self._broker = Broker(self._name, settings.nats, self._receive)
        self._requests = _protocol.Requests(f"{socket.gethostname()}:{self.pid}", handlers, settings)
        self._subject = ""
        self._must_declare = True
        self._is_asked_to_declare = False
        self._stopping = False
        self._refusal: WorkerError | None = None
        self._ticked_at = self._sent_at = self._heard_at = time.monotonic()
        self._state = ""

    def alive(self) -> bool:
        if time.monotonic() - self._ticked_at > max(DEAD_AFTER, self._settings.max_silence):
            return False
        # Handlers that hang can take all places, or connections of the user's pool that the adapter does not know.
        can_work = self._runner.concurrency > 0 and self._consumer.claims.seconds_failing <= DEAD_AFTER
        return self._stopping or can_work or not self._runner.has_hanging_handlers

    def stop(self) -> None:
        """May be called from any thread."""
        self._stopping = True

    async def run(self) -> None:
        _sharing.add(self._settings)
        if warning := _sharing.warning_about_pool(self._settings.database):
            log(logging.WARNING, self._name, warning)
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
            _sharing.remove(self._settings)
            await self._broker.close()
            if not _sharing.is_in_use(self._settings.database):
                await self._settings.database.close()
        for task in ended:
            task.result()
        if self._refusal:
            raise self._refusal

    async def _tick_until_stopped(self) -> None:
        while not self._stopping:
            await self._tick()
        log(logging.INFO, self._name, "stopping when the running handlers have finished")
        self._runner.stop()
        self._due.set()
        while not self._runner.is_idle:
            await self._tick()
        # Twice, since tasks may be on their way while the dispatcher learns that this worker stops.
        for _ in range(2):
            await self._send()
            await self._broker.flush()

    async def _tick(self) -> None:
        now = time.monotonic()
        gap, self._ticked_at = now - self._ticked_at, now
        if gap > self._settings.max_silence:
            self._warn_about_silence(gap)
        self._runner.check_deadlines(was_blocked=gap > REQUEST_EVERY)
        # More often until a dispatcher answers, so that work begins soon after it has found the consumer.
        if now - self._sent_at >= REQUEST_EVERY or self._state != "working":
            self._due.set()
        if self._settings.alive_file and self.alive():
            self._settings.alive_file.touch()
        # By the clock, so that the dispatcher wakes up once for many idle workers.
        await asyncio.sleep(TICK + EARLY_TIMER - (time.time() + EARLY_TIMER) % TICK)

    def _warn_about_silence(self, seconds: float) -> None:
        message = (
            f"this worker was silent for {seconds:.0f} s, so the dispatcher has ended its transactions after "
            f"{self._settings.max_silence:g} s. A handler has kept the GIL or blocked the event loop, or the process "
            f"was frozen. If a handler needs that long, set Worker(…, max_silence={2 * seconds:.0f})"
        )
        log(logging.WARNING, self._name, message)

    async def _send_when_due(self) -> None:
        while True:
            await self._due.wait()
            self._due.clear()
            await self._send()

    async def _send(self) -> None:
        """Sends nothing while NATS is away: the client would keep the requests, and send them when they are wrong."""
        runner = self._runner
        while self._subject and self._broker.connected:
            answers, working, has_more = runner.take_answers(ANSWERS_IN_A_REQUEST)
            self._sent_at = time.monotonic()
            await self._broker.send(self._subject, self._requests.write(runner.concurrency, working, answers))
            if not has_more:
                break

    async def _receive(self, message: Msg) -> None:
        # Without a body, it is the server's "no responders".
        if not message.data:
            return
        reply = _protocol.read_reply(message.data, self._consumer, self._handlers)
        self._heard_at = time.monotonic()
        self._must_declare |= reply.declare
        self._is_asked_to_declare = reply.declare
        if reply.revision < _protocol.REVISION:
            self._refusal = WorkerError(
                f"{self._name}: the dispatcher has revision {reply.revision} of the worker protocol, but this library "
                f"needs at least {_protocol.REVISION}\nhint: run `waljet init` of this library's release for this "
                "database, and upgrade all dispatchers to that release"
            )
            self._runner.stop()
            self.stop()
        elif reply.error:
            self._change(reply.error, logging.ERROR, f"the dispatcher refuses this worker: {reply.error}")
        else:
            self._change("working", logging.INFO, "the dispatcher answers")
        if reply.recall:
            self._runner.return_waiting_tasks()
        if reply.revoked:
            self._runner.revoke(reply.revoked)
        self._runner.add(reply.tasks)

    async def _stay_declared(self) -> None:
        """The database may be dropped or restored while the worker runs, and then the subject changes."""
        has_failed = False
        while True:
            silent = time.monotonic() - self._heard_at > SILENCE
            if self._must_declare or silent:
                patience = FIRST_PATIENCE if self._is_asked_to_declare and not has_failed else DATABASE_PATIENCE
                try:
                    self._subject = await self._declaration.send(self._threads, patience)
                except WorkerError:
                    raise
                except Exception as error:
                    line = self._declaration.explain(error, is_first=not self._subject)
                    self._change(line, logging.WARNING, line)
                    self._free_full_pool()
                    has_failed = True
                else:
                    self._must_declare = self._is_asked_to_declare = has_failed = False
                    self.is_declared.set()
                    self._due.set()
                    if silent and self._broker.connected and time.monotonic() - self._heard_at > SILENCE:
                        self._change("alone", logging.WARNING, _nobody_answers(self._settings.stream))
            await asyncio.sleep(DECLARE_EVERY)

    def _free_full_pool(self) -> None:
        """Tasks that wait for a vanished server are revoked only after the declaration, which needs a connection."""
        pool = self._is_asked_to_declare and self._settings.database.pool_usage()
        if pool and pool.in_use >= pool.size:
            self._runner.revoke()

    def _change(self, state: str, level: int, message: str) -> None:
        """Logs a state once, however long it lasts."""
        if state != self._state:
            self._state = state
            log(level, self._name, message)


def _nobody_answers(stream: str | None) -> str:
    if stream is None:
        return "no dispatcher answers; `waljet status` shows why, and what to start"
    return (
        f'no dispatcher answers for stream "{stream}"; the stream has to exist, and to be in nats.stream or '
        "dispatch.streams of a running dispatcher; see `waljet status`"
    )
