"""Adds part `timers` to schema waljet. The script changes only what is older than itself."""

from django.db import migrations

from waljet.django._operations import RunSchema


class Migration(migrations.Migration):
    dependencies = [("waljet", "0003_limits")]

    operations = [RunSchema()]
