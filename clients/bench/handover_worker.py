"""The command of `waljet serve` in handover.py: one consumer with a short handler and a long job."""

import os
import time

import psycopg

import waljet
from waljet.psycopg import Database

worker = waljet.Worker("billing", Database(os.environ["DATABASE_URL"]))


@worker.on("order.changed")
def note(event: waljet.Event, tx: psycopg.Connection) -> None:
    values = [event.data["aggregate"], event.data["version"]]
    tx.execute("INSERT INTO effect (consumer, aggregate, version) VALUES ('billing', %s, %s)", values)


@worker.on("export.requested", transaction=False, timeout=3600)
def export(event: waljet.Event) -> None:
    print("exporting", flush=True)
    time.sleep(event.data)
    with event.transaction() as tx:
        tx.execute("INSERT INTO effect (consumer) VALUES ('export')")


worker.run()
