"""Brings part `consumers` to version 12, `webhooks` to 9, and `timers` to 5. The script changes only what is older."""

from django.db import migrations

from waljet.django._operations import RunSchema


class Migration(migrations.Migration):
    dependencies = [("waljet", "0010_unusual_values")]

    operations = [RunSchema()]
