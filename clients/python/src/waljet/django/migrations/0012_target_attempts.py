"""Adds the attempts of webhooks, backfills, and the aliases of consumers. The script changes only what is older."""

from django.db import migrations

import waljet


class Migration(migrations.Migration):
    dependencies = [("waljet", "0011_id_hashes")]

    # In a list, so that Django does not split it.
    operations = [migrations.RunSQL(sql=[waljet.schema()], reverse_sql=migrations.RunSQL.noop)]
