"""The command of `waljet serve` in the tests: two consumers, or the named ones. Each notes its effects."""

import os
import sys

import psycopg

import waljet
from waljet.psycopg import Database


def worker_of(consumer: str) -> waljet.Worker:
    worker = waljet.Worker(consumer, Database(os.environ["DATABASE_URL"]), start="first")

    @worker.on("order.changed")
    def note(event: waljet.Event, tx: psycopg.Connection) -> None:
        if not event.data:
            raise waljet.Rejected("the event has no data")
        values = [consumer, event.data["aggregate"], event.data["version"]]
        tx.execute("INSERT INTO effect (consumer, aggregate, version) VALUES (%s, %s, %s)", values)

    return worker


waljet.run(*map(worker_of, sys.argv[1:] or ["billing", "shipping"]))
