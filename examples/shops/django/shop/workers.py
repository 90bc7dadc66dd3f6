from waljet import Event, Worker
from waljet.django import Database

from .models import Invoice

worker = Worker("billing", Database())


@worker.on("order.created")
def bill(event: Event, tx: object) -> None:
    Invoice.objects.create(order_id=event.aggregate_id, total=event.data["total"])
