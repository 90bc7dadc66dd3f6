"""Runs a limited number of tasks at once, watches their deadlines, and collects their answers."""

import asyncio
import time
from collections import deque
from collections.abc import Callable
from functools import partial

from ._task import Answer, Task
from ._threads import Threads

# Seconds after which a task that has not started goes back to the dispatcher, for a worker that is free.
LONGEST_WAIT = 1.0

# Python cannot end a thread. So many handlers may go on after their timeout without taking the place of another one;
# otherwise the attempts of one event that hangs would stop the whole worker.
SPARE_PLACES = 64


class Runner:
    def __init__(self, concurrency: int, threads: Threads, on_answer: Callable[[], None]) -> None:
        self.answers: list[Answer] = []
        self._concurrency, self._threads, self._on_answer = concurrency, threads, on_answer
        self._waiting: deque[Task] = deque()
        self._running: set[Task] = set()
        self._coroutines: dict[Task, asyncio.Task[None]] = {}
        self._abandoned = 0

    @property
    def concurrency(self) -> int:
        return max(0, self._concurrency - max(0, self._abandoned - SPARE_PLACES))

    @property
    def has_room(self) -> bool:
        return len(self._running) < self.concurrency

    def unanswered(self) -> list[str]:
        return [task.id for tasks in (self._running, self._waiting) for task in tasks]

    def add(self, task: Task) -> None:
        if self._concurrency:
            self._waiting.append(task)
            self._fill()
        else:
            self._give_back(task)

    def stop(self) -> None:
        """Starts no more tasks. Those that run go on."""
        self._concurrency = 0
        while self._waiting:
            self._give_back(self._waiting.popleft())

    def check_deadlines(self) -> None:
        now = time.monotonic()
        for task in [task for task in self._running if task.deadline <= now]:
            self._running.remove(task)
            self._abandoned += 1
            self._answer(task.abandon())
            if task in self._coroutines:
                self._coroutines[task].cancel()
        self._fill()
        while self._waiting and self._waiting[0].received_at + LONGEST_WAIT <= now:
            self._give_back(self._waiting.popleft())

    def _fill(self) -> None:
        while self._waiting and self.has_room:
            task = self._waiting.popleft()
            self._running.add(task)
            if task.handler.asynchronous:
                self._coroutines[task] = asyncio.create_task(self._run_async(task))
            else:
                self._threads.start(task.run, partial(self._finish, task))

    async def _run_async(self, task: Task) -> None:
        answer = await task.run_async()
        del self._coroutines[task]
        self._finish(task, answer)

    def _finish(self, task: Task, answer: Answer) -> None:
        if task.abandoned:
            self._abandoned -= 1
        else:
            self._running.remove(task)
            self._answer(answer)
        self._fill()

    def _give_back(self, task: Task) -> None:
        self._answer({"task": task.id, "outcome": "returned"})

    def _answer(self, answer: Answer) -> None:
        self.answers.append(answer)
        self._on_answer()
