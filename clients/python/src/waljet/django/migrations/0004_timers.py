"""Adds part `timers` to schema waljet. The script changes only what is older than itself."""

from django.db import migrations

import waljet


class Migration(migrations.Migration):
    dependencies = [("waljet", "0003_limits")]

    # In a list, so that Django does not split it.
    operations = [migrations.RunSQL(sql=[waljet.schema()], reverse_sql=migrations.RunSQL.noop)]
