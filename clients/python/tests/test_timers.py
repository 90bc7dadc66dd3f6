"""Timers as the library sets and cancels them, and the time that passes for them in a unit test."""

import asyncio
import contextlib
import inspect
from collections.abc import AsyncIterator, Iterator
from datetime import UTC, date, datetime, timedelta, timezone
from zoneinfo import ZoneInfo

import asyncpg
import psycopg
import pytest
import sqlalchemy as sa
from psycopg.rows import dict_row
from rig.servers import Postgres
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import waljet
from waljet.psycopg import Database
from waljet.testing import AsyncOutbox, Outbox

HOUR = 3600
DAY = 24 * HOUR


@pytest.fixture
def tx(url: str) -> Iterator[psycopg.Connection]:
    with contextlib.closing(psycopg.connect(url)) as connection:
        yield connection


@contextlib.asynccontextmanager
async def transaction(url: str, library: str) -> AsyncIterator[object]:
    """It is rolled back."""
    match library.split():
        case ["psycopg"]:
            with contextlib.closing(psycopg.connect(url, row_factory=dict_row)) as connection:
                yield connection
        case ["Session"]:
            with Session(sa.create_engine(url.replace("://", "+psycopg://"), poolclass=sa.NullPool)) as session:
                yield session
        case ["AsyncSession", driver]:
            engine = create_async_engine(url.replace("://", f"+{driver}://"), poolclass=sa.NullPool)
            async with AsyncSession(engine) as session:
                yield session
        case ["AsyncConnection"]:
            connection = await psycopg.AsyncConnection.connect(url)
            yield connection
            await connection.close()
        case ["asyncpg"]:
            connection = await asyncpg.connect(url)
            await connection.execute("BEGIN")
            yield connection
            await connection.close()


async def result(value):
    return await value if inspect.isawaitable(value) else value


def test_each_library_sets_replaces_and_cancels_timers_in_its_transaction(url: str) -> None:
    new_year = datetime(2100, 1, 1, tzinfo=timezone(timedelta(hours=5, minutes=30)))
    details = {"tenant_id": 7, "schema_version": 2, "headers": {"Note": "50% :off"}}

    async def play(library: str) -> None:
        async with transaction(url, library) as tx:
            outbox = await AsyncOutbox.create(tx) if "sync" in library else Outbox(tx)
            await result(waljet.publish(tx, "order.overdue", 42, {"name": "Zoë"}, delay=0, tenant_id=7))
            first = await result(waljet.publish(tx, "order.overdue", 42, {"name": "Zoë"}, delay=1.5, **details))
            kept = waljet.publish(tx, "order.overdue", 42, delay=timedelta(1), replace=False, tenant_id=7)
            assert await result(kept) == first
            second = await result(waljet.publish(tx, "order.overdue", 42, at=new_year, key="50% :last"))
            timers = await result(outbox.timers())
            assert [(timer.id, timer.key) for timer in timers] == [(first, ""), (second, "50% :last")]
            assert timers[1].due_at == new_year and await result(outbox.events()) == []

            assert await result(outbox.advance(1)) == []
            [event] = await result(outbox.advance(0.5))
            assert (event.id, event.type, event.aggregate_id) == (first, "order.overdue", "42")
            assert (event.data, event.tenant_id, event.schema_version) == ({"name": "Zoë"}, "7", 2)
            assert event.headers.items() >= details["headers"].items()
            assert await result(waljet.cancel(tx, "order.overdue", 42)) is False
            assert await result(waljet.cancel(tx, "order.overdue", 42, key="50% :last")) is True
            await result(waljet.publish(tx, "report.due", 1, every="1 day", zone="Europe/Berlin", tenant_id=7))
            assert len(await result(outbox.advance(50 * HOUR))) == 2
            assert await result(waljet.cancel(tx, "report.due", 1, tenant_id=7)) is True
            await result(waljet.publish(tx, "order.overdue", "rolled back", delay=0))

    for library in "psycopg", "Session", "AsyncSession psycopg", "AsyncSession asyncpg", "AsyncConnection", "asyncpg":
        asyncio.run(play(library))
    with psycopg.connect(url) as other:
        assert other.execute("SELECT * FROM waljet.timer").fetchall() == []


def test_a_delay_counts_from_the_call_on_the_databases_clock(tx) -> None:
    """Half a year in days would be an hour more or less in this time zone."""
    tx.execute("SET TimeZone = 'Europe/Berlin'")
    outbox = Outbox(tx)
    for delay in timedelta(days=120), timedelta(days=240), timedelta(days=36_525):
        [before] = tx.execute("SELECT clock_timestamp()").fetchone()
        waljet.publish(tx, "order.overdue", 1, delay=delay)
        [after] = tx.execute("SELECT clock_timestamp()").fetchone()
        assert before <= outbox.timers()[0].due_at.astimezone(UTC) - delay <= after


