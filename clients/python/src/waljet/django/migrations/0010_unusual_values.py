"""Brings part `consumers` to version 11, `webhooks` to 8, and `timers` to 4. The script changes only what is older."""

from django.db import migrations

import waljet


class Migration(migrations.Migration):
    dependencies = [("waljet", "0009_fingerprints")]

    # In a list, so that Django does not split it.
    operations = [migrations.RunSQL(sql=[waljet.schema()], reverse_sql=migrations.RunSQL.noop)]
