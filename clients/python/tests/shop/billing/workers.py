import threading

from django.db import transaction

import waljet
from waljet.django import Database
from waljet.django.models import OutboxEvent

worker = waljet.Worker("django-shop", Database())


@worker.on("basket.ordered")
def bill(event, tx):
    waljet.publish(tx, "invoice.issued", event.aggregate_id, event.data)
    transaction.on_commit(lambda: print("billed", event.aggregate_id, flush=True))
    if event.data == "with a bad hook":
        transaction.on_commit(lambda: 1 / 0)


@worker.on("invoice.issued")
async def remind(event, tx):
    await OutboxEvent.objects.acreate(aggregate_type="reminder", aggregate_id=event.aggregate_id, event_type="set")


@worker.on("reminder.set", transaction=False)
async def send(event):
    async with event.transaction():
        await OutboxEvent.objects.acreate(aggregate_type="mail", aggregate_id=event.aggregate_id, event_type="sent")
        # Handlers can share a client only if they share the event loop, which `run` has in the main thread.
        print("in the worker's loop:", threading.current_thread() is threading.main_thread(), flush=True)
