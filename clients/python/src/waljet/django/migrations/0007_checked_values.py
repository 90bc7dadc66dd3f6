"""Brings part `consumers` to version 9, `webhooks` to 6, and `timers` to 2. The script changes only what is older."""

from django.db import migrations

import waljet


class Migration(migrations.Migration):
    dependencies = [("waljet", "0006_fence_and_repeats")]

    # In a list, so that Django does not split it.
    operations = [migrations.RunSQL(sql=[waljet.schema()], reverse_sql=migrations.RunSQL.noop)]
