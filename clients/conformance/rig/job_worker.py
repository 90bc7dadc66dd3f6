"""The command of `waljet serve` in the tests of long jobs and of poison events."""

import os
import signal
import time
from pathlib import Path

import psycopg

import waljet
from waljet.psycopg import Database

NOTES = Path(os.environ["NOTES"])
EFFECT = "INSERT INTO effect (consumer, aggregate) VALUES (%s, %s)"
worker = waljet.Worker("billing", Database(os.environ["DATABASE_URL"]))


def note_call(event: waljet.Event) -> None:
    with (NOTES / "calls").open("a") as calls:
        print(event.aggregate_id, file=calls)


@worker.on("order.paid")
def bill(event: waljet.Event, tx: psycopg.Connection) -> None:
    tx.execute(EFFECT, [event.type, event.aggregate_id])


@worker.on("order.exported", timeout=600, transaction=False, max_running=2, attempts=1)
def export(event: waljet.Event) -> None:
    note_call(event)
    while not (NOTES / "finish").exists():
        time.sleep(0.1)
    if event.data.get("fails"):
        raise RuntimeError("the disk is full")
    with event.transaction() as tx:
        tx.execute(EFFECT, [event.type, event.aggregate_id])


@worker.on("order.poisoned")
def use_up_the_memory(event: waljet.Event, tx: psycopg.Connection) -> None:
    note_call(event)
    if event.data["kills"] == "container":
        os.kill(int((NOTES / "serve").read_text()), signal.SIGKILL)
    os.kill(os.getpid(), signal.SIGKILL)


worker.run()
