"""Keeps the table customer_copy equal to the table of customer.sql. It needs DATABASE_URL and NATS_URL.

Create the copy with: CREATE TABLE customer_copy (id bigint PRIMARY KEY, name text NOT NULL)
"""

import os
from typing import Any

import psycopg

import waljet
from waljet.psycopg import Database

worker = waljet.Worker("copy", Database(os.environ["DATABASE_URL"]), start="first")


@worker.on("customer.changed")
def change(event: waljet.Event[Any], tx: psycopg.Connection) -> None:
    tx.execute(
        "INSERT INTO customer_copy VALUES (%(id)s, %(name)s) ON CONFLICT (id) DO UPDATE SET name = excluded.name",
        event.data,
    )


@worker.on("customer.deleted")
def delete(event: waljet.Event[Any], tx: psycopg.Connection) -> None:
    tx.execute("DELETE FROM customer_copy WHERE id = %s", [event.aggregate_id])


worker.run()
