"""A worker for the tests of `waljet test-consumer`. With the argument "beside", it is wrong on purpose."""

import os
import sys

import psycopg
import waljet
from waljet.psycopg import Database

INSERT = "INSERT INTO invoice (event_id, order_id) VALUES (%s, %s)"
worker = waljet.Worker("billing", Database(os.environ["DATABASE_URL"]), concurrency=4)


@worker.on("order.created")
def bill(event: waljet.Event, tx: psycopg.Connection) -> None:
    if "beside" in sys.argv:
        with psycopg.connect(os.environ["DATABASE_URL"]) as own:
            own.execute(INSERT, [event.id, event.aggregate_id])
    else:
        tx.execute(INSERT, [event.id, event.aggregate_id])


# A developer's database has an older consumer of these events, which must not pause this one.
with psycopg.connect(os.environ["DATABASE_URL"]) as setup:
    setup.execute("SELECT waljet.add_consumer('older', '{order.*}', 'new')")
    setup.execute("UPDATE waljet.consumer_declaration SET first_declared_at = now() - interval '1 h' WHERE name = 'older'")

worker.run()
