"""An installation is upgraded from waljet 0.3.0 under load, and taken back to that release, as the manual says."""

import contextlib
import os
import random
import shutil
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest
from rig import releases
from rig.load import repeating
from rig.process import Process, wait_for
from rig.serve import MASTER_KEY, Installation, installed
from rig.servers import Nats, program

pytestmark = pytest.mark.long

WORKER = Path(__file__).parent / "rig/upgrade_worker.py"
PARTS = "--with", "dispatch,deliver"
LOSSES = 20


class Stack:
    """The processes of `waljet run` and of its workers, with a NATS server that has a disk."""

    def __init__(self, shop: Installation, source: str, cleanup: contextlib.ExitStack) -> None:
        self.shop, self._cleanup = shop, cleanup
        self.nats = Nats(shop.folder, program("WALJET_NATS_SERVER"))
        cleanup.callback(self.nats.kill)
        (key := shop.folder / "key").write_text(MASTER_KEY)
        del shop.variables["WALJET_DELIVER__MASTER_KEY"]
        shop.variables |= {
            "NATS_URL": self.nats.url,
            "WALJET_NATS__URL": self.nats.url,
            "WALJET_POSTGRES__URL": shop.variables["DATABASE_URL"],
            "WALJET_POSTGRES__SOURCE": source,
            "WALJET_POSTGRES__ON_GAP": "catch-up",
            "WALJET_ADMIN__LISTEN": "off",
            "WALJET_DELIVER__MASTER_KEY_FILE": str(key),
        }

    def start(self, name: str, *command: str | Path, **variables: str) -> Process:
        process = Process(self.shop.folder / name, command, variables=self.shop.variables | variables)
        self._cleanup.callback(process.kill)
        return process

    def run(self, *command: str | Path) -> None:
        process = self.start("command", *command)
        assert process.wait() == 0, process.log.read_text()

    def go_on(self) -> None:
        """Waits until events and timers that are committed from now on have had effects."""
        [(orders, carts)] = self.shop.sql("SELECT max(version), (SELECT count(*) FROM cart) FROM placed")
        self.shop.wait_for_rows(f"effect WHERE consumer = 'billing' AND version > {orders}", 5)
        self.shop.wait_for_rows(f"effect WHERE consumer = 'reminders of billing' AND aggregate > {carts}", 1)

    def lose_messages(self, *, whole_store: bool) -> None:
        self.nats.kill()
        store = self.shop.folder / "nats-0/jetstream"
        if whole_store:
            shutil.rmtree(store)
        for newest in sorted(store.glob("$G/streams/OUTBOX/msgs/*.blk"), key=lambda block: int(block.stem))[-1:]:
            os.truncate(newest, int(newest.stat().st_size * (1 - random.random() ** 3)))
        self.nats.servers[0].start()
        wait_for("NATS", self.nats.healthy)
        if whole_store:
            self.shop.waljet("init", *PARTS)


@contextlib.contextmanager
def empty_stack(source: str) -> Iterator[Stack]:
    """Has the servers and the shop's tables, but nothing of waljet yet."""
    with installed(has_slot=source == "wal") as shop, contextlib.ExitStack() as cleanup:
        shop.sql("CREATE TABLE cart (id int GENERATED ALWAYS AS IDENTITY)")
        yield Stack(shop, source, cleanup)


@contextlib.contextmanager
def selling(shop: Installation) -> Iterator[None]:
    """Commits events of orders all the time, and sets a timer for a new cart with each."""
    timer = """WITH new AS (INSERT INTO cart DEFAULT VALUES RETURNING id)
        SELECT waljet.schedule('cart.abandoned', id::text, now() + interval '2 s') FROM new"""

    def sell(connection: psycopg.Connection, _: int) -> None:
        shop.place()
        try:
            connection.execute(timer)
        except psycopg.InternalError:
            # The page on upgrades says that a call can fail once, while the table of timers gets its new columns.
            connection.execute(timer)

    with repeating(shop.variables["DATABASE_URL"], sell, pause=0.03):
        yield


