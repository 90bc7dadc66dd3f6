"""Brings part `consumers` to version 8, and `webhooks` to 5. The script changes only what is older than itself."""

from django.db import migrations

import waljet


class Migration(migrations.Migration):
    dependencies = [("waljet", "0005_consumer_streams")]

    # In a list, so that Django does not split it.
    operations = [migrations.RunSQL(sql=[waljet.schema()], reverse_sql=migrations.RunSQL.noop)]
