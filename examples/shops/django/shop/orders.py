from django.db import connection, transaction

import waljet

from .models import Order


@transaction.atomic
def place(customer: str, total: int) -> Order:
    order = Order.objects.create(customer=customer, total=total)
    waljet.publish(connection, "order.created", order.pk, {"total": total}, tenant_id=customer)
    return order


def subscribe(customer: str, url: str) -> None:
    """From now on, the customer gets its own orders as webhooks."""
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO waljet.target (name, tenant_id, url) VALUES (%s, %s, %s)", [customer] * 2 + [url])
