"""What the kept events cost `waljet serve`: in a deployment, in its folder, and when they are read from PostgreSQL."""

import argparse
import statistics
import sys
import time
from datetime import datetime
from pathlib import Path

from rig.load import repeating
from rig.process import wait_for
from rig.serve import Installation, Instance, installed
from rig.usage import folder_sizes, peak_mebibytes

from report import is_chosen, progress, ratio_cells, table

HISTORY = """
    INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
    SELECT 'user', n %% 1000, 'seen', jsonb_build_object('text', repeat('x', 190)) FROM generate_series(1, %s) n"""
ORDER = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('cart', 'traced', 'filled')"
# About 290 MiB in the store, which is more than its default limit.
TRANSACTION = 500_000
GROUPED = ("--", sys.executable, str(Path(__file__).with_name("deployment_worker.py")))
HEAD = [
    "kept events",
    "wait without overlap",
    "as a multiple of the first",
    "wait with overlap",
    "largest folder",
    "memory under the backlog",
    "memory after a start",
    "trace beside the process",
    "trace from elsewhere",
]


def measure(options: argparse.Namespace) -> None:
    for source in "slot", "polling":
        if is_chosen(source, options.contestant):
            print(f"\nwaljet serve ({source}), with two consumers, a target, and {options.max_store} for the store")
            with installed(has_slot=source == "slot", durable=True) as shop:
                compare_sources(shop, options)
            with installed(has_slot=source == "slot", durable=True) as shop:
                grow(shop, options)


def compare_sources(shop: Installation, options: argparse.Namespace) -> None:
    """A consumer processes backlogs, by turns from the store and from PostgreSQL."""
    serve = shop.serve(GROUPED)
    serve.wait_until("to serve its worker", lambda: serve.leads() and shop.count("waljet.consumer") == 1)
    rates: dict[str, list[float]] = {"the store": [], "PostgreSQL": []}
    for source, measured in [*rates.items()] * options.rounds:
        shop.waljet("consumers", "pause", "grouped")
        shop.sql("TRUNCATE effect")
        shop.sql(HISTORY, [options.backlog])
        shop.wait_for_rows(f"waljet.checkpoint WHERE stream_sequence = {shop.count('outbox')}", 1)
        if source == "PostgreSQL":
            # A new store has only the newest events.
            serve.stop()
            serve = shop.serve(GROUPED)
            serve.wait_until("to lead", serve.leads)
        shop.waljet("consumers", "resume", "grouped")
        shop.wait_for_rows("effect", options.backlog)
        measured.append(float(shop.sql("SELECT count(*) / extract(epoch FROM max(at) - min(at)) FROM effect")[0][0]))
    ratios = [database / store for store, database in zip(*rates.values(), strict=True)]
    medians = [f"{statistics.median(measured):,.0f}" for measured in rates.values()]
    table(["effects/s from", *rates, "ratio", "range"], [["group=20", *medians, *ratio_cells(ratios)]])


def grow(shop: Installation, options: argparse.Namespace) -> None:
    """One installation gets more and more events."""
    shop.variables["WALJET_SERVE__MAX_STORE"] = options.max_store
    serve, kept, first_wait, rows = shop.lead(), 0, 0.0, []
    shop.add_target()
    for history in sorted(options.history):
        with folder_sizes(shop.folder, serve.temporary.name) as sizes:
            add_history(shop, history - kept)
        kept, loaded, started = history, memory(serve), 0.0
        traces = [seconds_of_trace(shop, beside) for beside in (serve, None)]
        waits: dict[bool, list[float]] = {True: [], False: []}
        for overlaps, measured in [*waits.items()] * options.rounds:
            serve, wait = deploy(shop, serve, overlaps=overlaps)
            measured.append(wait)
            started = max(started, memory(serve))
        overlapping, wait = map(statistics.median, waits.values())
        first_wait = first_wait or wait
        row = [f"{kept:,}", f"{wait:.1f} s", f"{wait / first_wait:.2f}", f"{overlapping:.1f} s"]
        row += [f"{mebibytes:.0f} MiB" for mebibytes in (max(sizes) / 2**20, loaded, started)]
        rows.append(row + [f"{seconds:.2f} s" for seconds in traces])
        progress(", ".join(f"{name}: {value}" for name, value in zip(HEAD, rows[-1], strict=True)))
    table(HEAD, rows)
    # The checks of a start have connections of their own.
    time.sleep(5)
    print("\nconnections:", shop.count("pg_stat_activity WHERE application_name LIKE 'waljet%'"))


def add_history(shop: Installation, events: int) -> None:
    """Returns when all readers have passed these events."""
    shop.sql(ORDER)
    for done in range(0, events, TRANSACTION):
        shop.sql(HISTORY, [min(TRANSACTION, events - done)])
    shop.place()
    wait_for("the backlog", lambda: shop.count("effect") == 2 * shop.count("placed"), patience=1800)
    shop.check_webhooks()
    # In a real history, the server has long done this, and a slot need not read the WAL of these events again.
    shop.sql("VACUUM ANALYZE outbox")
    behind = "pg_replication_slots WHERE pg_current_wal_lsn() - restart_lsn > 1e7"
    with repeating(shop.postgres.url(), lambda connection, _: connection.execute("CHECKPOINT"), pause=1):
        wait_for("the slot to move on", lambda: not shop.count(behind), patience=600)


def memory(serve: Instance) -> float:
    return sum(map(peak_mebibytes, [serve.pid, *serve.processes("nats-server")]))


def seconds_of_trace(shop: Installation, beside: Instance | None) -> float:
    began = time.monotonic()
    assert "cart.filled" in shop.waljet("trace", "cart/traced", beside=beside)
    return time.monotonic() - began


def deploy(shop: Installation, old: Instance, *, overlaps: bool) -> tuple[Instance, float]:
    """Returns the new process, and the longest time from the insert of an event to its effect."""
    [(began,)] = shop.sql("SELECT now()")
    with repeating(shop.variables["DATABASE_URL"], lambda *_: shop.place(), pause=0.05):
        new = shop.serve() if overlaps else None
        if new:
            new.wait_until("to be ready", new.is_ready)
        old.stop()
        new = new or shop.serve()
        new.wait_until("to lead", new.leads)
    shop.check_effects()
    return new, longest_wait(shop, began)


def longest_wait(shop: Installation, since: datetime) -> float:
    query = """SELECT extract(epoch FROM max(e.at - p.at))
        FROM placed p JOIN effect e USING (aggregate, version) WHERE p.at > %s"""
    return float(shop.sql(query, [since])[0][0])
