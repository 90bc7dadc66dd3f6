"""Runs a limited number of tasks at once, watches their deadlines, and collects their answers."""

import asyncio
import contextvars
import threading
import time
from collections import deque
from collections.abc import Callable
from functools import partial

from ._access import complete
from ._task import Answer, Phase, Task
from ._threads import Threads

# Seconds after which a task that has not started goes back to the dispatcher, for a worker that is free.
LONGEST_WAIT = 1.0

# An answer with a stack trace can be as long as so many without one.
ROOM_WITH_STACK = 5

# While more tasks wait than are answered, answers are collected for up to so many seconds, and share a request.
LONGEST_COLLECTION = 0.02

# Python cannot end a thread. So many handlers may go on after their timeout without taking the place of another one;
# otherwise the attempts of one event that hangs would stop the whole worker.
SPARE_PLACES = 64


class Runner:
    """Its public methods are for the event loop.

    A thread takes its next task by itself: waking the event loop for each one would cost as much as a small handler.
    """

    def __init__(self, concurrency: int, threads: Threads, on_answers: Callable[[], None]) -> None:
        self._concurrency, self._threads, self._on_answers = concurrency, threads, on_answers
        self._loop = asyncio.get_running_loop()
        # Each task gets a copy. Otherwise it would see the variables that the task before it has set, such as a tenant.
        self._context = contextvars.copy_context()
        self._coroutines: dict[Task, asyncio.Task[None]] = {}
        self._collection: asyncio.TimerHandle | None = None
        # Guards all that follows.
        self._lock = threading.Lock()
        self._waiting: deque[Task] = deque()
        self._running: set[Task] = set()
        self._abandoned: set[Task] = set()
        self._answers: list[Answer] = []
        self._has_announced = False

    @property
    def concurrency(self) -> int:
        taken = len(self._abandoned) - SPARE_PLACES
        return self._concurrency if taken <= 0 else max(0, self._concurrency - taken)

    @property
    def has_hanging_handlers(self) -> bool:
        with self._lock:
            return any(task.phase is Phase.HANDLER for task in self._abandoned)

    @property
    def has_room(self) -> bool:
        return len(self._running) < self.concurrency

    @property
    def is_idle(self) -> bool:
        with self._lock:
            return not self._running and not self._waiting

    def take_answers(self, room: int) -> tuple[list[Answer], list[str], bool]:
        """Returns the first answers, the ids of all other tasks, and whether answers are left."""
        with self._lock:
            count = 0
            for answer in self._answers:
                room -= ROOM_WITH_STACK if "stack" in answer else 1
                if room < 0:
                    break
                count += 1
            answers, self._answers = self._answers[:count], self._answers[count:]
            self._has_announced = False
            unanswered = [task.id for tasks in (self._running, self._waiting) for task in tasks]
            return answers, unanswered + [str(answer["task"]) for answer in self._answers], bool(self._answers)

    def add(self, tasks: list[Task]) -> None:
        with self._lock:
            self._waiting.extend(tasks)
        if not self._concurrency:
            self.stop()
        self._fill()
        if self._waiting and not self._collection:
            self._collection = self._loop.call_later(LONGEST_COLLECTION, self._end_collection)

    def stop(self) -> None:
        """Starts no more tasks. Those that run go on."""
        self._concurrency = 0
        self.return_waiting_tasks()
        with self._lock:
            for task in self._running:
                task.announce_stop()

    def revoke(self, ids: list[str] | None = None) -> None:
        """Without ids, it means all running tasks."""
        with self._lock:
            for task in self._running:
                if ids is None or task.id in ids:
                    task.revoke()

    def return_waiting_tasks(self) -> None:
        self._give_back(float("inf"))

    def check_deadlines(self, *, was_blocked: bool) -> None:
        """If this process was blocked, the database's answers may be waiting unread. So only handlers are late."""
        now = time.monotonic()
        with self._lock:
            for task in list(self._running):
                if task.begin_overtime(now) and task in self._coroutines:
                    self._coroutines[task].cancel()
                answer = task.abandon_if_late(now, only_in_handler=was_blocked)
                if answer is None:
                    continue
                self._running.remove(task)
                self._abandoned.add(task)
                self._answers.append(answer)
                if task in self._coroutines:
                    self._coroutines[task].cancel()
        self._fill()
        self._give_back(now - LONGEST_WAIT)

    def _end_collection(self) -> None:
        self._collection = self._loop.call_later(LONGEST_COLLECTION, self._end_collection) if self._waiting else None
        if self._answers:
            self._on_answers()

    def _give_back(self, received_before: float) -> None:
        with self._lock:
            while self._waiting and self._waiting[0].received_at <= received_before:
                self._answers.append(_returned(self._waiting.popleft()))
        if self._answers:
            self._on_answers()

    def _fill(self) -> None:
        while task := self._next():
            if task.handler.asynchronous:
                self._coroutines[task] = asyncio.create_task(self._run_async(task), context=self._context.copy())
            else:
                self._threads.start(partial(self._run_in_thread, task), lambda _: self._fill())

    def _next(self, *, in_thread: bool = False) -> Task | None:
        """Gives a free place to the task that has waited longest."""
        with self._lock:
            if not self._waiting or not self.has_room or (in_thread and self._waiting[0].handler.asynchronous):
                return None
            task = self._waiting.popleft()
            self._running.add(task)
            return task

    def _run_in_thread(self, task: Task | None) -> None:
        while task:
            if self._finish(task, self._context.copy().run(complete, task.run())):
                self._threads.call_in_loop(self._on_answers)
            task = self._next(in_thread=True)

    async def _run_async(self, task: Task) -> None:
        answer = await task.run()
        del self._coroutines[task]
        if self._finish(task, answer):
            self._on_answers()
        self._fill()

    def _finish(self, task: Task, answer: Answer) -> bool:
        """Returns whether the caller has to announce the answers."""
        with self._lock:
            if task.abandoned:
                self._abandoned.remove(task)
                return False
            self._running.remove(task)
            self._answers.append(answer)
            if "pause" in answer:
                self._return_tasks_of(task.handler.name)
            elif self._has_announced or len(self._answers) < len(self._waiting):
                return False
            self._has_announced = True
            return True

    def _return_tasks_of(self, handler: str) -> None:
        """The caller has the lock."""
        self._answers += [_returned(task) for task in self._waiting if task.handler.name == handler]
        self._waiting = deque(task for task in self._waiting if task.handler.name != handler)


def _returned(task: Task) -> Answer:
    return {"task": task.id, "outcome": "returned"}
