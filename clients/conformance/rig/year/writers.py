"""The shop's web processes. They write whenever the database lets them, whether or not waljet runs."""

import contextlib
import random
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import psycopg

from ..process import wait_for

WRITERS = 2
ORDERS = 8
# The seconds between two transactions of a writer, outside of a rush.
PAUSE = 4.0
# A proxy can lead to a former primary for a moment.
OUTAGES = (psycopg.OperationalError, psycopg.errors.ReadOnlySqlTransaction)


class Writers:
    """They are paused at first. To save CPU time, they are fast only in the moments that decide an incident."""

    def __init__(self, url: Callable[[], str], seed: int, pause: float = PAUSE) -> None:
        self.is_paused, self._pause = True, pause
        self._url, self._has_ended, self._is_rushing = url, False, threading.Event()
        self._commits = [0] * WRITERS
        self._threads = ThreadPoolExecutor(WRITERS)
        self._running = [self._threads.submit(self._write, n, random.Random(f"{seed}/{n}")) for n in range(WRITERS)]

    def close(self) -> None:
        self._has_ended = True
        self._is_rushing.set()
        self._threads.shutdown()

    @contextlib.contextmanager
    def rush(self, commits: int) -> Iterator[None]:
        """Enters after so many commits, at about 20 a second, and keeps that rate. Paused writers stay paused."""
        goal = sum(self._commits) + commits

        def is_reached() -> bool:
            for writer in self._running:
                if writer.done():
                    writer.result()
            return sum(self._commits) >= goal

        try:
            if not self.is_paused:
                self._is_rushing.set()
                wait_for("the writers", is_reached)
            yield
        finally:
            self._is_rushing.clear()

    def commit(self, count: int) -> None:
        with self.rush(count):
            pass

    def _write(self, number: int, chance: random.Random) -> None:
        while not self._has_ended:
            with contextlib.suppress(*OUTAGES), psycopg.connect(self._url()) as connection:
                while not self._has_ended:
                    if not self.is_paused:
                        self._commits[number] += _change_order(connection, chance)
                    self._is_rushing.wait(self._pause)
            time.sleep(0.25)


def _change_order(connection: psycopg.Connection, chance: random.Random) -> bool:
    """Returns whether it has committed."""
    values = [chance.randrange(ORDERS), chance.choice([1, 1, 1, 2])]
    connection.execute("SELECT publish('order.changed', %s) FROM generate_series(1, %s::int)", values)
    # So the order of commits differs from that of the rows, and a backup meets open transactions.
    time.sleep(chance.uniform(0, 0.18))
    if chance.random() < 0.1:
        connection.rollback()
        return False
    connection.commit()
    return True
