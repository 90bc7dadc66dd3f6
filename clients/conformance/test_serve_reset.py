"""`waljet serve` continues after each kind of reset, and replaces no slot that may still have events."""

import re
import sys
from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest
from rig.process import FLOWING_OR_STUCK, wait_for
from rig.programs import CLIENTS
from rig.serve import Installation, Instance, installed

import waljet

pytestmark = pytest.mark.independent

WITH_WORKER = ("--", sys.executable, str(Path(__file__).parent / "rig/history_worker.py"))
UNREAD = """INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload, created_at)
    VALUES ('order', 77, 'changed', '{"aggregate": 77, "version": 1}', now() - interval '1 day');"""
MIGRATE = waljet.schema()
BY_ORM = (CLIENTS.parent / "migrations/0001_outbox.up.sql").read_text()
FILES = "".join(file.read_text() for file in sorted(CLIENTS.parent.glob("migrations/*.up.sql")))
DROP_PUBLIC = "DROP SCHEMA public CASCADE; CREATE SCHEMA public;"
DROP_BOTH = "DROP SCHEMA waljet CASCADE;" + DROP_PUBLIC
PUBLISH = "ALTER PUBLICATION waljet ADD TABLE outbox;"
RESETS = {
    "both schemas": DROP_BOTH + MIGRATE,
    "schema public": DROP_PUBLIC + MIGRATE,
    "the table, which an ORM creates again": "DROP TABLE outbox;" + BY_ORM + MIGRATE,
    "both schemas, with the numbered files": DROP_BOTH + FILES,
    "all that the role owns": "DROP OWNED BY shop;" + MIGRATE,
    "both schemas and the slot": "SELECT pg_drop_replication_slot('waljet');" + DROP_BOTH + MIGRATE,
    "both schemas, and a migration publishes": DROP_BOTH + MIGRATE + PUBLISH,
}
QUICK = {"both schemas", "schema public"}


@pytest.fixture
def shop(request: pytest.FixtureRequest) -> Iterator[Installation]:
    with installed(has_slot=getattr(request, "param", "slot") == "slot") as shop:
        # The tables of the test outlast each reset.
        as_superuser(
            shop,
            """ALTER TABLE effect ADD headers jsonb; CREATE SCHEMA test; ALTER ROLE shop SET search_path = public, test;
            ALTER TABLE effect SET SCHEMA test; ALTER TABLE test.effect OWNER TO postgres;
            ALTER TABLE placed SET SCHEMA test; ALTER TABLE test.placed OWNER TO postgres;
            GRANT ALL ON SCHEMA test TO PUBLIC; GRANT ALL ON test.effect, test.placed TO PUBLIC""",
        )
        shop.sql(MIGRATE)
        yield shop


def as_superuser(shop: Installation, statements: str) -> None:
    with psycopg.connect(shop.postgres.url(database="shop")) as superuser:
        superuser.execute(statements.encode())


def work(shop: Installation, **variables: str) -> Instance:
    """Checks that the earlier events and ten new ones take effect, and no others."""
    serve = shop.serve(WITH_WORKER, **variables)
    serve.wait_until("to lead", serve.leads)
    shop.wait_for_rows("waljet.consumer", 1)
    shop.place(10)
    shop.check_effects("billing")
    return serve


def stop(shop: Installation, serve: Instance) -> None:
    assert serve.stop() == 0
    wait_for("the end of its session", lambda: not shop.count("pg_replication_slots WHERE active"))


@pytest.mark.parametrize("way", [pytest.param(way, marks=() if way in QUICK else pytest.mark.long) for way in RESETS])
def test_events_since_the_reset_take_effect_and_dropped_ones_do_not(shop: Installation, way: str) -> None:
    stop(shop, work(shop))
    shop.sql(UNREAD)
    shop.sql(RESETS[way])
    shop.place(10)
    work(shop)
    assert shop.count("pg_replication_slots WHERE slot_name = 'waljet'") == 1


