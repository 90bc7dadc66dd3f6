"""A mistake that changes the event is refused. A call that only looks like one gets a warning."""

import asyncio
from datetime import datetime, timedelta, timezone

import psycopg
import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

import waljet
from waljet.psycopg import Database

LIMITS = "COMMENT ON SCHEMA waljet IS '[waljet.max_message a: 9] [waljet.max_message b: 100000]'"
LARGE = "x" * 100_000


def test_an_event_that_no_stream_can_store(url: str, warned) -> None:
    async def publish_async() -> None:
        engine = create_async_engine(url.replace("://", "+asyncpg://"), poolclass=sa.NullPool)
        async with engine.begin() as tx:
            await waljet.publish_many(tx, [{"type": "scan.async", "aggregate_id": 1, "data": LARGE}])

    with psycopg.connect(url) as tx:
        waljet.publish(tx, "scan.unknown", 1, LARGE)
        tx.execute(LIMITS)
        waljet.publish(tx, "scan.fits", 1, "é" * 49_000)
        assert warned() == ""
        waljet.publish(tx, "scan.later", 1, "é" * 50_000, delay=5)
        assert "scan.later is too large for the stream, whose limit is 100000 bytes" in warned()
    asyncio.run(publish_async())
    assert "scan.async is too large" in warned()


def test_a_type_or_a_time_that_means_something_else(url: str, warned) -> None:
    as_of_pytz = datetime(2999, 1, 1, tzinfo=timezone(timedelta(minutes=53), "LMT"))
    with psycopg.connect(url) as tx:
        for kind, options, words in [
            ("order.>", {}, "wildcard"),
            ("order.Order.created", {}, "first part once"),
            ("order.created", {"headers": {"Event-Type": "paid"}}, "changes the type"),
            (" order.created", {}, "white space"),
            ("order.late", {"at": as_of_pytz}, "pytz"),
            ("invoice.due", {"every": "1M"}, "M means minutes"),
        ]:
            with pytest.raises(ValueError, match=words):
                waljet.publish(tx, kind, 1, **options)
        waljet.publish(tx, "order.late", 1, delay=86_400_000)
        assert "1000 days" in warned()
        waljet.publish(tx, "order.order", 1, headers={"Event-Type": "order"}, every="1 Month")
        waljet.publish(tx, "order.orders.a>b", 1, delay=timedelta(seconds=30_000))
        assert warned() == ""


def test_milliseconds_and_a_handler_after_the_declaration(url: str, warned) -> None:
    assert waljet.RetryLater(60_000).seconds == 60_000 and "not milliseconds" in warned()
    worker = waljet.Worker("billing", Database(url), timeout=30_000, start="new")
    worker.on("order.created")(lambda event, tx: None)
    assert "timeout is 30000, which means 8:20:00" in warned()
    worker.declare()
    worker.on("order.paid", timeout=5)(lambda event, tx: None)
    assert "order.paid after declare()" in warned()