def check_all(shop: Installation) -> int:
    """Returns the number of repeated webhooks."""
    shop.check_effects()
    carts = shop.sql("SELECT id FROM cart ORDER BY id")
    for consumer in "billing", "shipping":
        rows = f"effect WHERE consumer = 'reminders of {consumer}'"
        shop.wait_for_rows(rows, len(carts))
        assert shop.sql(f"SELECT aggregate FROM {rows} ORDER BY 1") == carts
    return shop.check_webhooks()


@pytest.mark.parametrize("source", ["wal", "poll"])
def test_a_rolling_upgrade_keeps_all_that_waits_and_makes_nats_replaceable(source: str) -> None:
    old, new = releases.built("0.3.0"), program("WALJET_PROGRAM")
    with empty_stack(source) as stack:
        shop = stack.shop
        stack.run(old.program, "init", *PARTS)
        old_waljet = stack.start("old", old.program, "run", *PARTS)
        old_worker = stack.start("old-worker", sys.executable, WORKER, "old", PYTHONPATH=f"{old.clients}/python/src")
        shop.wait_for_rows("waljet.consumer", 2)
        shop.add_target()
        shop.place(20)
        assert check_all(shop) == 0

        stack.run(old.program, "consumers", "pause", "shipping")
        shop.target.is_down = True
        with selling(shop):
            shop.wait_for_rows("waljet.consumer_event WHERE dead", 1)
            stack.go_on()
            stack.run(new, "init", *PARTS)
            stack.go_on()
            waljet = stack.start("new", new, "run", *PARTS)
            stack.go_on()
            assert old_waljet.stop() == 0
            stack.go_on()
            stack.start("new-worker", sys.executable, WORKER, "new")
            stack.go_on()
            assert old_worker.stop() == 0
            stack.go_on()

            assert shop.count("effect WHERE consumer = 'shipping'") == len(shop.target.requests) == 20
            assert shop.count("effect WHERE consumer = 'billing' AND aggregate = 3") == 4
            shop.target.is_down = False
            shop.waljet("consumers", "resume", "shipping")
            [(number,)] = shop.sql("SELECT number FROM waljet.consumer_event WHERE dead")
            shop.waljet("dead-letters", "retry", str(number), "--consumer", "billing")
            stack.go_on()
        assert check_all(shop) == 0

        shop.wait_for_rows("waljet.journal_page WHERE first_sequence = 1", 1)
        with selling(shop):
            for loss in range(LOSSES):
                stack.lose_messages(whole_store=loss % 3 == 0)
                time.sleep(random.uniform(0, 3))
                assert waljet.exit_code is None, waljet.log.read_text()
                if loss % 5 == 4:
                    waljet.kill()
                    waljet.start()
        print(f"{check_all(shop)} of {shop.count('placed')} webhooks were repeated in {LOSSES} losses")


@pytest.mark.parametrize("source", ["wal", "poll"])
def test_going_back_a_release_and_forward_again_loses_and_repeats_nothing(source: str) -> None:
    old, new = releases.built("0.3.0"), program("WALJET_PROGRAM")
    with empty_stack(source) as stack:
        shop = stack.shop
        stack.run(new, "init", *PARTS)
        waljet = stack.start("new", new, "run", *PARTS)
        worker = stack.start("new-worker", sys.executable, WORKER, "new")
        shop.wait_for_rows("waljet.consumer", 2)
        shop.add_target()
        shop.place(20)

        with selling(shop):
            stack.go_on()
            stack.start("old-library", sys.executable, WORKER, "new", PYTHONPATH=f"{old.clients}/python/src")
            assert worker.stop() == 0
            for name, next_program in ("old", old.program), ("new-again", new):
                successor = stack.start(name, next_program, "run", *PARTS)
                stack.go_on()
                assert waljet.stop() == 0
                waljet = successor
                stack.go_on()
        assert check_all(shop) == 0
