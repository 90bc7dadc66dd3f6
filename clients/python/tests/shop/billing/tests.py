import asyncio
import warnings

from django.db import connection, connections, transaction
from django.test import TestCase, TransactionTestCase

import waljet
from waljet.django import Database
from waljet.django.models import OutboxEvent
from waljet.testing import Outbox

from .workers import worker

BACKEND = "SELECT pg_backend_pid()"
CLAIM = "DECLARE waljet_guard CURSOR WITH HOLD FOR SELECT waljet.refuse_commit()"


class Billing(TestCase):
    def test_an_order_gets_an_invoice(self):
        self.assertEqual(OutboxEvent.objects.count(), 0)
        outbox = Outbox(connection)
        waljet.publish(connection, "basket.ordered", 1, {"total": 5}, alone=True)
        outbox.deliver(worker)
        self.assertEqual(
            [(event.type, event.data) for event in outbox.events()],
            [
                ("basket.ordered", {"total": 5}),
                ("invoice.issued", {"total": 5}),
                ("reminder.set", None),
                ("mail.sent", None),
            ],
        )

    test_and_again_without_the_events_of_the_other_test = test_an_order_gets_an_invoice

    def test_a_timer_fires_unless_it_is_cancelled(self):
        outbox = Outbox(connection)
        with transaction.atomic():
            ids = [waljet.publish(connection, "order.overdue", order, delay=60) for order in (1, 2)]
            self.assertIs(waljet.cancel(connection, "order.overdue", 1), True)
        self.assertEqual([event.id for event in outbox.advance(60)], ids[1:])

    def test_a_missing_atomic_is_noticed_although_the_test_has_a_transaction(self):
        with self.assertWarns(waljet.PublishedAloneWarning):
            waljet.publish(connection, "order.created", 1)
        with warnings.catch_warnings(action="error"), transaction.atomic():
            waljet.publish(connection, "order.created", 2)

    def test_what_fails_in_a_worker_fails_in_a_test(self):
        @transaction.atomic(durable=True)
        def durable(event, tx):
            pass

        async def forgetful(event, tx):
            self.task = asyncio.create_task(OutboxEvent.objects.acount())

        async def impatient(event, tx):
            async def write_in_two_steps():
                await OutboxEvent.objects.acount()
                has_begun.set()
                await asyncio.Event().wait()

            has_begun = asyncio.Event()
            self.task = asyncio.create_task(write_in_two_steps())
            await has_begun.wait()

        unfinished = "before all its statements had ended"
        for handler, message in (durable, "durable atomic block"), (forgetful, unfinished), (impatient, unfinished):
            strict, outbox = waljet.Worker("strict", Database()), Outbox(connection)
            strict.on("order.*")(handler)
            waljet.publish(connection, "order.created", 1, alone=True)
            with self.assertRaisesRegex(RuntimeError, message):
                outbox.deliver(strict)


class Claims(TransactionTestCase):
    databases = "__all__"

    def test_only_the_worker_commits(self):
        self.assertEqual(OutboxEvent.objects.count(), 0)
        with self.assertWarns(waljet.PublishedAloneWarning):
            waljet.publish(connection, "order.alone", 0)
        OutboxEvent.objects.all().delete()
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

    def test_a_function_of_on_commit_that_fails_does_not_stop_those_of_other_events_in_its_group(self):
        database, hooks = Database(), []
        with self.assertLogs("django.db.backends.base", "ERROR"), database.claim(CLAIM) as shared:
            for hook in (lambda: 1 / 0, lambda: hooks.append("committed")):
                with database.for_one_event(shared):
                    transaction.on_commit(hook)
            self.assertEqual(hooks, [])
        self.assertEqual(hooks, ["committed"])

    def test_a_task_cannot_write_after_the_rollback_of_its_transaction(self):
        worker, outbox, has_failed = waljet.Worker("late", Database()), Outbox(connection), asyncio.Event()

        async def write_late():
            await has_failed.wait()
            await OutboxEvent.objects.acreate(aggregate_type="late", aggregate_id="1", event_type="written")

        @worker.on("order.*", transaction=False)
        async def pay(event):
            try:
                async with event.transaction():
                    task = asyncio.create_task(write_late())
                    raise ZeroDivisionError
            finally:
                has_failed.set()
                await asyncio.gather(task, return_exceptions=True)

        waljet.publish(connection, "order.created", 1, alone=True)
        with self.assertRaises(ZeroDivisionError):
            outbox.deliver(worker)
        self.assertEqual([event.type for event in outbox.events()], ["order.created"])

    def test_a_second_database_whose_idle_connection_was_closed_is_connected_again(self):
        handler = Database().adapt(lambda event, tx: Database().execute(connections["reports"], BACKEND))
        first = handler(None, None)
        Database().execute(connection, f"SELECT pg_terminate_backend({first}, 60000)")
        self.assertNotEqual(handler(None, None), first)

    def test_a_worker_that_has_stopped_keeps_no_connection(self):
        database = Database("reports")
        with database.transaction() as tx:
            pass
        asyncio.run(database.close())
        with self.assertRaises(tx.Database.OperationalError):
            tx.connection.cursor().execute(BACKEND)
        tx.close()
