"""Brings part `consumers` to version 9, `webhooks` to 6, and `timers` to 2. The script changes only what is older."""

from django.db import migrations

from waljet.django._operations import RunSchema


class Migration(migrations.Migration):
    dependencies = [("waljet", "0006_fence_and_repeats")]

    operations = [RunSchema()]
