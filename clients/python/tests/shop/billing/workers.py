from django.db import transaction

import waljet
from waljet.django import Database
from waljet.django.models import OutboxEvent

worker = waljet.Worker("django-shop", Database())


@worker.on("basket.ordered")
def bill(event, tx):
    waljet.publish(tx, "invoice.issued", event.aggregate_id, event.data)
    transaction.on_commit(lambda: print("billed", event.aggregate_id, flush=True))


@worker.on("invoice.issued")
async def remind(event, tx):
    await OutboxEvent.objects.acreate(aggregate_type="reminder", aggregate_id=event.aggregate_id, event_type="set")
