"""Brings part `timers` to version 3. The script changes only what is older."""

from django.db import migrations

from waljet.django._operations import RunSchema


class Migration(migrations.Migration):
    dependencies = [("waljet", "0007_checked_values")]

    operations = [RunSchema()]
