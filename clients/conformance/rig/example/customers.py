"""A program for the container `orders`. It buys until it is killed, and prints each order that was paid."""

import contextlib
import runpy
import time

import psycopg

import waljet

ORDERS_A_SECOND = 10

orders = runpy.run_path("orders.py")
while True:
    time.sleep(1 / ORDERS_A_SECOND)
    # The database can be down, and a failover can lose an order before it is paid.
    with contextlib.suppress(psycopg.Error, waljet.ConnectionLost, ValueError):
        with orders["database"].transaction() as tx:
            order_id = orders["place"](tx, 99)
        with orders["database"].transaction() as tx:
            orders["pay"](tx, order_id)
        print(order_id, flush=True)
