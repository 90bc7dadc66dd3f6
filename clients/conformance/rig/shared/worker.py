"""A worker with an inbox that records the order of its effects. Its arguments are the event types."""

import os
import sys

import psycopg

import waljet
from waljet.psycopg import Database


def record(event: waljet.Event, tx: psycopg.Connection) -> None:
    tx.execute("INSERT INTO effect (event) VALUES (%s)", [event.id])


worker = waljet.Worker("billing", Database(os.environ["DATABASE_URL"]), concurrency=2, inbox=True)
for event_type in sys.argv[1:]:
    worker.on(event_type)(record)
worker.run()
