"""The shop's workers: an order leads to an invoice, and some invoices to a timer.

Each argument, such as `audit-1=new`, adds a consumer with that `start`. The release that ages the installation in
`test_year.py` runs this, too.
"""

import os
import sys
from typing import Literal

import psycopg

import waljet
from waljet.psycopg import Database


def worker_of(consumer: str, *types: str, start: Literal["first", "new"] = "first") -> waljet.Worker:
    worker = waljet.Worker(consumer, Database(os.environ["DATABASE_URL"]), concurrency=2, start=start)

    def handle(event: waljet.Event, tx: psycopg.Connection) -> None:
        tx.execute("INSERT INTO effect (consumer, event) VALUES (%s, %s)", [consumer, event.id])
        match consumer, event.type:
            case "billing", "order.changed":
                if tx.execute("SELECT FROM disputed WHERE aggregate = %s", [event.aggregate_id]).rowcount:
                    raise waljet.Rejected("the order is disputed")
                tx.execute("SELECT publish('invoice.written', %s)", [event.aggregate_id])
            case "mailing", "invoice.written" if event.data["version"] % 3 == 1:
                tx.execute("SELECT publish('reminder.due', %s, '0.5 s')", [event.aggregate_id])

    for name in types:
        worker.on(name)(handle)
    return worker


newcomers = [
    worker_of(name, "order.changed", start="new" if start == "new" else "first")
    for name, start in (argument.split("=") for argument in sys.argv[1:])
]
waljet.run(worker_of("billing", "order.changed", "reminder.due"), worker_of("mailing", "invoice.written"), *newcomers)
