"""Brings part `consumers` to version 11, `webhooks` to 8, and `timers` to 4. The script changes only what is older."""

from django.db import migrations

from waljet.django._operations import RunSchema


class Migration(migrations.Migration):
    dependencies = [("waljet", "0009_fingerprints")]

    operations = [RunSchema()]
