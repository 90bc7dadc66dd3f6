"""Publish events in your PostgreSQL transaction, and handle each once and in order, in any number of processes.

    worker = waljet.Worker("billing", Database(os.environ["DATABASE_URL"]))

    @worker.on("order.created")
    def bill(event, tx):
        tx.execute("INSERT INTO invoice (order_id) VALUES (%s)", [event.aggregate_id])

    worker.run()

`Database` is in `waljet.psycopg`, `waljet.sqlalchemy` and `waljet.django`. `waljet.testing` is for unit tests.
"""

from ._adapter import Adapter
from ._errors import ConnectionLost, PublishedAloneWarning, Rejected, WorkerError
from ._event import Event
from ._publish import cancel, publish, publish_many
from ._retry_later import RetryLater
from ._row import NewEvent
from ._schema import schema
from ._worker import Worker, run

__all__ = [
    "Adapter",
    "ConnectionLost",
    "Event",
    "NewEvent",
    "PublishedAloneWarning",
    "Rejected",
    "RetryLater",
    "Worker",
    "WorkerError",
    "cancel",
    "publish",
    "publish_many",
    "run",
    "schema",
]
