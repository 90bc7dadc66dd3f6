"""Consumers and targets of `waljet serve` read from PostgreSQL what its built-in store has evicted."""

import sys
from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest
from rig.process import wait_for
from rig.programs import CLIENTS
from rig.serve import Installation, Instance, installed

pytestmark = pytest.mark.independent

WITH_WORKER = ("--", sys.executable, str(Path(__file__).parent / "rig/history_worker.py"))
FIRST_STORED = "Waljet-First-Stored"
OWN_TABLE = """
    CREATE TABLE outbox (
        id text PRIMARY KEY DEFAULT 'Zoë "' || gen_random_uuid(), aggregate_type text, aggregate_id text,
        event_type text, payload jsonb, headers jsonb DEFAULT '{"Note": " café "}',
        created_at timestamptz DEFAULT now())"""


@pytest.fixture
def shop(request: pytest.FixtureRequest) -> Iterator[Installation]:
    with installed(has_slot=getattr(request, "param", "slot") == "slot") as shop:
        shop.sql("ALTER TABLE effect ADD headers jsonb")
        shop.variables["WALJET_SERVE__MAX_STORE"] = "6MiB"
        yield shop


def lead(shop: Installation, arguments: tuple[str, ...]) -> Instance:
    serve = shop.serve(arguments)
    serve.wait_until("to lead", serve.leads)
    return serve


def evict(shop: Installation, serve: Instance) -> None:
    """Pushes all events out of the store, with large ones that nobody wants."""
    shop.sql(
        """INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
        SELECT 'file', n, 'added', to_jsonb(repeat('x', 800000)) FROM generate_series(1, 7) n"""
    )
    shop.wait_for_rows("waljet.journal_page WHERE last_sequence >= (SELECT count(*) FROM outbox)", 1)
    assert serve.stored() < 7


@pytest.mark.long
def test_a_running_consumer_falls_behind_the_store_and_returns_to_it(shop: Installation) -> None:
    shop.variables["WALJET_DISPATCH__MAX_MOVED_EVENTS"] = "1"
    serve = lead(shop, WITH_WORKER)
    shop.place(10)
    shop.check_effects("billing")
    with psycopg.connect(shop.variables["DATABASE_URL"]) as blocker:
        blocker.execute("LOCK effect")
        # More than the dispatcher reads ahead.
        shop.place(4000)
        evict(shop, serve)
    shop.check_effects("billing")
    # The store never evicts its newest message.
    shop.place(1)
    shop.check_effects("billing")
    first, *others, last = shop.sql("SELECT headers ? %s FROM effect ORDER BY version, aggregate", [FIRST_STORED])
    assert (first, max(others), last) == ((False,), (True,), (False,)), "whether they have come from PostgreSQL"
    readers = "pg_stat_activity WHERE query LIKE 'SELECT wanted.number,%'"
    wait_for("the connection for rows to end", lambda: shop.count(readers) == 0)


def test_a_rewind_and_a_resend_give_the_same_events_from_an_own_table(shop: Installation) -> None:
    shop.sql(OWN_TABLE)
    serve = lead(shop, WITH_WORKER)
    shop.add_target()
    shop.place(20)
    shop.check_effects("billing")
    shop.check_webhooks()
    evict(shop, serve)
    shop.wait_for_rows("waljet.consumer_position WHERE done_to = 27", 1)
    headers = """SELECT aggregate, version, key, value FROM effect, jsonb_each_text(headers)
        WHERE key <> %s AND (key = 'Nats-Msg-Id' OR key NOT LIKE 'Nats-%%') ORDER BY 1, 2, 3"""
    before, bodies = shop.sql(headers, [FIRST_STORED]), {body for _, body in shop.target.requests}

    shop.sql("DELETE FROM effect")
    shop.waljet("consumers", "rewind", "billing", "--since", "1h", "--yes", beside=serve)
    shop.check_effects("billing")
    assert shop.sql(headers, [FIRST_STORED]) == before
    assert shop.count(f"effect WHERE headers ? '{FIRST_STORED}'") == 20

    shop.target.requests.clear()
    [(event,)] = shop.sql("SELECT id FROM outbox WHERE aggregate_id = '3' AND payload ->> 'version' = '1'")
    shop.waljet("targets", "resend", "acme", "--event", event, beside=serve)
    wait_for("the one webhook", lambda: (3, 1) in shop.target.versions())
    shop.waljet("targets", "resend", "acme", "--since", "1h", beside=serve)
    wait_for("the same webhooks", lambda: {body for _, body in list(shop.target.requests)} == bodies)


