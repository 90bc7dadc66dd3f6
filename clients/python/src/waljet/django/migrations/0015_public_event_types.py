"""Adds the public event types, and the other changes of release 0.8.0. The script changes only what is older."""

from django.db import migrations

from waljet.django._operations import RunSchema


class Migration(migrations.Migration):
    dependencies = [("waljet", "0014_outbox_mark")]

    operations = [RunSchema()]
