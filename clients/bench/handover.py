"""How long events wait if `waljet serve` is replaced during a long job, or is cut off from its database."""

import argparse
import signal
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

from rig.load import repeating
from rig.process import PATIENCE, wait_for
from rig.proxy import Proxy
from rig.serve import Installation, Instance, installed

from deployment import longest_wait
from report import progress, table

COMMAND = ("--", sys.executable, str(Path(__file__).with_name("handover_worker.py")))
EXPORT = """
    INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
    VALUES ('export', '1', 'requested', to_jsonb(%s::float8))"""
EXPORTED = "effect WHERE consumer = 'export'"
ROWS = ["an overlapping deployment during the job", "the leader is cut off from the database"]

# Both sources run side by side, since they mostly wait. So many seconds keep their handovers apart.
HEAD_START = 10


def measure(options: argparse.Namespace) -> None:
    slot, polling = [], []
    with ThreadPoolExecutor(1) as thread:
        for number in range(1, options.rounds + 1):
            progress(f"round {number}: a job of {options.job:g} s, and then a takeover")
            first = thread.submit(one_round, options.job, has_slot=True)
            time.sleep(HEAD_START)
            polling.append(one_round(options.job, has_slot=False))
            slot.append(first.result())
    table(
        ["longest wait of an event", "with a slot", "with polling"],
        (
            [name, *(f"{max(waits[n] for waits in rounds):.1f} s" for rounds in (slot, polling))]
            for n, name in enumerate(ROWS)
        ),
    )


def one_round(job: float, *, has_slot: bool) -> tuple[float, float]:
    with installed(has_slot=has_slot, durable=True) as shop, closing(Proxy(shop.postgres.port)) as proxy:
        # Without a name, the proxy's address would look like a copy of the database.
        shop.variables["WALJET_SERVE__NAME"] = "production"
        first = start(shop)
        shop.sql(EXPORT, [job])
        first.wait_until("to begin the job", first.out.read_text)
        url = shop.variables["DATABASE_URL"].replace(f":{shop.postgres.port}/", f":{proxy.port}/")
        second = start(shop, DATABASE_URL=url)

        def deploy() -> None:
            assert shop.count(EXPORTED) == 0, "the job has ended too early; raise --job"
            first.signal(signal.SIGTERM)
            wait_for("the old process to end", lambda: first.exit_code is not None, job + PATIENCE)

        deployment = wait_during(shop, deploy, second)
        assert (first.exit_code, shop.count(EXPORTED)) == (0, 1), "the job has not finished"
        third = start(shop)
        takeover = wait_during(shop, proxy.partition, third)
        assert sum(one.out.read_text().count("exporting") for one in (first, second, third)) == 1, "the job ran again"
        return deployment, takeover


def start(shop: Installation, **variables: str) -> Instance:
    serve = shop.serve(COMMAND, **variables)
    serve.wait_until("to be ready", serve.is_ready)
    return serve


def wait_during(shop: Installation, change: Callable[[], None], successor: Instance) -> float:
    [(began,)] = shop.sql("SELECT now()")
    with repeating(shop.variables["DATABASE_URL"], lambda *_: shop.place(), pause=0.1):
        change()
        successor.wait_until("to lead", successor.leads)
    shop.check_effects("billing")
    return longest_wait(shop, began)
