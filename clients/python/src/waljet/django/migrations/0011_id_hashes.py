"""Brings part `consumers` to version 12, `webhooks` to 9, and `timers` to 5. The script changes only what is older."""

from django.db import migrations

import waljet


class Migration(migrations.Migration):
    dependencies = [("waljet", "0010_unusual_values")]

    # In a list, so that Django does not split it.
    operations = [migrations.RunSQL(sql=[waljet.schema()], reverse_sql=migrations.RunSQL.noop)]
