"""The cleanup of `waljet serve` causes no gap for a reader that begins with the oldest events."""

import sys
from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest
from rig.process import Process, wait_for
from rig.programs import CLIENTS
from rig.serve import Installation, Instance, installed
from rig.servers import program

pytestmark = pytest.mark.independent

WITH_WORKER = ("--", sys.executable, str(Path(__file__).parent / "rig/history_worker.py"))
AT_ONCE = {"WALJET_RETENTION__KEEP": "0s", "WALJET_RETENTION__INTERVAL": "200ms"}
OF_ROUND = "hashtextextended('clean-up of stream OUTBOX', 0)"
WAITS = "a new consumer waits for the running cleanup"
# The removal of a row or a partition waits until this session ends.
BLOCK_REMOVALS = """
    SELECT pg_advisory_lock(7, 7);
    CREATE FUNCTION block_row() RETURNS trigger LANGUAGE plpgsql SET lock_timeout = 0
    AS 'BEGIN PERFORM pg_advisory_xact_lock(7, 7); RETURN OLD; END';
    CREATE TRIGGER block BEFORE DELETE ON outbox FOR EACH ROW EXECUTE FUNCTION block_row();
    CREATE FUNCTION block_drop() RETURNS event_trigger LANGUAGE plpgsql SET lock_timeout = 0
    AS 'BEGIN PERFORM pg_advisory_xact_lock(7, 7); END';
    CREATE EVENT TRIGGER block ON ddl_command_start WHEN tag IN ('DROP TABLE') EXECUTE FUNCTION block_drop()"""
BLOCKED = "pg_locks WHERE (classid, objid) = (7, 7) AND NOT granted"


@pytest.fixture
def shop(request: pytest.FixtureRequest) -> Iterator[Installation]:
    with installed(has_slot=getattr(request, "param", "slot") == "slot") as shop:
        shop.sql("ALTER TABLE effect ADD headers jsonb")
        yield shop


def lead(shop: Installation, arguments: tuple[str, ...] = (), **variables: str) -> Instance:
    serve = shop.serve(arguments, **variables)
    serve.wait_until("to lead", serve.leads)
    return serve


def declare(shop: Installation, consumer: str) -> None:
    shop.sql("SELECT waljet.add_consumer(%s, '{order.changed}', 'first', 15)", [consumer])


def wait_for_expiry(shop: Installation) -> None:
    wait_for("the cleanup", lambda: shop.count("outbox") == shop.count("waljet.journal_page") == 0)
    shop.sql("DELETE FROM placed")


@pytest.mark.parametrize("shop", ["polling"], indirect=True)
@pytest.mark.parametrize("mode", ["delete", pytest.param("partitions", marks=pytest.mark.long)])
def test_a_consumer_that_is_declared_during_a_round_finds_no_gap(shop: Installation, mode: str) -> None:
    if mode == "partitions":
        shop.sql((CLIENTS.parent / "migrations/alternatives/0001_outbox_partitioned.up.sql").read_text())
    # The relay's own database counts once, although it is named twice.
    again = {"WALJET_CONSUMERS__DATABASES": shop.variables["DATABASE_URL"]}
    serve = lead(shop, (), WALJET_RETENTION__MODE=mode, **AT_ONCE, **again)
    with psycopg.connect(shop.postgres.url(database="shop"), autocommit=True) as blocker:
        blocker.execute(BLOCK_REMOVALS)
        if mode == "partitions":
            shop.sql(
                """CREATE TABLE old PARTITION OF outbox FOR VALUES FROM (MINVALUE) TO ('2020-01-02');
                INSERT INTO outbox (aggregate_type, aggregate_id, event_type, created_at)
                VALUES ('order', '1', 'changed', '2020-01-01')"""
            )
        else:
            shop.place(10)
        shop.wait_for_rows(BLOCKED, 1)

        def has_met_the_round() -> bool:
            # A worker repeats this, too, until it is served.
            declare(shop, "billing")
            return WAITS in serve.log.read_text() or shop.count("waljet.consumer") > 0

        serve.wait_until("to find the consumer", has_met_the_round)
    wait_for_expiry(shop)
    assert serve.stop() == 0

    serve = lead(shop, WITH_WORKER)
    shop.place(10)
    wait_for("an effect", lambda: shop.count("effect") or "consumer-events-expired" in serve.log.read_text())
    assert "consumer-events-expired" not in serve.log.read_text()
    shop.check_effects("billing")


