"""A consumer that processes its events in groups."""

import os

import psycopg

import waljet
from waljet.psycopg import Database

worker = waljet.Worker("grouped", Database(os.environ["DATABASE_URL"]))


@worker.on("user.seen", group=20)
def note(event: waljet.Event, tx: psycopg.Connection) -> None:
    tx.execute("INSERT INTO effect (consumer) VALUES ('grouped')")


worker.run()
