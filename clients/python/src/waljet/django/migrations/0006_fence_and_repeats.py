"""Brings part `consumers` to version 8, and `webhooks` to 5. The script changes only what is older than itself."""

from django.db import migrations

from waljet.django._operations import RunSchema


class Migration(migrations.Migration):
    dependencies = [("waljet", "0005_consumer_streams")]

    operations = [RunSchema()]