def test_mistakes_are_refused_at_the_call(url: str, tx) -> None:
    for options, message in [
        ({"at": datetime(2100, 1, 1)}, "has no time zone"),
        ({"at": date(2100, 1, 1)}, "expected a datetime"),
        *(({"delay": delay}, "expected seconds") for delay in (-1, timedelta(-1), float("nan"), float("inf"), True)),
        ({"delay": 0, "at": datetime.now(UTC)}, "both delay and at"),
        ({"key": ""}, "add delay or at"),
        ({"replace": True}, "add delay or at"),
        ({"delay": 1, "replace": "no"}, "expected True or False"),
        ({"delay": 1, "key": "a\nb"}, "line break"),
        ({"delay": 1, "table": "billing.outbox"}, "has a table"),
        ({"delay": 1, "headers": {"Status": "late"}}, "reserved"),
    ]:
        with pytest.raises((TypeError, ValueError), match=message):
            waljet.publish(tx, "order.overdue", 1, **options)
    with pytest.raises(TypeError, match="event 0 is a timer"):
        waljet.publish_many(tx, [{"type": "order.overdue", "aggregate_id": 1, "delay": 1}])
    with pytest.raises(ValueError, match="save or flush"):
        waljet.cancel(tx, "order.overdue", None)
    assert tx.info.transaction_status.name == "IDLE"
    with psycopg.connect(url, autocommit=True) as alone:
        with pytest.raises(waljet.PublishedAloneWarning):
            waljet.publish(alone, "order.overdue", 1, delay=1)
        assert not waljet.cancel(alone, "order.overdue", 1)


def test_a_missing_privilege_or_function_names_the_command(postgres: Postgres, url: str) -> None:
    producer = url.replace("shop@", "producer@")

    async def expect(hint: str) -> None:
        for library in "psycopg", "Session", "asyncpg":
            for call, options in (waljet.publish, {"delay": 1}), (waljet.cancel, {}):
                async with transaction(producer, library) as tx:
                    with pytest.raises(Exception, match=hint):
                        await result(call(tx, "order.overdue", 1, **options))

    with psycopg.connect(postgres.url(), autocommit=True) as superuser:
        superuser.execute("CREATE ROLE producer LOGIN")
    with psycopg.connect(url, autocommit=True) as owner:
        owner.execute("GRANT SELECT, INSERT ON outbox TO producer; REVOKE ALL ON SCHEMA waljet FROM PUBLIC")
        asyncio.run(expect("waljet init --timers --producer ROLE"))

        owner.execute("GRANT USAGE ON SCHEMA waljet TO producer")
        owner.execute("GRANT SELECT, INSERT, UPDATE, DELETE ON waljet.timer TO producer")
        with contextlib.closing(psycopg.connect(producer)) as tx:
            outbox = Outbox(tx)
            waljet.publish(tx, "order.overdue", 1, delay=1)
            assert len(outbox.advance(1)) == 1

        functions = "SELECT oid::regprocedure::text FROM pg_proc WHERE proname IN ('schedule', 'cancel')"
        for (function,) in owner.execute(functions).fetchall():
            owner.execute(f"DROP FUNCTION {function}".encode())
        asyncio.run(expect("current schema; .* waljet init"))


def test_time_passes_in_steps_and_handlers_can_set_and_cancel_timers(tx) -> None:
    worker = waljet.Worker("reminders", Database())

    @worker.on("order.created", "order.reminded")
    def remind_tomorrow(event, tx):
        waljet.publish(tx, "order.reminded", event.aggregate_id, delay=DAY)

    @worker.on("order.abandoned")
    def give_up(event, tx):
        assert waljet.cancel(tx, "order.reminded", event.aggregate_id)

    def fired(seconds: float) -> list[str]:
        return [f"{event.type.partition('.')[2]} {event.aggregate_id}" for event in outbox.advance(seconds, worker)]

    waljet.publish(tx, "order.reminded", "of an earlier test", delay=0)
    outbox = Outbox(tx)
    waljet.publish(tx, "order.created", 1)
    waljet.publish(tx, "order.abandoned", 1, at=datetime.now(UTC) + timedelta(days=3.5))
    assert fired(23 * HOUR) == []
    waljet.publish(tx, "order.created", 2)
    assert fired(HOUR) == ["reminded 1"]
    assert [timer.aggregate_id for timer in outbox.timers()] == ["2", "1", "1"]
    assert fired(3 * DAY) == ["reminded 2", "reminded 1", "reminded 2", "reminded 1", "abandoned 1", "reminded 2"]


def test_a_nightly_job_runs_once_in_each_step_and_a_loop_is_an_error(tx, monkeypatch: pytest.MonkeyPatch) -> None:
    worker, outbox, tonight = waljet.Worker("jobs", Database()), Outbox(tx), datetime.now(UTC) + timedelta(hours=1)
    worker.on("report.due")(lambda event, tx: waljet.publish(tx, "report.due", "sales", at=tonight))
    worker.on("loop.due")(lambda event, tx: waljet.publish(tx, "loop.due", 1, delay=0))
    waljet.publish(tx, "report.due", "sales", at=tonight)
    assert [len(outbox.advance(seconds, worker)) for seconds in (DAY, 60, DAY)] == [1, 0, 1]

    monkeypatch.setattr(waljet._clock, "MOST_REPEATS", 3)
    waljet.publish(tx, "loop.due", 1)
    with pytest.raises(RuntimeError, match=r"loop\.due of 1 has fired 3 times"):
        outbox.advance(0, worker)


