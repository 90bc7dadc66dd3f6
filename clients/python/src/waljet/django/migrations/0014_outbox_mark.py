"""Moves the mark of a new outbox into a row. The script changes only what is older."""

from django.db import migrations

from waljet.django._operations import RunSchema


class Migration(migrations.Migration):
    dependencies = [("waljet", "0013_wait_log")]

    operations = [RunSchema()]
