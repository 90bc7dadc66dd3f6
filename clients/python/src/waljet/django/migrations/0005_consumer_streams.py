"""Brings part `consumers` of schema waljet to version 7. The script changes only what is older than itself."""

from django.db import migrations

from waljet.django._operations import RunSchema


class Migration(migrations.Migration):
    dependencies = [("waljet", "0004_timers")]

    operations = [RunSchema()]
