"""Brings part `consumers` of schema waljet to version 6. The script changes only what is older than itself."""

from django.db import migrations

from waljet.django._operations import RunSchema


class Migration(migrations.Migration):
    dependencies = [("waljet", "0002_claim_names")]

    operations = [RunSchema()]
