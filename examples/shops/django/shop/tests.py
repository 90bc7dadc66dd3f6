from django.db import connection
from django.test import TestCase

from waljet.testing import Outbox

from . import orders
from .models import Invoice
from .workers import worker


class Billing(TestCase):
    def test_an_order_gets_its_invoice(self) -> None:
        outbox = Outbox(connection)
        order = orders.place("acme", 20)
        outbox.deliver(worker)
        self.assertEqual(Invoice.objects.get(order=order).total, 20)