@pytest.mark.parametrize("shop", ["polling"], indirect=True)
def test_a_new_consumer_begins_at_the_first_row_and_reads_only_the_partitions_of_its_events(shop: Installation) -> None:
    shop.sql((CLIENTS.parent / "migrations/alternatives/0001_outbox_partitioned.up.sql").read_text())
    shop.sql("CREATE TABLE old PARTITION OF outbox FOR VALUES FROM (MINVALUE) TO (now() - interval '1 day')")
    serve = lead(shop, ())
    shop.place(600)
    evict(shop, serve)
    assert serve.stop() == 0
    shop.sql("DELETE FROM outbox WHERE payload @> '{\"version\": 1}'; DELETE FROM placed WHERE version = 1")
    shop.sql("UPDATE outbox SET created_at = now() - interval '2 days' WHERE payload @> '{\"version\": 2}'")

    serve = lead(shop, WITH_WORKER)
    shop.check_effects("billing")
    assert serve.stop() == 0
    # A session has reported its counts when it has ended.
    wait_for("the sessions to end", lambda: shop.count("pg_stat_activity WHERE usename = user") == 1)
    [(searches,)] = shop.sql("SELECT idx_scan FROM pg_stat_user_indexes WHERE indexrelname = 'old_pkey'")
    assert 10 <= searches < 580


def test_deleted_messages_and_rows_are_one_gap_for_a_consumer_and_stop_no_target(shop: Installation) -> None:
    serve = lead(shop, WITH_WORKER)
    shop.wait_for_rows("waljet.consumer", 1)
    assert serve.stop() == 0
    serve = lead(shop, ())
    shop.add_target()
    shop.target.is_down = True
    shop.place(60)
    evict(shop, serve)
    assert serve.stop() == 0
    shop.sql("UPDATE waljet.journal SET deleted = '{[21,30]}'")
    shop.sql("DELETE FROM outbox WHERE payload @> '{\"version\": 5}'; DELETE FROM placed WHERE version IN (3, 5)")

    shop.target.is_down = False
    serve = shop.serve(WITH_WORKER)
    serve.wait_until("to report the gap", lambda: "has lost messages 21 to 50" in serve.log.read_text())
    assert shop.count("effect WHERE version > 2") == 0
    shop.wait_for_rows("waljet.consumer_dispatch WHERE gap IS NOT NULL", 1)
    # Each new owner has to read up to the gap again. Meanwhile, the gap must stay on record.
    shop.sql("CREATE TABLE reported (gap text)")
    shop.sql("""CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
        AS 'BEGIN INSERT INTO public.reported VALUES (NEW.gap); RETURN NULL; END'""")
    shop.sql("CREATE TRIGGER note AFTER UPDATE OF gap ON waljet.consumer_dispatch FOR EACH ROW EXECUTE FUNCTION note()")
    wait_for("three more reports", lambda: shop.count("reported") >= 3)
    assert shop.count("reported WHERE gap IS NULL") == 0
    accepted = shop.waljet("consumers", "accept-gap", "billing", "--yes", "--json", beside=serve)
    assert '"missed": 20,' in accepted
    shop.check_effects("billing")
    shop.check_webhooks()


def test_the_clean_up_keeps_older_events_until_a_new_consumer_has_its_position(shop: Installation) -> None:
    serve = lead(shop, ())
    shop.place(10)
    shop.wait_for_rows("waljet.checkpoint WHERE stream_sequence = 10", 1)
    assert serve.stop() == 0
    shop.sql("ALTER TABLE waljet.consumer ADD CONSTRAINT gets_no_position CHECK (false)")
    shop.sql("SELECT waljet.add_consumer('billing', '{order.changed}', 'first', 15)")
    serve = shop.serve((), WALJET_RETENTION__KEEP="0s", WALJET_RETENTION__INTERVAL="200ms")
    serve.wait_until("to clean up", lambda: "still needs events" in serve.log.read_text() or not shop.count("outbox"))
    assert shop.count("outbox") == 10
