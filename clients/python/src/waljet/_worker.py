"""The worker as its users see it."""

import asyncio
import logging
import os
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any, Literal

from ._access import Access
from ._adapter import Adapter
from ._checks import DAY, HOUR, check_count, check_flag, check_seconds, check_stream, check_switch
from ._declaration import Declaration
from ._errors import WorkerError, describe
from ._handler import DEFAULT_TIMEOUT, DEFAULT_TIMEOUT_WITHOUT_TRANSACTION, Handler, is_asynchronous, takes
from ._limits import AfterFailure, Limits, Retries
from ._log import log, warn_once
from ._names import check_consumer, check_pattern
from ._payload import parser
from ._session import Session
from ._settings import DEFAULT_SILENCE, Settings
from ._signals import stopping_on_signals
from ._threads import run_in_own_loop
from ._wrapping import with_parser, with_wrapper


class Worker:
    """Runs the handlers of one consumer. Start as many processes with the same `name` as you like.

    Args:
        name: The consumer. Each name gets every event of its types once.
        database: `Database` of `waljet.psycopg`, `waljet.sqlalchemy` or `waljet.django`.
        stream: The stream whose events it gets, such as that of another service. The default is the dispatcher's
            `nats.stream`.
        concurrency: How many handlers run at once. Each needs a connection.
        nats: URLs with commas between them, or keyword arguments for `nats.connect`. The default is `NATS_URL`,
            or else the server of `waljet dev`.
        retry_for: For so many seconds a failing event is tried again, and then it is a dead letter. The default is
            3 days, unless `attempts` is set.
        attempts: After so many failures an event is a dead letter. With `retry_for`, the first that ends decides.
        backoff: Seconds before the first retry. The pauses double, up to the larger of this and an hour.
        on_dead: With "pass", a dead letter does not hold back the later events of its aggregate, or its schedule.
        fair: Tenants take turns, so that the backlog of one does not delay the events of another.
        timeout: Seconds after which a handler has failed. The default is 30, and 300 with `transaction=False`.
        start: Whether a consumer that does not exist yet begins with the stream's first event, or with new ones. The
            default is "first", but the dispatcher pauses a consumer that joins older ones and would run old events.
        inbox: Also remembers each event's id, so that an event which the stream gets again has no second effect.
        max_silence: Seconds after which the dispatcher takes a silent worker for dead, from 6 to 3,600. Raise it if a
            handler keeps the GIL or blocks the event loop for longer.
        alive_file: A file that is touched several times a second while `alive()` is true, for a liveness probe.
    """

    def __init__(
        self,
        name: str,
        database: Adapter,
        *,
        stream: str | None = None,
        concurrency: int = 8,
        nats: str | Mapping[str, Any] | None = None,
        retry_for: float | timedelta | None = None,
        attempts: int | None = None,
        backoff: float | timedelta | None = None,
        on_dead: Literal["park", "pass"] = "park",
        fair: bool = False,
        timeout: float | None = None,
        start: Literal["first", "new"] | None = None,
        inbox: bool = False,
        max_silence: float = DEFAULT_SILENCE,
        alive_file: str | os.PathLike[str] | None = None,
    ) -> None:
        check_consumer(name)
        if stream is not None:
            check_stream(stream)
        check_count("concurrency", concurrency, 1000)
        check_flag("fair", fair)
        check_switch("inbox", inbox)
        if timeout is not None:
            check_seconds("timeout", timeout, 0.001, DAY)
        check_seconds("max_silence", max_silence, DEFAULT_SILENCE, HOUR)
        if start not in (None, "first", "new"):
            raise ValueError(f"start is {start!r}; expected 'first' or 'new'")
        if not isinstance(database, Adapter):
            raise TypeError(f"database is a {type(database).__name__}; expected one like waljet.psycopg.Database(url)")
        self.name = name
        self._settings = Settings(
            name=name,
            database=database,
            stream=stream,
            concurrency=concurrency,
            retries=Retries.checked(attempts, retry_for),
            fair=fair,
            start=start,
            inbox=inbox,
            max_silence=max_silence,
            nats=nats,
            alive_file=Path(alive_file) if alive_file else None,
        )
        self._timeout = timeout
        self._after_failure = AfterFailure().overridden(backoff, on_dead)
        # As the user has written them. `_prepared_handlers` adds the wrapper and the adapter.
        self._handlers: list[Handler] = []
        self._wrappers: list[Callable[..., Any]] = []
        self._session: Session | None = None
        self._stop_requested = False
        self._has_declared = False

    def on[Function: Callable[..., Any]](
        self,
        *types: str,
        start: Literal["first"] | None = None,
        transaction: bool = True,
        batch: int | None = None,
        group: int | None = None,
        timeout: float | None = None,
        data: type | None = None,
        rate: str | int | None = None,
        max_running: int | None = None,
        per: Literal["tenant"] | None = None,
        burst: int | None = None,
        limit: str | None = None,
        retry_for: float | timedelta | None = None,
        attempts: int | None = None,
        backoff: float | timedelta | None = None,
        on_dead: Literal["park", "pass"] | None = None,
    ) -> Callable[[Function], Function]:
        """Makes the decorated function the handler of these types. A `*` in a type stands for any characters.

        An event goes to one handler: that for its exact type, or else the first whose pattern matches. A `def` runs
        in a thread, an `async def` in the event loop. It gets `(event, tx)`, and the worker commits when it returns.

        Args:
            start: With "first", a type that is new to the consumer also gets its kept earlier events. So it does not
                matter whether a release starts its publishers or its workers first.
            transaction: With False, no transaction is open and the handler gets only the event. It then runs at least
                once. `event.read()` reads, and `event.transaction()` stores an answer once and finishes the event.
            batch: The handler gets a list of up to so many events that are ready, for one transaction.
            group: The handler still gets one event, but up to so many ready events share a transaction. That is much
                faster for a short handler. If one fails, those before it are rolled back, and their handlers run again.
            timeout: Seconds, in place of the worker's limit.
            data: A dataclass or a model of Pydantic, which `event.data` then is. A payload that does not fit becomes
                a dead letter at once.
            rate: The handler starts at most so often in all workers together, such as "10/s", "20/min" or "500/d".
            max_running: At most so many of its calls run at once, in all workers together.
            per: With "tenant", both limits, a pause and an outage count for each tenant separately.
            burst: So many calls may start at once after a quiet time. On average, `rate` still holds.
            limit: A name. The consumer's handlers with the same one share their limits and pauses, and take turns.
            retry_for: As for the worker. With this or `attempts`, neither setting of the worker counts for the handler.
            attempts: As for the worker.
            backoff: In place of the worker's.
            on_dead: In place of the worker's.
        """
        if not types or callable(types[0]):
            raise TypeError('on() needs a type, as in @worker.on("order.created")')
        for pattern in types:
            check_pattern(pattern)
        if start not in (None, "first"):
            raise ValueError(f"start is {start!r}; expected 'first', since only a Worker can have start='new'")
        check_switch("transaction", transaction)
        if batch is not None:
            check_count("batch", batch, 1000)
        seconds = self._timeout if timeout is None else timeout
        if seconds is None:
            seconds = DEFAULT_TIMEOUT if transaction else DEFAULT_TIMEOUT_WITHOUT_TRANSACTION
        check_seconds("timeout", seconds, 0.001, DAY)
        limits = Limits.checked(rate, max_running, per, burst, limit)
        rules = limits, Retries.checked(attempts, retry_for), self._after_failure.overridden(backoff, on_dead)
        if group is not None:
            _check_group(group, transaction, batch, limits)
        name = ", ".join(sorted(types))
        parse = None if data is None else parser(data)

        def register(function: Function) -> Function:
            self._check_not_running()
            # Otherwise every event would use up its attempts.
            if not takes(function, 2 if transaction else 1):
                parameters = "event, tx" if transaction else "event"
                raise TypeError(f"the handler {_name_of(function)} must take ({parameters})")
            # So that a handler which the adapter cannot serve is refused here, in the user's line.
            self._settings.database.adapt(function)
            checked = with_parser(function, parse) if parse else function
            asynchronous = is_asynchronous(function)
            for pattern in types:
                if any(handler.pattern == pattern for handler in self._handlers):
                    raise ValueError(f"worker {self.name} has a handler for {pattern}; a second needs its own Worker")
                options = transaction, batch, group, seconds, *rules, start
                self._handlers.append(Handler(pattern, name, checked, asynchronous, *options, asynchronous))
            if self._has_declared:
                warn_once(
                    f"worker {self.name} got its handler for {name} after declare(), so it may skip such events until "
                    "it runs; add all handlers first"
                )
            self._handlers.sort(key=lambda handler: "*" in handler.pattern)
            return function

        return register

    def around[Function: Callable[..., Any]](self, wrapper: Function) -> Function:
        """Makes the decorated function wrap every handler, as for logging, Sentry or a tenant's context.

        It takes `(event, call)` or `(event, call, tx)`, and runs inside the transaction. `call()` runs the handler and
        raises its error. That attempt has then failed, also if the wrapper catches the error. As for the handler,
        `event` is a list with `batch`; `tx` is None with `transaction=False`.

        A `def` wraps the handlers with `def`, and an `async def` those with `async def`, where it awaits `call()`.
        """
        self._check_not_running()
        if not (takes(wrapper, 2) or takes(wrapper, 3)):
            raise TypeError(f"the wrapper {_name_of(wrapper)} must take (event, call) or (event, call, tx)")
        if other := self._wrapper_for(is_asynchronous(wrapper)):
            raise ValueError(f"worker {self.name} has the wrapper {_name_of(other)}; let that one do both jobs")
        self._wrappers.append(wrapper)
        return wrapper

    def declare(self) -> None:
        """Returns when the worker's types are declared.

        Unless its handler has `start="first"`, a new type of an existing consumer counts from then on. The call
        starts no handler and needs no NATS. It waits while the database is away.

        Raises:
            WorkerError: The database lacks waljet's functions, or the options cannot work.
        """
        is_unknown = type(self._settings.database)._apart is Adapter._apart
        if is_unknown and self._prepared_handlers_to_run()[0].asynchronous:
            raise TypeError(
                f"the connections of {type(self._settings.database).__name__} belong to your event loop; "
                "use `await worker.declare_async()` in that loop"
            )
        run_in_own_loop(self.declare_async)

    async def declare_async(self) -> None:
        """Like `declare`, without blocking your event loop."""
        handlers = self._prepared_handlers_to_run()
        # A running worker declares itself, perhaps in the loop of another thread.
        while session := self._own_session():
            if session.is_declared.is_set():
                return
            await asyncio.sleep(0.01)
        self._settings.database.on_worker_start()
        async with self._settings.database._apart() as database:
            access = Access(database, handlers[0].asynchronous)
            await Declaration(access, self._settings, handlers).send_until_declared()
        self._has_declared = True

    def run(self) -> None:
        """Works until SIGTERM, SIGINT or `stop()`. Running handlers may finish; a second signal ends the process.

        After a signal, the program's own handler for it is called. If it has none, the process ends 5 s later at most.
        Under `waljet serve`, a repeated SIGTERM changes nothing.

        Raises:
            WorkerError: The database lacks waljet's functions, or the options cannot work. Outages raise nothing.
        """
        run(self)

    async def run_async(self) -> None:
        """Like `run`, in your event loop and without handlers for signals. Call `stop()`, or cancel it."""
        await self._run(self._begin())

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Works in the background during an `async with` block, such as the lifespan of FastAPI.

        The block begins when the types are declared, as after `declare`. A mistake of the setup raises `WorkerError`
        instead. At the end of the block, the running handlers may finish.
        """
        session = self._begin()
        work = asyncio.create_task(self._run(session))
        started = asyncio.create_task(session.is_declared.wait())
        try:
            await asyncio.wait([work, started], return_when=asyncio.FIRST_COMPLETED)
            if work.done():
                work.result()
            # Nobody awaits the run before the application ends.
            work.add_done_callback(self._log_end)
            yield
        finally:
            started.cancel()
            session.stop()
            await work

    def stop(self) -> None:
        """Lets `run` return when the running handlers have finished. Any thread may call it."""
        self._stop_requested = True
        if session := self._own_session():
            session.stop()

    def alive(self) -> bool:
        """False if the worker does not run, its event loop is blocked, or hanging handlers leave no room for others.

        It stays true while PostgreSQL, NATS or the dispatcher is away, since a restart would not help.
        """
        session = self._own_session()
        return session is not None and session.alive()

    def _begin(self) -> Session:
        if self._own_session():
            raise WorkerError(f"worker {self.name} runs already")
        handlers = self._prepared_handlers_to_run()
        # Before `alive()` is true: from then on, other threads may rely on connections of this process.
        self._settings.database.on_worker_start()
        self._session = Session(self._settings, handlers)
        if self._stop_requested:
            self._session.stop()
        return self._session

    async def _run(self, session: Session) -> None:
        try:
            await session.run()
        finally:
            self._session, self._stop_requested = None, False

    def _log_end(self, work: asyncio.Task[None]) -> None:
        if not work.cancelled() and (error := work.exception()):
            log(logging.ERROR, self.name, f"the worker has stopped: {describe(error)}", error)

    def _own_session(self) -> Session | None:
        """A forked process has a copy of its parent's session, but not the threads that run it."""
        session = self._session
        return session if session and session.pid == os.getpid() else None

    def _check_not_running(self) -> None:
        if self._own_session():
            raise RuntimeError(f"worker {self.name} runs already; add all handlers and the wrapper before that")

    def _wrapper_for(self, asynchronous: bool) -> Callable[..., Any] | None:
        return next((wrapper for wrapper in self._wrappers if is_asynchronous(wrapper) == asynchronous), None)

    def _prepared_handlers_to_run(self) -> list[Handler]:
        if not self._handlers:
            raise WorkerError(f'worker {self.name} has no handler; add one with @worker.on("order.created")')
        return self._prepared_handlers()

    def _prepared_handlers(self) -> list[Handler]:
        return [self._prepare(handler) for handler in self._handlers]

    def _prepare(self, handler: Handler) -> Handler:
        function, database = handler.function, self._settings.database
        if wrapper := self._wrapper_for(handler.asynchronous):
            function = with_wrapper(function, wrapper, database)
        elif self._wrappers:
            kind = "async def" if handler.asynchronous else "def"
            raise WorkerError(
                f"{self.name}: the handler of {handler.pattern} is {kind}, but the wrapper is not\n"
                f"hint: write the wrapper with {kind}; if the worker has handlers of both kinds, add one of each"
            )
        function = database.adapt(function)
        return replace(handler, function=function, asynchronous=is_asynchronous(function))


