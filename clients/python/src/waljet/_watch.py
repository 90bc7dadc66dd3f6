"""What a task has in use while its handler runs, so that the worker can check it, or take it away.

Each task has a `Watch` in a context variable. Adapters tell it about their connection, and about statements that may
outlive the handler. An adapter that tells it nothing still works.
"""

import asyncio
import inspect
import threading
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from typing import Any

from . import _driver
from ._cancel import replace_cancel
from ._errors import CAUGHT, ENDED


class Watch:
    def __init__(self, loop: asyncio.AbstractEventLoop | None = None) -> None:
        self.loop = loop
        """The worker's event loop. A unit test has none."""
        self.has_committed = False
        """Whether the claim is committed. An adapter sets it early if more of the user's code runs after COMMIT."""
        self.has_reached_handler = self.is_interrupted = False
        # With it, `interrupt` cannot meet a connection that has gone back to its pool.
        self._lock = threading.Lock()
        self._held: list[Holding] = []
        # The transaction of the claim, its statements that have not ended, and the tasks of asyncio that have used it.
        self._tx: object = None
        self._statements: list[Coroutine[Any, Any, Any]] = []
        self._callers: set[asyncio.Task[Any]] = set()

    def holding(
        self, driver: Callable[[], Any] = lambda: None, on_interrupt: Callable[[], object] | None = None
    ) -> Holding:
        """During this block, `interrupt` cuts the connection that `driver` returns, and calls `on_interrupt`."""
        return Holding(self, driver, on_interrupt)

    def interrupt(self) -> None:
        """Any thread may call it."""
        self.is_interrupted = True
        with self._lock:
            while self._held:
                held = self._held.pop()
                _driver.cut(held.driver())
                replace_cancel(held.driver())
                replace_cancel(self._tx)
                if held.on_interrupt:
                    with suppress(Exception):
                        held.on_interrupt()

    def cut_connections(self) -> None:
        """The handler goes on, and sees the same as if the server had closed them."""
        with self._lock:
            for held in self._held:
                _driver.cut(held.driver())

    def follow(self, tx: object) -> None:
        """From now on, the statements of this transaction are noted."""
        self._tx = tx

    def unfollow(self) -> None:
        """The context of a caller refers to this object, and the garbage collector needs long to find such circles."""
        self._tx = None
        self._statements.clear()
        self._callers.clear()

    @contextmanager
    def noting(self, tx: object, *methods: str) -> Iterator[None]:
        """During this block, each coroutine of these methods of `tx` goes to `note`."""
        # In a unit test, `event.read()` and the transaction around it are the same object.
        names = [name for name in methods if name not in vars(tx)]
        for name in names:
            setattr(tx, name, partial(self._call_and_note, tx, getattr(tx, name)))
        try:
            yield
        finally:
            for name in names:
                delattr(tx, name)

    def note[Statement: Coroutine[Any, Any, Any]](self, tx: object, statement: Statement) -> Statement:
        """Notes a statement that the handler has to await, if it belongs to the transaction of the claim."""
        if tx is self._tx:
            self._statements = [earlier for earlier in self._statements if _is_open(earlier)]
            self._statements.append(statement)
            if caller := current_task():
                self._callers.add(caller)
        return statement

    def has_unfinished_statements(self) -> bool:
        """Asked when the handler has ended. Another task that has used `tx` and still runs may send more."""
        for held in self._held:
            if _driver.is_busy(held.driver()):
                return True
        if not self._statements:
            return False
        other_callers = self._callers - {current_task()}
        return any(map(_is_open, self._statements)) or not all(caller.done() for caller in other_callers)

    def check_transaction(self) -> None:
        """Raises if the driver knows that the transaction cannot go on. In a group, the next event would be blamed."""
        for held in self._held:
            state = _driver.transaction_state(held.driver())
            if state not in (None, _driver.IN_TRANSACTION):
                raise RuntimeError(CAUGHT if state == _driver.FAILED else ENDED)

    def _call_and_note(self, tx: object, method: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
        return self.note(tx, method(*arguments, **options))


class Holding:
    """The block of `Watch.holding`. Each event enters one, and a class costs a fraction of a generator."""

    __slots__ = ("_watch", "driver", "on_interrupt")

    def __init__(self, watch: Watch, driver: Callable[[], Any], on_interrupt: Callable[[], object] | None) -> None:
        self._watch, self.on_interrupt = watch, on_interrupt
        self.driver = driver
        """It returns None if the handler has given the connection back to its pool, where another event may have it."""

    def __enter__(self) -> None:
        self._watch._held.append(self)

    def __exit__(self, *error: object) -> None:
        with self._watch._lock:
            if self in self._watch._held:
                self._watch._held.remove(self)


_current: ContextVar[Watch] = ContextVar("waljet.watch")


def begin(watch: Watch) -> None:
    """Call it in a context that only this task has."""
    _current.set(watch)


def current() -> Watch:
    """Outside of a task, it returns a new `Watch`, which has no effect."""
    return _current.get(None) or Watch()


def is_in_task() -> bool:
    return _current.get(None) is not None


def current_task() -> asyncio.Task[Any] | None:
    """Unlike that of asyncio, it also works in a thread without an event loop."""
    loop = asyncio._get_running_loop()
    return asyncio.current_task(loop) if loop else None


def _is_open(statement: Coroutine[Any, Any, Any]) -> bool:
    return inspect.getcoroutinestate(statement) != inspect.CORO_CLOSED
