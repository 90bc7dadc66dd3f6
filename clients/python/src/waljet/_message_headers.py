"""For `waljet.testing`: the headers that the relay would send for a row, with its default settings."""

import json
from datetime import UTC, datetime


def headers_of(
    own: str | None,
    *,
    id: str,
    aggregate_type: str,
    aggregate_id: str,
    event_type: str,
    tenant_id: str | None,
    schema_version: int,
    has_payload: bool,
    committed_at: datetime,
    number: int,
) -> dict[str, str]:
    """`own` is the row's column `headers`. A test has no WAL, so only the order of the positions means something."""
    # A number keeps the digits with which it was stored.
    members = json.loads(own or "{}", parse_int=str, parse_float=str)
    headers = {
        name: value if isinstance(value, str) else json.dumps(value)
        for name, value in members.items()
        if value is not None and name.lower() != "aggregate-id"
    }
    taken = {name.lower() for name in headers}
    columns = {
        "Aggregate-Type": aggregate_type,
        "Event-Type": event_type,
        "Schema-Version": str(schema_version),
        "Tenant-Id": tenant_id,
    }
    headers |= {name: value for name, value in columns.items() if value is not None and name.lower() not in taken}
    if not has_payload:
        headers["Waljet-Payload"] = "null"
    return headers | {
        "Nats-Msg-Id": id,
        "Waljet-Position": f"0:1:0/{number:X}:0",
        "Waljet-Commit-Time": committed_at.astimezone(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ"),
        "Waljet-Tenant-Id": tenant_id or "",
        "Aggregate-Id": aggregate_id,
    }
