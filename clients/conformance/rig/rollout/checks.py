"""Compares the committed events with the stream, the effects and the webhooks."""

import asyncio
import re
from collections import Counter
from collections.abc import Sequence

import nats

from ..process import PATIENCE
from ..programs import CLIENTS
from ..serve import Installation, Target

AGGREGATE_TYPES = {
    "billing": ["order", "cart", "report"],
    "shipping": ["order"],
    "archive": ["order"],
    "mailing": ["mail"],
}
COMMITTED = """
    SELECT id::text, aggregate_type || '/' || aggregate_id FROM outbox WHERE coalesce(aggregate_type = ANY (%s), true)
    ORDER BY payload -> 'version', headers ->> 'Waljet-Due-Time'"""


class Stream:
    """The id at each sequence, from all stores that were read. A built-in store has only the newest events."""

    def __init__(self) -> None:
        self._ids: dict[int, str] = {}

    def read(self, url: str) -> None:
        asyncio.run(self._read(url))

    def check(self, shop: Installation) -> None:
        assert max(self._ids) == shop.count("outbox")
        stored = [event_id for _, event_id in sorted(self._ids.items())]
        # On a very slow machine, some events may have been only in a store that had ended before it was read again.
        _compare("the stream", stored, {id: key for id, key in shop.sql(COMMITTED, [None]) if id in stored})

    async def _read(self, url: str) -> None:
        async with await nats.connect(url) as client:
            jetstream = client.jetstream(timeout=PATIENCE)
            state = (await jetstream.stream_info("OUTBOX")).state
            messages = await jetstream.subscribe("outbox.>", ordered_consumer=True, headers_only=True)
            for sequence in range(state.first_seq, state.last_seq + 1):
                event_id = ((await messages.next_msg(PATIENCE)).headers or {})["Nats-Msg-Id"]
                assert self._ids.setdefault(sequence, event_id) == event_id, f"sequence {sequence} has another event"


def schema_is_todays(shop: Installation) -> None:
    for part in "relay", "inbox", "consumers", "webhooks", "timers":
        definitions = (CLIENTS.parent / f"schema/{part}.sql").read_text()
        [version] = re.findall(rf"FUNCTION waljet\.{part}_version\(OUT[^;]*SELECT (\d+)", definitions)
        assert shop.sql(f"SELECT version FROM waljet.{part}_version()") == [(int(version),)], part


def timers_have_fired_once(shop: Installation) -> None:
    carts = shop.sql("SELECT aggregate_id::int FROM outbox WHERE aggregate_type = 'cart' ORDER BY 1")
    assert carts == shop.sql("SELECT id FROM cart ORDER BY id")
    times = shop.sql("SELECT headers ->> 'Waljet-Due-Time' FROM outbox WHERE aggregate_type = 'report'")
    assert len(times) == len(set(times))


def effects_are_the_events(shop: Installation) -> None:
    for consumer, types in AGGREGATE_TYPES.items():
        effects = shop.sql("SELECT event_id::text FROM effect WHERE consumer = %s ORDER BY n", [consumer])
        _compare(consumer, [event_id for (event_id,) in effects], dict(shop.sql(COMMITTED, [types])))


def webhooks_are_the_orders(shop: Installation, target: Target) -> None:
    requests = [headers["webhook-id"] for headers, _ in target.requests]
    _compare(target.url, requests, dict(shop.sql(COMMITTED, [["order"]])))


def _compare(reader: str, found: Sequence[str], aggregates: dict[str, str]) -> None:
    """`aggregates` has the aggregate of each committed event, in their order."""
    missing, additional = aggregates.keys() - found, Counter(found) - Counter(aggregates.keys())
    assert not (missing or additional), f"{reader} lacks {missing}, and has too many of {additional}"
    by_aggregate = aggregates.__getitem__
    assert sorted(found, key=by_aggregate) == sorted(aggregates, key=by_aggregate), f"{reader} has another order"
