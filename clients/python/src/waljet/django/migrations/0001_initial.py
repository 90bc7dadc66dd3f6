"""Creates the outbox, and what workers and webhooks need. Going back removes nothing: events may still wait there."""

import uuid

from django.db import migrations, models
from django.db.models.functions import Now

from waljet.django._operations import RunSchema


class Migration(migrations.Migration):
    initial = True

    operations = [
        RunSchema(
            state_operations=[
                migrations.CreateModel(
                    name="OutboxEvent",
                    fields=[
                        ("id", models.UUIDField(primary_key=True, default=uuid.uuid4, editable=False, serialize=False)),
                        ("aggregate_type", models.TextField()),
                        ("aggregate_id", models.TextField()),
                        ("event_type", models.TextField()),
                        ("payload", models.JSONField(null=True, blank=True)),
                        ("headers", models.JSONField(default=dict, blank=True)),
                        ("tenant_id", models.TextField(null=True, blank=True)),
                        ("schema_version", models.IntegerField(default=1)),
                        ("created_at", models.DateTimeField(db_default=Now(), editable=False)),
                    ],
                    options={"db_table": "outbox"},
                ),
            ],
        ),
    ]