def test_a_round_and_new_positions_wait_for_each_other_while_consumers_continue(shop: Installation) -> None:
    serve = lead(shop, WITH_WORKER, **AT_ONCE)
    shop.wait_for_rows("waljet.consumer", 1)
    with psycopg.connect(shop.variables["DATABASE_URL"], autocommit=True) as other_round:
        other_round.execute(f"SELECT pg_advisory_lock({OF_ROUND})")
        shop.waljet("consumers", "backfill", "billing", "order.changed", "--yes")
        arguments = ["consumers", "rewind", "billing", "--since", "0s", "--yes"]
        rewind = Process(shop.folder / "rewind", [program("WALJET_PROGRAM"), *arguments], variables=shop.variables)
        rewind.wait_until("to wait", lambda: "cleanup" in rewind.log.read_text())

        def newcomer_waits() -> bool:
            declare(shop, "audit")
            return WAITS in serve.log.read_text()

        serve.wait_until("to find the consumer", newcomer_waits)
        shop.place(10)
        shop.check_effects("billing")
        shop.wait_for_rows("waljet.consumer_position WHERE done_to = 10", 1)
        serve.wait_until("to wait", lambda: "waiting for the lock of the cleanup" in serve.log.read_text())
        assert shop.sql("SELECT backfill ->> 'to' FROM waljet.consumer_type WHERE backfill IS NOT NULL") == [(None,)]
        assert (shop.count("waljet.consumer"), rewind.exit_code) == (1, None)
        shop.sql("DELETE FROM effect")
    assert rewind.wait() == 0, rewind.log.read_text()
    shop.check_effects("billing")
    wait_for("the backfill", lambda: not shop.count("waljet.consumer_type WHERE backfill IS NOT NULL"))


@pytest.mark.parametrize("cleaner", ["relay", "command"])
def test_the_row_of_a_long_transaction_stays_as_long_as_its_event(shop: Installation, cleaner: str) -> None:
    shop.variables |= {"WALJET_RETENTION__MODE": "delete", "WALJET_RETENTION__KEEP": "1h"}
    serve = lead(shop, WALJET_RETENTION__INTERVAL="200ms" if cleaner == "relay" else "1h")
    shop.place(3)
    shop.wait_for_rows("waljet.journal_page WHERE last_sequence = 3", 1)
    # The events were committed an hour before they were stored. Only the last row is much older than that.
    shop.sql(
        """UPDATE waljet.journal_page SET oldest_row_at = now() - interval '1 h';
        UPDATE outbox SET created_at = now() - interval '1 h' - (ARRAY[0, 50, 70])[seq] * interval '1 s'"""
    )
    # With a slot, only a new event brings a snapshot that shows the changed rows.
    shop.place(1)

    def is_cleaned_up() -> bool:
        if cleaner == "command":
            shop.waljet("retention", "--yes", beside=serve)
        return not shop.count("outbox WHERE seq = 3")

    shop.wait_for_rows("waljet.checkpoint WHERE stream_sequence = 4 AND snapshot IS NOT NULL", 1)
    wait_for("the cleanup", is_cleaned_up)
    assert shop.sql("SELECT seq FROM outbox ORDER BY seq") == [(1,), (2,), (4,)]


def test_the_command_removes_old_events_with_their_rows(shop: Installation) -> None:
    shop.variables["WALJET_RETENTION__KEEP"] = "0s"
    serve = lead(shop, WALJET_RETENTION__INTERVAL="1h")
    shop.place(10)
    shop.wait_for_rows("waljet.checkpoint WHERE stream_sequence = 10 AND snapshot IS NOT NULL", 1)
    dry_run = shop.waljet("retention")
    assert "a running relay removes them automatically" in dry_run, "another machine uses the settings of the process"
    assert "would remove nothing" not in dry_run
    wait_for("the cleanup", lambda: shop.waljet("retention", "--yes", beside=serve) and not shop.count("outbox"))
    assert shop.count("waljet.journal_page") == 0


def test_events_that_have_expired_before_the_first_target_are_no_gap(shop: Installation) -> None:
    serve = lead(shop)
    shop.wait_for_rows("waljet.delivery WHERE stream_created IS NOT NULL", 1)
    assert serve.stop() == 0
    key = shop.variables.pop("WALJET_DELIVER__MASTER_KEY")
    serve = lead(shop, (), **AT_ONCE)
    shop.place(10)
    wait_for_expiry(shop)
    assert serve.stop() == 0
    shop.add_target()
    status = shop.waljet("status", code=1)

    serve = shop.serve((), WALJET_DELIVER__MASTER_KEY=key)
    shop.place(10)
    serve.wait_until("to deliver", lambda: shop.target.requests or "may miss events" in serve.log.read_text())
    assert "may miss events" not in serve.log.read_text()
    shop.check_webhooks()
    assert "no deliverer runs" in status
    assert "create one" not in status, "the installation has a master key"
