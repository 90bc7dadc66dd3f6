from django.db import connection, transaction
from django.test import TestCase, TransactionTestCase

import waljet
from waljet.django import Database
from waljet.django.models import OutboxEvent
from waljet.testing import Outbox

from .workers import worker

CLAIM = "DECLARE waljet_guard CURSOR WITH HOLD FOR SELECT waljet.refuse_commit()"


class Billing(TestCase):
    def test_an_order_gets_an_invoice(self):
        self.assertEqual(OutboxEvent.objects.count(), 0)
        outbox = Outbox(connection)
        waljet.publish(connection, "basket.ordered", 1, {"total": 5})
        outbox.deliver(worker)
        self.assertEqual(
            [(event.type, event.data) for event in outbox.events()],
            [("basket.ordered", {"total": 5}), ("invoice.issued", {"total": 5}), ("reminder.set", None)],
        )

    test_and_again_without_the_events_of_the_other_test = test_an_order_gets_an_invoice


class Claims(TransactionTestCase):
    def test_only_the_worker_commits(self):
        self.assertEqual(OutboxEvent.objects.count(), 0)
        hooks = []
        with self.assertRaisesRegex(RuntimeError, "has ended its transaction"), Database().claim(CLAIM) as tx:
            transaction.on_commit(lambda: hooks.append("rolled back"))
            tx.cursor().execute("ROLLBACK")
            waljet.publish(tx, "order.lost", 1)
        with self.assertRaises(transaction.TransactionManagementError), Database().claim(CLAIM) as tx:
            waljet.publish(tx, "order.lost", 2)
            transaction.set_rollback(True)
        with self.assertRaises(waljet.ConnectionLost), Database().claim(CLAIM) as tx:
            tx.cursor().execute("SELECT pg_terminate_backend(pg_backend_pid())")
        with Database().claim(CLAIM) as tx:
            transaction.on_commit(lambda: hooks.append("committed"))
            waljet.publish(tx, "order.kept", 3)
        self.assertEqual([str(event) for event in OutboxEvent.objects.all()], ["order.kept of 3"])
        self.assertEqual(hooks, ["committed"])

    test_and_again_without_the_events_of_the_other_test = test_only_the_worker_commits
