"""Brings part `consumers` to version 10, and `webhooks` to 7. The script changes only what is older."""

from django.db import migrations

from waljet.django._operations import RunSchema


class Migration(migrations.Migration):
    dependencies = [("waljet", "0008_timer_schedules")]

    operations = [RunSchema()]
