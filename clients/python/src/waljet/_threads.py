"""Threads for handlers with `def`.

The standard library's pool waits for its threads when the program ends, so a handler that hangs would keep a stopped
worker alive. It also wakes the event loop once for each result.
"""

import asyncio
import contextlib
import contextvars
import queue
import threading
from collections import deque
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from typing import Any

Job = tuple[Callable[[], Any], Callable[[Any], None]]


class Threads:
    """Starts threads as they are needed, and keeps some. The event loop calls `start` and `close`."""

    def __init__(self, name: str, keep: int) -> None:
        self._name, self._keep = name, keep
        self._loop = asyncio.get_running_loop()
        self._jobs: queue.SimpleQueue[Job | None] = queue.SimpleQueue()
        self._results: deque[tuple[Callable[[Any], None], Any]] = deque()
        self._idle = 0
        self._collection_is_due = False

    def start[T](self, job: Callable[[], T], then: Callable[[T], None]) -> None:
        """Runs the job, which must not raise. `then` gets its result in the event loop."""
        if self._idle:
            self._idle -= 1
        else:
            threading.Thread(target=self._work, name=self._name, daemon=True).start()
        self._jobs.put((job, then))

    def call_in_loop(self, function: Callable[[], None]) -> None:
        """For the threads."""
        # An abandoned handler may return after the loop was closed.
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(function)

    def close(self) -> None:
        """Each thread ends when it has no job."""
        self._keep = 0
        self._shrink()

    def _work(self) -> None:
        while item := self._jobs.get():
            job, then = item
            self._results.append((then, job()))
            if not self._collection_is_due:
                self._collection_is_due = True
                self.call_in_loop(self._collect)

    def _collect(self) -> None:
        self._collection_is_due = False
        while self._results:
            then, result = self._results.popleft()
            self._idle += 1
            then(result)
        self._shrink()

    def _shrink(self) -> None:
        while self._idle > self._keep:
            self._idle -= 1
            self._jobs.put(None)


def run_in_own_loop(function: Callable[[], Coroutine[Any, Any, None]]) -> None:
    """Unlike `asyncio.run`, it leaves the caller's event loop alone, and also works if that one is running."""
    outcome: Future[None] = Future()

    def run() -> None:
        try:
            asyncio.run(function())
        except BaseException as error:
            outcome.set_exception(error)
        else:
            outcome.set_result(None)

    threading.Thread(target=contextvars.copy_context().run, args=[run], name="waljet", daemon=True).start()
    outcome.result()
