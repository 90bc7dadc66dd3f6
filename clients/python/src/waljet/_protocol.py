"""The messages between worker and dispatcher. docs/contributing/worker-protocol.md describes them."""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from ._checks import DAY
from ._event import Event
from ._handler import OVERTIME, Handler
from ._settings import DEFAULT_SILENCE, Settings
from ._task import Answer, Consumer, Task

# The least revision of a dispatcher. One with a lower revision would silently ignore options, such as a rate.
REVISION = 6


class Requests:
    """Writes requests. What is the same in all of them is encoded once."""

    def __init__(self, worker: str, handlers: Sequence[Handler], settings: Settings) -> None:
        self._encode = json.JSONEncoder(separators=(",", ":"), check_circular=False).encode
        head: dict[str, object] = {"worker": worker, "handlers": [_offer(handler) for handler in handlers]}
        head |= settings.retries.members_of_request()
        if settings.fair:
            head["fair"] = True
        if settings.max_silence != DEFAULT_SILENCE:
            head["max_silence_ms"] = round(settings.max_silence * 1000)
        self._head = self._encode(head)[:-1] + ","

    def write(self, concurrency: int, working: list[str], answers: list[Answer]) -> bytes:
        rest = self._encode({"concurrency": concurrency, "working": working, "answers": answers})
        return (self._head + rest[1:]).encode()


@dataclass(slots=True)
class Reply:
    tasks: list[Task]
    declare: bool
    recall: bool
    error: str | None
    revision: int
    revoked: list[str]


def read_reply(body: bytes, consumer: Consumer, handlers: Sequence[Handler]) -> Reply:
    end = body.find(b"\n")
    head = json.loads(body if end < 0 else body[:end])
    tasks, offset = [], end + 1
    for task in head.get("tasks", ()):
        events = []
        for event in task["events"]:
            events.append(_event(event, body[offset : offset + event["size"]]))
            offset += event["size"]
        tasks.append(Task(consumer, task["id"], task["ticket"], handlers[task["handler"]], events))
    return Reply(
        tasks,
        head.get("declare", False),
        head.get("recall", False),
        head.get("error"),
        head.get("revision", 1),
        head.get("revoked", []),
    )


def _offer(handler: Handler) -> dict[str, object]:
    timeout = handler.timeout if handler.transaction else min(handler.timeout + OVERTIME, DAY)
    offer: dict[str, object]
    offer = {"types": [handler.pattern], "timeout_ms": round(timeout * 1000), "batch": handler.batch or 1}
    if handler.group:
        offer["group"] = handler.group
    offer |= handler.limits.given() | handler.retries.given() | handler.after_failure.given()
    return offer | ({"name": handler.name} if handler.name != handler.pattern else {})


def _event(fields: dict[str, Any], payload: bytes) -> Event:
    return Event(
        id=fields["id"],
        type=fields["type"],
        aggregate_type=fields["aggregate_type"] or "",
        aggregate_id=fields["aggregate_id"] or "",
        tenant_id=fields["tenant_id"],
        schema_version=fields["schema_version"] or 1,
        payload=payload,
        headers=fields["headers"],
        committed_at=_time(fields["committed_at"]),
        attempt=fields["attempt"],
        is_last_attempt=fields.get("is_last_attempt", False),
    )


def _time(text: str | None) -> datetime | None:
    # Any publisher can set the header, and one such message must not hide the other tasks of its reply.
    try:
        return datetime.fromisoformat(text) if text else None
    except ValueError:
        return None
