"""The outbox table, to look at it. `waljet.publish` writes its rows."""

import uuid

from django.db import models
from django.db.models.functions import Now


class OutboxEvent(models.Model):
    """A row of the outbox. The columns `seq` and `xid` are left out, because only the database may write them."""

    id = models.UUIDField(primary_key=True, default=uuid.uuid4, editable=False)
    aggregate_type = models.TextField()
    aggregate_id = models.TextField()
    event_type = models.TextField()
    payload = models.JSONField(null=True, blank=True)
    headers = models.JSONField(default=dict, blank=True)
    tenant_id = models.TextField(null=True, blank=True)
    schema_version = models.IntegerField(default=1)
    created_at = models.DateTimeField(db_default=Now(), editable=False)

    class Meta:
        db_table = "outbox"

    def __str__(self) -> str:
        return f"{self.aggregate_type}.{self.event_type} of {self.aggregate_id}"
