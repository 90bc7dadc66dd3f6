"""An installation whose events expire costs its database no more than a new one, and loses nothing."""

import json
import re
import shlex
from collections.abc import Iterator
from datetime import timedelta

import psycopg
import pytest
from rig.aging import add_history, backdate_journal
from rig.process import Process, free_port, wait_for
from rig.programs import CLIENTS
from rig.serve import Installation, Instance, installed
from rig.servers import Nats, program

pytestmark = pytest.mark.independent

OFTEN = {"WALJET_RETENTION__INTERVAL": "300ms"}
SHORT_RETENTION = OFTEN | {"WALJET_RETENTION__KEEP": "1s"}
EXPIRED, KEPT = 20, 1000
# Records how the cleanup has looked for rows. The trigger also runs if it finds none.
RECORD_DELETES = """
    CREATE TABLE deletes (is_walk boolean);
    CREATE FUNCTION record() RETURNS trigger LANGUAGE plpgsql
    AS $$ BEGIN INSERT INTO public.deletes VALUES (current_query() ~ 'ctid'); RETURN NULL; END $$;
    CREATE TRIGGER record BEFORE DELETE ON outbox EXECUTE FUNCTION record()"""
COPIES = "waljet.target_event WHERE payload IS NOT NULL"


def long(*values: object) -> object:
    return pytest.param(*values, marks=pytest.mark.long)


@pytest.fixture
def shop(request: pytest.FixtureRequest) -> Iterator[Installation]:
    with installed(has_slot=getattr(request, "param", "slot") == "slot") as shop:
        yield shop


def lead(shop: Installation, variables: dict[str, str]) -> Instance:
    serve = shop.serve((), **variables)
    serve.wait_until("to lead", serve.leads)
    return serve


def grow_old(shop: Installation, relay: Process) -> None:
    """Leaves a few expired events, 250 pages of younger ones, and a walk that has just ended."""
    add_history(shop, EXPIRED, timedelta(days=8))
    add_history(shop, KEPT, timedelta(days=1), padding=1700)
    shop.wait_for_rows(f"waljet.checkpoint WHERE stream_sequence = {EXPIRED + KEPT}", 1)
    assert relay.stop() == 0
    backdate_journal(shop)
    shop.sql(f"{RECORD_DELETES}; UPDATE waljet.journal SET walked_at = now()")


def wait_until_old_rows_are(shop: Installation, numbers: list[int]) -> None:
    query = f"SELECT ARRAY(SELECT seq FROM outbox WHERE seq <= {EXPIRED} ORDER BY seq)"
    wait_for(f"the rows {numbers}", lambda: shop.sql(query) == [(numbers,)])


def renew_snapshot(shop: Installation) -> None:
    """Lets the checkpoint show the rows that the test has changed."""
    [(now,)] = shop.sql("SELECT pg_current_xact_id()")
    serve = lead(shop, {"WALJET_RETENTION__INTERVAL": "1h"})
    shop.place()
    shop.wait_for_rows(f"waljet.checkpoint WHERE pg_snapshot_xmin(snapshot::pg_snapshot) > '{now}'", 1)
    assert serve.stop() == 0


@pytest.mark.parametrize("shop", ["polling", long("slot")], indirect=True)
def test_expired_rows_are_found_by_their_ids_and_a_daily_walk_finds_the_rest(shop: Installation) -> None:
    grow_old(shop, lead(shop, {"WALJET_RETENTION__INTERVAL": "1h"}))
    # The id of row 3 now has a young row, and the journal lacks that of row 5. The boundary keeps none of the pages.
    shop.sql(
        f"""UPDATE outbox SET created_at = now() WHERE seq = 3; UPDATE outbox SET id = DEFAULT WHERE seq = 5;
        UPDATE waljet.journal SET settled_to = {EXPIRED + KEPT}"""
    )
    renew_snapshot(shop)
    lead(shop, OFTEN)
    wait_for("a round", lambda: not shop.count(f"waljet.journal_page WHERE last_sequence <= {EXPIRED}"))
    assert shop.sql("SELECT DISTINCT is_walk FROM deletes") == [(False,)]
    wait_until_old_rows_are(shop, [3, 5])

    def batches_of_walk(first_page: int) -> int:
        shop.sql(
            f"""TRUNCATE deletes;
            UPDATE waljet.journal SET walked_at = now() - interval '25 h', walked_to = {first_page}"""
        )
        shop.wait_for_rows("waljet.journal WHERE walked_at > now() - interval '1 h' AND walked_to = 0", 1)
        return shop.count("deletes WHERE is_walk")

    # The first one continues where another process was interrupted.
    assert [batches_of_walk(192), batches_of_walk(0)] == [1, 4]
    wait_until_old_rows_are(shop, [3])
    assert shop.count(f"outbox WHERE seq > {EXPIRED}") == KEPT + 1


