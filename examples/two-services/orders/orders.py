"""The service for orders. It sells, writes invoices, and follows what the service for shipping does."""

import logging
import os
import sys

import psycopg

import waljet
from waljet.psycopg import Database

Transaction = psycopg.Connection[psycopg.rows.TupleRow]

database = Database(os.environ["DATABASE_URL"])
# The servers are in NATS_URL. With an inbox of its own, no other service can read the tasks of these workers.
nats = {"user": "orders-worker", "password": os.environ["NATS_PASSWORD"], "inbox_prefix": "_ORDERS_WORKERS"}

tracking = waljet.Worker("tracking", database, nats=nats, stream="SHIPPING")
billing = waljet.Worker("billing", database, nats=nats)


@tracking.on("shipment.*")
def track(event: waljet.Event, tx: Transaction) -> None:
    order_id = event.aggregate_id
    tx.execute("INSERT INTO tracking (event_id, order_id, step) VALUES (%s, %s, %s)", [event.id, order_id, event.type])
    if event.type == "shipment.dispatched":
        waljet.publish(tx, "order.shipped", order_id, {"order": order_id})


@billing.on("order.paid")
def bill(event: waljet.Event, tx: Transaction) -> None:
    values = [event.id, event.aggregate_id, event.data["total"]]
    tx.execute("INSERT INTO invoice (event_id, order_id, total) VALUES (%s, %s, %s)", values)


def place(tx: Transaction, total: int) -> str:
    [(order_id,)] = tx.execute("INSERT INTO orders (total) VALUES (%s) RETURNING id::text", [total])
    waljet.publish(tx, "order.placed", order_id, {"total": total})
    return str(order_id)


def pay(tx: Transaction, order_id: str) -> None:
    [(total,)] = tx.execute("UPDATE orders SET is_paid = true WHERE id = %s RETURNING total", [order_id])
    waljet.publish(tx, "order.paid", order_id, {"total": total})


def subscribe(tx: Transaction, customer: str, url: str) -> None:
    # A real service lists its public types in a migration.
    tx.execute("INSERT INTO waljet.public_event_type (pattern) VALUES ('order.shipped') ON CONFLICT DO NOTHING")
    tx.execute("INSERT INTO waljet.target (name, url, events) VALUES (%s, %s, '{order.shipped}')", [customer, url])


def main() -> None:
    match sys.argv[1:]:
        case ["work"]:
            logging.basicConfig(level=logging.INFO)
            waljet.run(tracking, billing)
        case ["buy", total]:
            with database.transaction() as tx:
                order_id = place(tx, int(total))
            with database.transaction() as tx:
                pay(tx, order_id)
            print(order_id)
        case ["subscribe", customer, url]:
            with database.transaction() as tx:
                subscribe(tx, customer, url)
        case _:
            sys.exit("usage: orders.py work | buy TOTAL | subscribe CUSTOMER URL")


if __name__ == "__main__":
    main()