def test_a_consumer_that_stops_before_its_relay_is_not_behind_after_a_reset(shop: Installation) -> None:
    # With this interval, the relay writes the end of its journal only when it stops. The trigger lets it come second.
    serve = work(shop, WALJET_CHECKPOINT__INTERVAL="1m")
    shop.sql(
        """CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(0.3); RETURN NULL; END';
        CREATE TRIGGER slow BEFORE INSERT ON waljet.journal_page EXECUTE FUNCTION slow()"""
    )
    stop(shop, serve)
    assert shop.sql("SELECT done_to FROM waljet.consumer_position") == [(10,)]
    shop.sql(RESETS["schema public"])
    work(shop)


@pytest.mark.long
@pytest.mark.parametrize("shop", ["slot", "polling"], indirect=True)
def test_resets_follow_each_other_also_after_events_have_expired(shop: Installation) -> None:
    for reset in DROP_PUBLIC + MIGRATE, "TRUNCATE outbox RESTART IDENTITY", DROP_BOTH + MIGRATE:
        serve = work(shop, WALJET_RETENTION__KEEP="0s", WALJET_RETENTION__INTERVAL="200ms")
        wait_for("the cleanup", lambda: not shop.count("outbox"))
        stop(shop, serve)
        shop.sql(reset)
        shop.place(10)
    stop(shop, work(shop))
    # Without migrations, the process creates the outbox.
    shop.sql(DROP_BOTH)
    work(shop)


@pytest.mark.long
@pytest.mark.parametrize("way", sorted(QUICK))
def test_a_reset_under_a_running_process_needs_at_most_a_deployment(shop: Installation, way: str) -> None:
    old = work(shop)

    def reset() -> bool:
        try:
            shop.sql(RESETS[way])
        except psycopg.errors.DeadlockDetected:
            return False
        return True

    wait_for("the reset", reset)
    shop.place(10)
    new = shop.serve(WITH_WORKER)
    new.wait_until("to set up", lambda: "was dropped" in old.log.read_text() + new.log.read_text())
    old.kill()
    shop.place(10)
    shop.check_effects("billing")


@pytest.mark.long
@pytest.mark.parametrize("way", ["both schemas", "schema public", "no mark"])
def test_rows_that_are_loaded_after_the_reset_stay_unsent(shop: Installation, way: str) -> None:
    stop(shop, work(shop))
    shop.sql(RESETS.get(way, DROP_BOTH + BY_ORM) + UNREAD)
    assert "1 row of public.outbox" in shop.waljet("status", beside=work(shop), code=FLOWING_OR_STUCK)


@pytest.mark.long
def test_an_outbox_that_is_rebuilt_with_its_publication_keeps_the_unread_events(shop: Installation) -> None:
    stop(shop, work(shop))
    shop.place(10)
    shop.sql(DROP_PUBLIC + MIGRATE + PUBLISH)
    shop.place(10)
    work(shop)


@pytest.mark.long
def test_a_slot_whose_events_may_be_needed_stays(shop: Installation) -> None:
    def refusal() -> str:
        serve = shop.serve(())
        assert serve.wait() != 0
        assert shop.sql(position) == before
        return serve.log.read_text()

    stop(shop, work(shop))
    position = "SELECT confirmed_flush_lsn::text FROM pg_replication_slots"
    before = shop.sql(position)
    for change in (
        "ALTER TABLE outbox SET SCHEMA test;" + MIGRATE,
        "DROP TABLE test.outbox, public.outbox;" + BY_ORM,
    ):
        shop.sql(change)
        assert "publication-table" in refusal()

    shop.sql(PUBLISH + UNREAD + "DROP SCHEMA waljet CASCADE;" + MIGRATE)
    command = re.findall(r"to start over, .*?: waljet ([a-z -]+)", refusal())[0]
    shop.waljet(*command.split())
    work(shop)
