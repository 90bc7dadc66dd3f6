"""For `waljet.testing`: which handler gets which event, and how it runs in the test's transaction."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace

from ._claims import ClaimHealth
from ._errors import postponement
from ._event import Event
from ._handler import Handler
from ._savepoints import Savepoints
from ._task import Consumer, Task
from ._worker import Worker


@dataclass(frozen=True, slots=True)
class Call:
    worker: Worker
    handler: Handler
    events: list[Event]

    async def run(self, tx: object) -> None:
        """Takes the same steps as a worker. Only the adapter is another one."""
        name, database = self.worker.name, Savepoints(self.worker._settings.database, tx)
        consumer = Consumer(name, database, inbox=False, claims=ClaimHealth(name), loop=None)
        task = Task(consumer, "test", "no ticket", self.handler, self.events)
        try:
            await task.attempt()
        except Exception as error:
            if explanation := task.explain(error):
                error.add_note(f"In a worker, {explanation}")
            raise


class Deliveries:
    """Remembers which consumer has had which event."""

    def __init__(self) -> None:
        self._done: set[tuple[str, str]] = set()

    def pending(self, workers: Sequence[Worker], events: list[Event]) -> list[Call]:
        calls: list[Call] = []
        planned = set(self._done)
        for worker in workers:
            handlers = worker._prepared_handlers()
            for event in events:
                handler = next((handler for handler in handlers if handler.matches(event.type)), None)
                if handler is None or (worker.name, event.id) in planned:
                    continue
                planned.add((worker.name, event.id))
                if calls and calls[-1].handler is handler and len(calls[-1].events) < (handler.batch or 1):
                    calls[-1].events.append(replace(event))
                else:
                    calls.append(Call(worker, handler, [replace(event)]))
        return calls

    @contextmanager
    def recording(self, call: Call) -> Iterator[None]:
        """Surrounds a call. Its events come again only after `RetryLater`."""
        keys = {(call.worker.name, event.id) for event in call.events}
        self._done |= keys
        try:
            yield
        except Exception as error:
            if postponement(error):
                self._done -= keys
            raise
