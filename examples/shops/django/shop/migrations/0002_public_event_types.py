from django.db import migrations


class Migration(migrations.Migration):
    """Customers may get the events of orders as webhooks, and no others."""

    dependencies = [("shop", "0001_initial"), ("waljet", "0015_public_event_types")]

    operations = [migrations.RunSQL("INSERT INTO waljet.public_event_type (pattern) VALUES ('order.*')")]
