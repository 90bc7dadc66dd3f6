"""Adds the attempts of webhooks, backfills, and the aliases of consumers. The script changes only what is older."""

from django.db import migrations

from waljet.django._operations import RunSchema


class Migration(migrations.Migration):
    dependencies = [("waljet", "0011_id_hashes")]

    operations = [RunSchema()]
