"""The shop's workers, for today's library and the previous one. The argument is each tenant's quota of mails."""

import os
import sys
from collections.abc import Callable

import psycopg

import waljet
from waljet.psycopg import Database

URL = os.environ["DATABASE_URL"]
billing, shipping, archive = (
    waljet.Worker(name, Database(URL), concurrency=4) for name in ("billing", "shipping", "archive")
)


def effect_of(consumer: str) -> Callable[[waljet.Event, psycopg.Connection], None]:
    def note(event: waljet.Event, tx: psycopg.Connection) -> None:
        tx.execute("INSERT INTO effect (consumer, event_id) VALUES (%s, %s)", [consumer, event.id])

    return note


@billing.on("order.changed")
def bill(event: waljet.Event, tx: psycopg.Connection) -> None:
    if tx.execute("SELECT 1 FROM orders WHERE id = %s AND is_disputed", [event.aggregate_id]).fetchone():
        raise waljet.Rejected("the order is disputed")
    effect_of("billing")(event, tx)
    if event.attempt == 1 and (event.data["aggregate"] + event.data["version"]) % 20 == 0:
        raise ConnectionError("the bank does not answer")


billing.on("cart.abandoned", "report.due")(effect_of("billing"))
shipping.on("order.changed", rate="20/s", burst=5, per="tenant")(effect_of("shipping"))
archive.on("order.changed", group=20)(effect_of("archive"))
# A mail that waits for its quota holds the position back, so only marks protect the later events.
if sys.argv[1] == "unlimited":
    billing.on("mail.requested")(effect_of("mailing"))
else:
    billing.on("mail.requested", rate="1/d", burst=int(sys.argv[1]), per="tenant")(effect_of("mailing"))

with psycopg.connect(URL) as connection, connection.transaction():
    waljet.publish(connection, "report.due", "sales", every=1)

waljet.run(billing, shipping, archive)