def test_a_repeating_timer_fires_at_each_of_its_times_for_each_tenant(tx) -> None:
    outbox = Outbox(tx)
    for tenant, every in ("acme", "1 day"), ("globex", timedelta(days=2)), ("acme", DAY):
        waljet.publish(tx, "report.due", "daily", tenant_id=tenant, every=every)
    assert [timer.every for timer in outbox.timers()] == ["1 day", "2 days"]
    assert outbox.advance(DAY - 1) == []
    events = outbox.advance(2 * DAY + 1)
    assert [event.tenant_id for event in events] == ["acme", "acme", "globex", "acme"]
    first, second = (datetime.fromisoformat(event.headers["Waljet-Due-Time"]) for event in events[:2])
    assert second - first == timedelta(days=1)

    assert waljet.cancel(tx, "report.due", "daily", tenant_id="acme")
    assert [event.tenant_id for event in outbox.advance(2 * DAY)] == ["globex"]
    for reason, timing in {
        "add every": {"zone": "Europe/Berlin", "delay": 1},
        "both delay and every": {"every": "1 day", "delay": 1},
        "a number with a unit": {"every": "0 3 * * *"},
    }.items():
        with pytest.raises(ValueError, match=reason):
            waljet.publish(tx, "report.due", "daily", **timing)


def test_a_new_schedule_takes_the_zone_of_at_or_else_gets_a_warning(tx, warned) -> None:
    berlin, london = (datetime(2026, 3, 1, tzinfo=ZoneInfo(f"Europe/{city}")) for city in ("Berlin", "London"))
    unknown = berlin.replace(tzinfo=timezone(timedelta(hours=1), "Europe/Atlantis"))
    for name, every, at, zone, expected in [
        ("new", "1 month", berlin, None, ("Europe/Berlin", False)),
        ("new", "1 month", berlin, None, ("Europe/Berlin", False)),
        ("new", timedelta(days=1), london, None, ("Europe/London", False)),
        ("old", "1 month", berlin, "UTC", ("UTC", False)),
        ("old", "1 month", berlin, None, ("UTC", True)),
        ("offset", "1 month", datetime.fromisoformat(berlin.isoformat()), None, ("UTC", True)),
        ("unknown", "1 month", unknown, None, ("UTC", True)),
        ("utc", "1 month", berlin.astimezone(UTC), None, ("UTC", False)),
        ("short", "5 minutes", berlin, None, ("UTC", False)),
    ]:
        id = waljet.publish(tx, "invoice.due", name, every=every, at=at, zone=zone)
        [stored] = tx.execute("SELECT zone FROM waljet.timer WHERE id = %s", [id]).fetchone()
        assert (stored, "pass zone" in warned()) == expected, (name, every, at, zone)


def test_a_unit_test_on_an_outdated_schema_names_the_command(tx) -> None:
    tx.execute("ALTER TABLE waljet.timer DROP every CASCADE")
    with pytest.raises(psycopg.errors.UndefinedColumn, match="current schema; .* waljet init"):
        Outbox(tx).advance(1)


def test_no_schedule_drops_a_run_that_is_due(tx, warned) -> None:
    missed = datetime.now(UTC) - timedelta(hours=1)
    for first, every, hours, warns in [
        ("1 day", "1 day", 24, False),
        ("1 day", "1 day", 25, True),
        ("1 day", "1 week", 48, True),
        (None, "1 day", 24, True),
    ]:
        id = waljet.publish(tx, "report.due", 1, every=first, at=missed)
        tx.execute("UPDATE waljet.timer SET due_at = %s", [missed])
        at = missed + timedelta(hours=hours)
        for expected in warns, False:
            assert waljet.publish(tx, "report.due", 1, every=every, at=at) == id
            assert bool(warned()) == expected, (first, every, hours)
        assert tx.execute("SELECT waljet.fire_timers(clock_timestamp())::text").fetchall() == [(id,)]
        assert tx.execute("DELETE FROM waljet.timer RETURNING due_at").fetchall() == [(at,)]

    # In a copy of the database, that run belongs to the original.
    id = waljet.publish(tx, "report.due", 1, every="1 day")
    tx.execute("UPDATE waljet.timer SET due_at = %s, retry_at = '9999-01-01 00:00Z'", [missed])
    assert waljet.publish(tx, "report.due", 1, every="1 week") != id


def test_a_call_that_loses_a_future_run_or_its_schedule_gets_a_warning(tx, warned) -> None:
    soon = datetime.now(UTC) + timedelta(hours=1)
    for reason, first, second in [
        ("are dropped", {"every": DAY, "at": soon}, {"at": soon + timedelta(days=1)}),
        ("was not set", {"at": soon}, {"replace": False}),
    ]:
        waljet.publish(tx, "report.due", reason, **first)
        assert warned() == ""
        waljet.publish(tx, "report.due", reason, every=DAY, **second)
        assert reason in warned()
