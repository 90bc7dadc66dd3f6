"""Warns of an event that the stream cannot store. `waljet init` notes the limit in the comment of schema waljet."""

import json
from collections.abc import Mapping, Sequence

from ._log import warn_once
from ._statement import Rows

type OutboxRow = Mapping[str, str | None]

# Only a longer payload is worth a statement.
ORDINARY_LENGTH = 32 * 1024
# The relay's own headers have at least so many bytes.
HEADER_BYTES = 200

# 0 if no limit is known. It needs no privilege, and works without the schema.
READ_LIMIT = """SELECT CAST(coalesce(max(CAST(mark[1] AS bigint)), 0) AS text) FROM regexp_matches(
obj_description(to_regnamespace('waljet'), 'pg_namespace'), 'waljet.max_message [^ ]+ ([0-9]{1,15})', 'g') mark"""


def large_ones(events: Sequence[OutboxRow]) -> list[OutboxRow]:
    return [event for event in events if len(event["payload"] or "") > ORDINARY_LENGTH]


def warn_of_too_large(events: Sequence[OutboxRow], result: Rows) -> None:
    """`result` is that of `READ_LIMIT`."""
    limit = int(result[0][0]) if result else 0
    for event in events:
        if limit and _exceeds(event["payload"] or "", limit - HEADER_BYTES):
            warn_once(
                f"an event {event['aggregate_type']}.{event['event_type']} is too large for the stream, whose limit is "
                f"{limit} bytes with all headers. It becomes a dead letter, for which the later events of its "
                "aggregate wait. Store the content elsewhere, and publish its id. If you have raised max_payload of "
                "NATS, run: waljet init"
            )


def _exceeds(payload: str, limit: int) -> bool:
    """PostgreSQL writes the same blanks as Python, but does not escape what is not ASCII."""
    return len(payload) > limit and len(json.dumps(json.loads(payload), ensure_ascii=False).encode()) > limit