@pytest.mark.parametrize("shop", ["polling", long("slot")], indirect=True)
def test_rows_that_wait_long_for_a_snapshot_do_not_wait_for_the_daily_walk(shop: Installation) -> None:
    grow_old(shop, lead(shop, {"WALJET_RETENTION__INTERVAL": "1h"}))
    # No snapshot lets a changed row go while an earlier transaction is open.
    with psycopg.connect(shop.variables["DATABASE_URL"]) as earlier:
        earlier.execute("SELECT pg_current_xact_id()")
        shop.sql(
            f"""UPDATE outbox SET payload = payload WHERE seq IN (3, 15);
            UPDATE waljet.journal SET settled_to = {EXPIRED + KEPT}"""
        )
        lead(shop, OFTEN)
        shop.place()
        wait_until_old_rows_are(shop, [3, 15])
    shop.place()
    wait_until_old_rows_are(shop, [])
    wait_for("the journal", lambda: not shop.count(f"waljet.journal_page WHERE last_sequence <= {EXPIRED}"))
    assert shop.count("deletes WHERE is_walk") == 0


@pytest.mark.parametrize("shop", ["slot", long("polling")], indirect=True)
def test_a_restart_after_all_events_have_expired_warns_of_no_duplicates(shop: Installation) -> None:
    def publish_and_expire(events: int) -> None:
        shop.place(events)
        serve = lead(shop, SHORT_RETENTION)
        serve.wait_until("to open the stream", lambda: "stream open" in serve.log.read_text())
        wait_for("the cleanup", lambda: shop.count("outbox") == shop.count("waljet.journal_page") == 0)
        assert serve.stop() == 0
        assert "read-back-incomplete" not in serve.log.read_text()

    assert lead(shop, SHORT_RETENTION).stop() == 0
    # A process without any event has to pass on what it knows, too.
    for events in 5, 0, 5:
        publish_and_expire(events)


@pytest.mark.long
@pytest.mark.parametrize(
    ("change", "walks"), [("SELECT", False), ("ALTER TABLE outbox DROP CONSTRAINT outbox_pkey", True)]
)
def test_run_reads_the_whole_table_only_without_an_index(shop: Installation, change: str, walks: bool) -> None:
    nats = Nats(shop.folder, program("WALJET_NATS_SERVER"))
    shop.variables |= {"NATS_URL": nats.url, "WALJET_ADMIN__LISTEN": f"127.0.0.1:{free_port()}"}
    retention = {"WALJET_RETENTION__MODE": "delete", "WALJET_RETENTION__STREAM": "true", "WALJET_RETENTION__KEEP": "7d"}

    def run(variables: dict[str, str]) -> Process:
        return Process(shop.folder / "relay", [program("WALJET_PROGRAM"), "run"], variables=shop.variables | variables)

    shop.waljet("init")
    relay = run({})
    try:
        grow_old(shop, relay)
        shop.sql(change)
        relay = run(OFTEN | retention)
        shop.place()
        wait_until_old_rows_are(shop, [])
        wait_for("the journal", lambda: not shop.count(f"waljet.journal_page WHERE last_sequence <= {EXPIRED}"))
        assert (shop.sql("SELECT DISTINCT is_walk FROM deletes"), shop.count("outbox")) == ([(walks,)], KEPT + 1)
    finally:
        relay.kill()
        nats.kill()


