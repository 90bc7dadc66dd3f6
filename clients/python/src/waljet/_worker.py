"""The worker as its users see it."""

import asyncio
import inspect
import os
import signal
import threading
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, TypeVar

from ._adapter import Adapter
from ._errors import WorkerError
from ._handler import Handler, is_asynchronous
from ._session import Session, Settings
from ._task import Consumer

Function = TypeVar("Function", bound=Callable[..., Any])

DAY = 24 * 60 * 60


class Worker:
    """Runs the handlers of one consumer. Start as many processes with the same `name` as you like.

    Args:
        name: The consumer. Each name gets every event of its types once.
        database: `Database` of `waljet.psycopg`, `waljet.sqlalchemy` or `waljet.django`.
        concurrency: How many handlers run at once. Each needs a connection.
        nats: URLs with commas between them, or keyword arguments for `nats.connect`. The default is `NATS_URL`.
        attempts: After so many failures an event is a dead letter.
        timeout: Seconds after which a handler has failed.
        start: Whether a consumer that does not exist yet begins with the stream's first event, or with new ones.
        inbox: Also remembers each event's id, so that an event which the stream gets again has no second effect.
        alive_file: A file that is touched several times a second while `alive()` is true, for a liveness probe.
    """

    def __init__(
        self,
        name: str,
        database: Adapter,
        *,
        concurrency: int = 8,
        nats: str | Mapping[str, Any] | None = None,
        attempts: int = 15,
        timeout: float = 30,
        start: Literal["first", "new"] = "first",
        inbox: bool = False,
        alive_file: str | os.PathLike[str] | None = None,
    ) -> None:
        _check_text("the name of the consumer", name, 200)
        _check_count("concurrency", concurrency, 1000)
        _check_count("attempts", attempts, 2**31 - 1)
        _check_timeout(timeout)
        if start not in ("first", "new"):
            raise ValueError(f"start is {start!r}; expected 'first' or 'new'")
        if not isinstance(database, Adapter):
            raise TypeError(f"database is a {type(database).__name__}; expected one like waljet.psycopg.Database(url)")
        self.name = name
        file = Path(alive_file) if alive_file else None
        self._settings = Settings(Consumer(name, database, inbox), concurrency, attempts, start, nats, file)
        self._timeout = timeout
        self._handlers: list[Handler] = []
        self._session: Session | None = None
        self._stop_requested = False

    def on(
        self, *types: str, transaction: bool = True, batch: int | None = None, timeout: float | None = None
    ) -> Callable[[Function], Function]:
        """Makes the decorated function the handler of these types. A `*` in a type stands for any characters.

        An event goes to one handler: that for its exact type, or else the first whose pattern matches. A `def` runs
        in a thread, an `async def` in the event loop. It gets `(event, tx)`, and the worker commits when it returns.

        Args:
            transaction: With False, no transaction is open and the handler gets only the event. It then runs at least
                once; `event.transaction()` stores an answer once.
            batch: The handler gets a list of up to so many events that are ready, for one transaction.
            timeout: Seconds, in place of the worker's limit.
        """
        if not types or callable(types[0]):
            raise TypeError('on() needs a type, as in @worker.on("order.created")')
        for pattern in types:
            _check_text("the type", pattern, 255)
        if batch is not None:
            _check_count("batch", batch, 1000)
        limit = self._timeout if timeout is None else timeout
        _check_timeout(limit)

        def register(function: Function) -> Function:
            if self._session:
                raise RuntimeError(f"worker {self.name} runs already; add all handlers before that")
            _check_parameters(function, ("event", "tx") if transaction else ("event",))
            adapted = self._settings.consumer.database.adapt(function)
            for pattern in types:
                if any(handler.pattern == pattern for handler in self._handlers):
                    raise ValueError(f"worker {self.name} has a handler for {pattern}; a second needs its own Worker")
                self._handlers.append(Handler(pattern, adapted, is_asynchronous(adapted), transaction, batch, limit))
            self._handlers.sort(key=lambda handler: "*" in handler.pattern)
            return function

        return register

    def run(self) -> None:
        """Works until SIGTERM, SIGINT or `stop()`. Running handlers may finish; a second signal ends the process.

        Raises:
            WorkerError: The database lacks waljet's functions, or the options cannot work. Outages raise nothing.
        """
        asyncio.run(run_all([self]))

    async def run_async(self) -> None:
        """Like `run`, in your event loop and without handlers for signals. Call `stop()`, or cancel it."""
        if not self._handlers:
            raise WorkerError(f'worker {self.name} has no handler; add one with @worker.on("order.created")')
        if self._session:
            raise WorkerError(f"worker {self.name} runs already")
        self._session = Session(self._settings, self._handlers)
        if self._stop_requested:
            self._session.stop()
        try:
            await self._session.run()
        finally:
            self._session, self._stop_requested = None, False

    def stop(self) -> None:
        """Lets `run` return when the running handlers have finished. Any thread may call it."""
        self._stop_requested = True
        if session := self._session:
            session.stop()

    def alive(self) -> bool:
        """False if the worker does not run, its event loop is blocked, or hanging handlers have all its threads.

        It stays true while PostgreSQL, NATS or the dispatcher is away, since a restart would not help.
        """
        session = self._session
        return session is not None and session.alive()


async def run_all(workers: Sequence[Worker]) -> None:
    """Runs the workers until a signal comes, or one of them ends."""
    signals = (signal.SIGTERM, signal.SIGINT) if threading.current_thread() is threading.main_thread() else ()

    def stop(*_: object) -> None:
        for number in signals:
            signal.signal(number, signal.SIG_DFL)
        for worker in workers:
            worker.stop()

    previous = [signal.signal(number, stop) for number in signals]
    runs = [asyncio.create_task(worker.run_async()) for worker in workers]
    try:
        await asyncio.wait(runs, return_when=asyncio.FIRST_COMPLETED)
        for worker, run in zip(workers, runs, strict=True):
            if not run.done():
                worker.stop()
        await asyncio.wait(runs)
        for run in runs:
            run.result()
    finally:
        for number, handler in zip(signals, previous, strict=True):
            signal.signal(number, handler)


def _check_text(what: str, value: object, most: int) -> None:
    if not isinstance(value, str) or not 1 <= len(value.encode()) <= most or "\0" in value:
        raise ValueError(f"{what} is {value!r:.80}; expected a string of 1 to {most} bytes")


def _check_count(what: str, value: object, most: int) -> None:
    if type(value) is not int or not 1 <= value <= most:
        raise ValueError(f"{what} is {value!r}; expected a whole number from 1 to {most}")


def _check_timeout(value: object) -> None:
    if not isinstance(value, int | float) or not 0.001 <= value <= DAY:
        raise ValueError(f"timeout is {value!r}; expected seconds, from 0.001 to {DAY}")


def _check_parameters(function: Callable[..., Any], parameters: tuple[str, ...]) -> None:
    """Otherwise every event would use up its attempts."""
    try:
        inspect.signature(function, follow_wrapped=False).bind(*parameters)
    except TypeError:
        name = getattr(function, "__name__", repr(function))
        raise TypeError(f"the handler {name} must take ({', '.join(parameters)})") from None
