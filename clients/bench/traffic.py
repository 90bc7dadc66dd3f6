"""What `waljet serve` and the job queues exchange with their database while no event comes."""

import argparse
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from dataclasses import dataclass
from functools import partial

import psycopg
from rig.process import Process
from rig.proxy import Proxy
from rig.serve import installed
from rig.servers import Postgres, program, temporary_folder

import handover
from report import is_chosen, progress, table
from stage import COMMANDS, EFFECT, HERE

# Seconds in which pools close the connections of the start, and intervals grow to their idle length.
SETTLING = 25
MINUTE, MONTH = 60, 30 * 86400

ONE_JOB = """CREATE TABLE outbox AS SELECT 1 AS seq, jsonb '{"aggregate": "order-0", "number": 0}' AS payload"""


@dataclass(frozen=True)
class Watched:
    """A contestant that has processed one event. All its connections to the database pass the proxy."""

    proxy: Proxy
    # One that had stopped working would have little traffic, too.
    check: Callable[[], None]

    def counts(self) -> tuple[int, int, int]:
        return self.proxy.bytes_from_target, self.proxy.bytes_to_target, self.proxy.accepted


def compare(options: argparse.Namespace) -> None:
    """Watches all at the same time. Each has its own server, since a slot also reports the WAL of other databases."""
    contestants = {
        "waljet serve, with a slot": partial(serve, has_slot=True, processes=1),
        "waljet serve, with a slot and a standby": partial(serve, has_slot=True, processes=2),
        "waljet serve, with polling": partial(serve, has_slot=False, processes=1),
        "waljet serve, with polling and a standby": partial(serve, has_slot=False, processes=2),
        "Graphile Worker": partial(queue, "Node", "graphile-default"),
        "pg-boss": partial(queue, "Node", "pg-boss-default"),
        "BullMQ": partial(queue, "Node", "bullmq-default"),
        "PgQueuer": partial(queue, "Python", "pgqueuer"),
        "River": partial(queue, "Go", "river-default"),
    }
    with ExitStack() as cleanup:
        watched = {}
        for name, start in contestants.items():
            if is_chosen(name, options.contestant):
                progress(f"starting {name}")
                watched[name] = start(cleanup)
        settling = min(SETTLING, options.seconds)
        progress(f"waiting for {settling:g} s, and then counting for {options.seconds:g} s")
        time.sleep(settling)
        before = {name: one.counts() for name, one in watched.items()}
        time.sleep(options.seconds)
        rows = [[name, *cells(before[name], one.counts(), options.seconds)] for name, one in watched.items()]
        for one in watched.values():
            one.check()
    table(["idle", "GB in 30 days: from the database", "to the database", "logins in a minute"], rows)


def cells(before: tuple[int, ...], after: tuple[int, ...], seconds: float) -> list[str]:
    received, sent, logins = ((last - first) / seconds for first, last in zip(before, after, strict=True))
    return [f"{received * MONTH / 1e9:.2f}", f"{sent * MONTH / 1e9:.2f}", f"{logins * MINUTE:.1f}"]


def serve(cleanup: ExitStack, *, has_slot: bool, processes: int) -> Watched:
    """It has one consumer and one target."""
    shop = cleanup.enter_context(installed(has_slot=has_slot))
    proxy = cleanup.enter_context(closing(Proxy(shop.postgres.port)))
    url = through(proxy, shop.variables["DATABASE_URL"])
    instances = [handover.start(shop, DATABASE_URL=url) for _ in range(processes)]
    shop.add_target()

    def check() -> None:
        shop.place()
        shop.check_effects("billing")
        shop.check_webhooks()
        for instance in instances:
            instance.wait_until("to be ready", instance.is_ready)

    check()
    return Watched(proxy, check)


def queue(language: str, contestant: str, cleanup: ExitStack) -> Watched:
    folder = cleanup.enter_context(temporary_folder())
    postgres = Postgres(folder, program("WALJET_PG_BIN"))
    cleanup.callback(postgres.crash)
    connection = cleanup.enter_context(psycopg.connect(postgres.url(), autocommit=True))
    connection.execute(f"{EFFECT}; {ONE_JOB}")
    proxy = cleanup.enter_context(closing(Proxy(postgres.port)))
    variables = {"DATABASE_URL": through(proxy, postgres.url()), "JOBS": "1"}
    worker = Process(folder / contestant, [*COMMANDS[language], contestant], variables=variables, folder=HERE)
    cleanup.callback(worker.kill)

    def check() -> None:
        worker.wait_until("to have an effect", lambda: connection.execute("SELECT 1 FROM effect").fetchone())

    check()
    return Watched(proxy, check)


def through(proxy: Proxy, url: str) -> str:
    # Some drivers would try TLS on a connection of its own, which would count as a login.
    return url.replace(f":{proxy.target}/", f":{proxy.port}/") + "?sslmode=disable"