@pytest.mark.parametrize("shop", ["slot", long("polling")], indirect=True)
def test_a_paused_target_keeps_only_its_own_events_and_an_erasure_reaches_them(shop: Installation) -> None:
    serve = lead(shop, SHORT_RETENTION)
    shop.add_target()
    shop.sql("UPDATE waljet.target SET paused = true, events = '{order.*,user.signed_up}'")
    shop.sql(
        "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)"
        """VALUES ('user', '7', 'signed_up', '{"name": "Ada"}'), ('user', '8', 'seen', '{}')"""
    )
    for copies in 21, 41:
        shop.place(20)
        wait_for("the cleanup", lambda: shop.count("outbox") == 0)
        assert shop.count(COPIES) == copies
    assert shop.sql("SELECT state, waiting, dead_letters FROM waljet.target_status") == [("paused", 41, 0)]
    listed = json.loads(shop.waljet("dead-letters", "list", "--target", "acme", "--json", beside=serve))
    assert {(one["reason"], one["attempts"]) for one in listed} == {("target-paused", 0)}
    [(copied,)] = shop.sql("SELECT event_id FROM waljet.target_event WHERE key = 'user/7'")
    assert "waljet targets resume acme" in shop.waljet("trace", copied, beside=serve, code=3)
    with psycopg.connect(shop.variables["DATABASE_URL"]) as blocker:
        blocker.execute("LOCK waljet.target_event")
        assert "for targets could not be searched in time" in shop.waljet("trace", copied, beside=serve, code=3)

    page = (CLIENTS.parent / "docs/reference/personal-data.md").read_text()
    discard = shlex.split(re.findall(r"`waljet (dead-letters discard .*?)`", page)[0])
    shop.waljet("dead-letters", "discard", "--all", "--target", "acme", "--reason", "test", "--yes", beside=serve)
    shop.waljet(*discard, "--target", "acme", beside=serve)
    shop.sql(re.findall(r"`(DELETE FROM waljet.target_event .*?)`", page)[0])
    assert (shop.count("waljet.target_event WHERE key = 'user/7'"), shop.count(COPIES)) == (0, 40)

    assert serve.stop() == 0
    shop.place(10)
    lead(shop, SHORT_RETENTION)
    shop.sql("UPDATE waljet.target SET paused = false")
    shop.place(10)
    assert shop.check_webhooks() == 0
    shop.wait_for_rows("waljet.target_status WHERE (delivered, waiting, expired) = (60, 0, 0)", 1)
    assert shop.sql("SELECT DISTINCT attempts FROM waljet.target_delivery") == [(1,)]


def test_later_work_adds_no_statement_that_differs_only_in_its_values(monkeypatch: pytest.MonkeyPatch) -> None:
    # PostgreSQL 18 merges most of them by itself.
    monkeypatch.setenv("WALJET_PG_BIN", str(program("WALJET_OLD_PG_BIN")))
    with installed(has_slot=True) as shop:
        with psycopg.connect(shop.postgres.url(database="shop"), autocommit=True) as superuser:
            if not superuser.execute("SELECT 1 FROM pg_available_extensions WHERE name ~ 'stat_statements'").rowcount:
                pytest.skip("this PostgreSQL has no pg_stat_statements")
            superuser.execute("CREATE EXTENSION pg_stat_statements")
            superuser.execute("ALTER SYSTEM SET shared_preload_libraries = pg_stat_statements")
        shop.postgres.stop()
        shop.postgres.start()
        shop.lead(**SHORT_RETENTION)
        shop.add_target()
        for events in range(1, 6):
            shop.place(events)
            wait_for("the cleanup", lambda: shop.count("outbox") == 0)
        # A statement has a few forms, since a NULL or a larger number has another type.
        repeated = shop.sql(
            r"""SELECT regexp_replace(query, '[-$\d, ]+', ' ', 'g'), count(*) FROM pg_stat_statements
            WHERE userid = 'shop'::regrole GROUP BY 1 HAVING count(*) > 3"""
        )
        assert repeated == []
