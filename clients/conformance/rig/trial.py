"""A consumer with servers of its own and two workers, whose dispatcher is killed once. It keeps the figures."""

import contextlib
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from .consumer import Consumer, Event
from .process import PATIENCE, wait_for
from .programs import registered
from .service import Setup, running
from .usage import cpu_seconds, peak_mebibytes

PROGRAM = "psycopg"
CONCURRENCY = 8
EVENTS_IN_A_TRANSACTION = 10_000
MOST_MEBIBYTES = 128


class Trial:
    def __init__(self, consumer: Consumer) -> None:
        self.consumer, self.service = consumer, consumer.service
        self._memory_of_killed = self._cpu_of_killed = 0.0

    def deploy(self, *kinds_of_workers: Sequence[str], **options: Any) -> None:
        """Replaces the workers. There is one for each list of kinds."""
        for worker in self.consumer.workers:
            assert worker.stop() == 0
        for kinds in kinds_of_workers:
            self.consumer.start(registered()[PROGRAM], kinds=kinds, concurrency=CONCURRENCY, **options)
        wait_for("the workers to ask", lambda: self.consumer.asking_workers() == len(kinds_of_workers))

    def publish(self, events: Sequence[Event]) -> None:
        """Returns when the stream has them."""
        for first in range(0, len(events), EVENTS_IN_A_TRANSACTION):
            self.consumer.publish(*events[first : first + EVENTS_IN_A_TRANSACTION])
        [(end,)] = self.service.sql("SELECT pg_current_wal_lsn()")
        query = "SELECT 1 FROM pg_replication_slots WHERE confirmed_flush_lsn >= %s"
        wait_for("the relay to store the events", lambda: self.service.sql(query, [end]), patience=5 * PATIENCE)

    def kill_dispatcher(self) -> None:
        """Returns when a dispatcher has taken over."""
        owner = self.consumer.owner()
        query = "SELECT owner FROM waljet.consumer WHERE name = %s"
        former = self.service.sql(query, [self.consumer.name])
        self._memory_of_killed, self._cpu_of_killed = peak_mebibytes(owner.pid), cpu_seconds(owner.pid)
        owner.kill()
        owner.start()
        began = time.monotonic()
        wait_for("the takeover", lambda: self.service.sql(query, [self.consumer.name]) not in (former, [(None,)]))
        print(f"the takeover took {time.monotonic() - began:.1f} s")

    def effects(self) -> int:
        return int(self.service.sql("SELECT count(*) FROM effect")[0][0])

    def wait_for_effects(self, count: int) -> None:
        """Waits for as long as the work goes on."""
        while (so_far := self.effects()) < count:
            wait_for(f"more than {so_far} of {count} effects", self._has_more_than(so_far))
            # Counting many rows all the time would slow the workers down.
            time.sleep(min(1, (count - so_far) / 10_000))

    def dispatcher_cpu_seconds(self) -> float:
        return self._cpu_of_killed + sum(cpu_seconds(process.pid) for process in self.service.dispatchers)

    def finish(self, expected: Sequence[Event]) -> None:
        """Waits for the effects of these events, and checks what has to hold in every trial."""
        self.wait_for_effects(len(expected))
        memory = max(self._memory_of_killed, *(peak_mebibytes(process.pid) for process in self.service.dispatchers))
        print(f"the dispatcher had at most {memory:.0f} MiB (goal: {MOST_MEBIBYTES})")
        assert self.consumer.faults(expected) == {}
        assert self.service.sql("SELECT count(*) FROM waljet.consumer_event WHERE dead") == [(0,)]
        assert memory <= MOST_MEBIBYTES

    def _has_more_than(self, count: int) -> Callable[[], bool]:
        return lambda: self.effects() > count


@contextlib.contextmanager
def new_trial() -> Iterator[Trial]:
    with running(Setup()) as service, contextlib.closing(Consumer(service, "trial")) as consumer:
        yield Trial(consumer)
