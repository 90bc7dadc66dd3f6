"""Adds the log of used quotas, and the short path of the claim. The script changes only what is older."""

from django.db import migrations

from waljet.django._operations import RunSchema


class Migration(migrations.Migration):
    dependencies = [("waljet", "0012_target_attempts")]

    operations = [RunSchema()]
