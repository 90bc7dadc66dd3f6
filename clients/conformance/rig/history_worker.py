"""A worker that notes the headers of each event, which show where the dispatcher has read it."""

import os

import psycopg
from psycopg.types.json import Jsonb

import waljet
from waljet.psycopg import Database

worker = waljet.Worker("billing", Database(os.environ["DATABASE_URL"]), concurrency=1, start="first")


@worker.on("order.changed", group=20)
def note(event: waljet.Event, tx: psycopg.Connection) -> None:
    values = [event.data["aggregate"], event.data["version"], Jsonb(dict(event.headers))]
    tx.execute("INSERT INTO effect (consumer, aggregate, version, headers) VALUES ('billing', %s, %s, %s)", values)


waljet.run(worker)