def run(*workers: Worker) -> None:
    """Runs several workers in this process, as `Worker.run` runs one.

    They end together. After a signal, after `stop()` of one, or if one refuses to start, the running handlers of all
    workers may finish. So the process never goes on with only some of its workers.

    Raises:
        WorkerError: One of the workers cannot work. The error begins with its name.
    """
    if not workers or not all(isinstance(worker, Worker) for worker in workers):
        raise TypeError("run() needs one or more workers, as in waljet.run(tracking, billing) or waljet.run(*workers)")
    if len(set(workers)) < len(workers):
        raise ValueError("run() got the same worker twice; to run more handlers at once, raise its concurrency")

    def stop() -> None:
        for worker in workers:
            worker.stop()

    # In this order, the signal also ends a process whose event loop cannot close because a handler hangs.
    with asyncio.Runner() as runner, stopping_on_signals(stop):
        runner.run(_run_together(workers))


async def _run_together(workers: Sequence[Worker]) -> None:
    tasks = [asyncio.create_task(worker.run_async()) for worker in workers]
    await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    for worker, task in zip(workers, tasks, strict=True):
        if not task.done():
            worker.stop()
    for error in await asyncio.gather(*tasks, return_exceptions=True):
        if error is not None:
            raise error


def _check_group(group: int, transaction: bool, batch: int | None, limits: Limits) -> None:
    check_count("group", group, 1000)
    rivals = {
        "transaction=False": not transaction,
        "batch": batch,
        "rate": limits.rate,
        "max_running": limits.max_running,
    }
    if rival := next((name for name, is_set in rivals.items() if is_set), None):
        raise ValueError(f"the handler has both group and {rival}; expected only one of them")


def _name_of(function: object) -> str:
    return getattr(function, "__name__", repr(function))
