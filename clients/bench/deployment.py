"""How long events wait in a deployment of `waljet serve`, and what it needs."""

import argparse
import statistics
import time
from datetime import datetime

from rig.load import repeating
from rig.serve import Installation, Instance, installed
from rig.usage import peak_mebibytes

HISTORY = """
    INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
    SELECT 'user', n %% 1000, 'seen', jsonb_build_object('text', repeat('x', 190)) FROM generate_series(1, %s) n"""
TRANSACTION = 10_000


def measure(options: argparse.Namespace) -> None:
    print(f"waljet serve, with {options.history:,} kept events, two consumers and a target")
    for has_slot in True, False:
        with installed(has_slot=has_slot, durable=True) as shop:
            serve = shop.lead()
            shop.add_target()
            for _ in range(options.history // TRANSACTION):
                shop.sql(HISTORY, [TRANSACTION])
            shop.place()
            shop.check_effects()
            waits: dict[bool, list[float]] = {True: [], False: []}
            memory = []
            for _ in range(options.rounds):
                for overlaps, measured in waits.items():
                    serve, wait = deploy(shop, serve, overlaps=overlaps)
                    measured.append(wait)
                    memory.append(sum(map(peak_mebibytes, [serve.pid, *serve.processes("nats-server")])))
            time.sleep(15)
            own = "pg_stat_activity WHERE application_name LIKE 'waljet%'"
            print(f"  {'with a slot' if has_slot else 'with polling'}:")
            for overlaps, measured in waits.items():
                kind = "overlaps" if overlaps else "stops the old process first"
                median, longest = statistics.median(measured), max(measured)
                print(f"    a deployment that {kind}: events wait {median:.1f} s, at most {longest:.1f} s")
            print(f"    peak memory of waljet and nats-server: {max(memory):.0f} MiB; connections: {shop.count(own)}")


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
