"""The first `waljet serve` publishes what was committed since the migration, and no row of another installation."""

import contextlib
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest
from rig.process import wait_for
from rig.programs import CLIENTS
from rig.serve import Installation, Instance, installed
from rig.servers import Nats, program

import waljet

pytestmark = pytest.mark.independent

WITH_WORKER = ("--", sys.executable, str(Path(__file__).parent / "rig/history_worker.py"))
LOAD = """INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload, created_at)
    SELECT 'order', 77, 'changed', jsonb_build_object('aggregate', 77, 'version', n), now() - interval '30 days'
    FROM generate_series(%s::int, %s::int) n"""
both_sources = pytest.mark.parametrize("shop", ["slot", "polling"], indirect=True)


@pytest.fixture
def shop(request: pytest.FixtureRequest) -> Iterator[Installation]:
    with installed(has_slot=getattr(request, "param", "polling") == "slot") as shop:
        shop.sql("ALTER TABLE effect ADD headers jsonb")
        yield shop


def lead(shop: Installation, **variables: str) -> Instance:
    serve = shop.serve(WITH_WORKER, **variables)
    serve.wait_until("to lead", serve.leads)
    return serve


def run_files(shop: Installation, *names: str) -> None:
    for name in names:
        shop.sql((CLIENTS.parent / f"migrations/{name}.up.sql").read_text())


def wait_for_decision(shop: Installation, rows: int) -> Instance:
    serve = shop.serve(WITH_WORKER)
    serve.wait_until("to ask about the rows", lambda: f"has {rows} rows" in serve.log.read_text())
    return serve


def decide(shop: Installation, serve: Instance, *flags: str) -> None:
    """Answers with a command that the process has printed, and that has no NATS server."""
    assert f"waljet init {' '.join(flags[:2])}" in serve.log.read_text()
    assert not serve.leads()
    shop.waljet("init", *flags)
    serve.wait_until("to lead", serve.leads)


def dump(shop: Installation, *options: str) -> str:
    tool = shop.postgres.binaries / "pg_dump"
    if not tool.exists():
        pytest.skip("this PostgreSQL has no pg_dump")
    text = subprocess.check_output([str(tool), *options, shop.variables["DATABASE_URL"]], text=True)
    return re.sub(r"(?m)^\\(un)?restrict .*", "", text)


def use_new_database(shop: Installation, name: str) -> None:
    shop.variables["DATABASE_URL"] = shop.postgres.url()
    shop.sql(f"CREATE DATABASE {name} OWNER shop")
    shop.variables["DATABASE_URL"] = shop.postgres.url("shop", name)


def test_each_form_with_the_schema_leaves_the_same_dump_and_one_mark(shop: Installation) -> None:
    files = {file.name[:4]: file.read_text() for file in sorted(CLIENTS.parent.glob("migrations/*.up.sql"))}
    forms = {
        "twice": [waljet.schema(), waljet.schema()],
        "orm": [files["0001"], shop.waljet("schema", "timers", "consumer", "webhooks")],
        "outbox_first": [shop.waljet("schema", "outbox"), waljet.schema()],
    }
    dumps = set()
    for name, scripts in forms.items():
        use_new_database(shop, name)
        for script in scripts:
            shop.sql(script)
        assert shop.count("waljet.outbox_mark") == 1, name
        assert shop.sql("SELECT has_table_privilege('public', 'waljet.outbox_mark', 'SELECT')") == [(True,)], name
        dumps.add(dump(shop, "--schema-only"))
    assert len(dumps) == 1

    use_new_database(shop, "upgraded")
    shop.sql("".join(sql for number, sql in files.items() if number <= "0050"))
    comment = "SELECT obj_description('outbox_seq_seq'::regclass, 'pg_class')"
    mark = shop.sql(comment)
    shop.sql(shop.waljet("schema", "--since", "0.5.0"))
    assert (shop.sql("TABLE waljet.outbox_mark"), shop.sql(comment)) == (mark, [(None,)])


@pytest.mark.long
@pytest.mark.parametrize("tables", ["migrated in advance", "migrated afterwards", "from the dump"])
def test_the_mark_in_a_dump_neither_collides_nor_counts(shop: Installation, tables: str) -> None:
    def prepare() -> str:
        use_new_database(shop, "moved")
        if tables != "from the dump":
            shop.sql(waljet.schema())
        new, shop.variables["DATABASE_URL"] = shop.variables["DATABASE_URL"], shop.postgres.url("shop", "shop")
        return new

    shop.sql(waljet.schema())
    shop.place(10)
    new = prepare() if tables == "migrated in advance" else None
    shop.place(10)
    only_rows = [] if tables == "from the dump" else ["--data-only", "-Teffect*", "-Tplaced"]
    rows = dump(shop, "--inserts", *only_rows)
    shop.variables["DATABASE_URL"] = new or prepare()
    shop.sql(rows)
    serve = wait_for_decision(shop, 20)
    decide(shop, serve, "--skip-existing")
    assert serve.stored() == 0


@pytest.mark.parametrize("shop", ["slot", "polling"], indirect=True)
def test_early_events_come_first(shop: Installation) -> None:
    # A release repeats its steps.
    for _ in range(2):
        shop.sql(waljet.schema())
        shop.place(10)
    lead(shop)
    shop.place(10)
    # Once the relay runs, the time of a row means nothing.
    shop.sql(LOAD, [1, 1])
    shop.sql("INSERT INTO placed VALUES (77, 1)")
    shop.check_effects("billing")
    assert not shop.count("waljet.outbox_mark")


@pytest.mark.parametrize(
    ("shop", "flags", "first"),
    [
        ("slot", ["--backfill"], 1),
        ("polling", ["--skip-existing"], 4),
        pytest.param("slot", ["--skip-existing"], 4, marks=pytest.mark.long),
        pytest.param("polling", ["--backfill", "--where", "seq > 1"], 2, marks=pytest.mark.long),
    ],
    indirect=["shop"],
)
def test_after_a_load_it_waits_for_a_decision_while_its_worker_runs(
    shop: Installation, flags: list[str], first: int
) -> None:
    shop.sql(waljet.schema())
    shop.sql(LOAD, [1, 3])
    shop.sql("UPDATE outbox SET created_at = now() WHERE seq > 1")
    serve = wait_for_decision(shop, 3)
    shop.wait_for_rows("waljet.consumer_declaration", 1)
    assert not shop.count("pg_replication_slots") and not shop.count("waljet.checkpoint")
    decide(shop, serve, *flags)
    shop.place(10)
    shop.sql("INSERT INTO placed SELECT 77, generate_series(%s::int, 3)", [first])
    shop.check_effects("billing")
    assert "exists   table public.outbox" in shop.waljet("init"), "it needs no NATS server"


@pytest.mark.long
@both_sources
def test_rows_that_a_condition_has_excluded_are_no_problem(shop: Installation) -> None:
    with contextlib.ExitStack() as cleanup:
        nats = Nats(shop.folder, program("WALJET_NATS_SERVER"))
        cleanup.callback(nats.kill)
        has_slot = shop.sql("SHOW wal_level") == [("logical",)]
        shop.variables |= {"NATS_URL": nats.url, "WALJET_POSTGRES__SOURCE": "wal" if has_slot else "poll"}
        shop.sql(waljet.schema())
        shop.sql(LOAD, [1, 3])
        shop.waljet("init", "--backfill", "--where", "false")
        if has_slot:
            shop.waljet("slot", "drop", "--yes")
        shop.place(10)
        lead(shop)
        shop.check_effects("billing")


@pytest.mark.parametrize("shop", ["slot"], indirect=True)
@pytest.mark.parametrize("rows", ["loaded", pytest.param("own", marks=pytest.mark.long)])
def test_a_start_that_is_killed_while_it_waits_for_a_transaction_is_resumed(shop: Installation, rows: str) -> None:
    shop.sql(waljet.schema())
    if rows == "loaded":
        shop.sql(LOAD, [1, 3])
        shop.waljet("init", "--skip-existing")
    else:
        shop.place(10)
    with psycopg.connect(shop.variables["DATABASE_URL"]) as older:
        older.execute("SELECT pg_current_xact_id()")
        first = shop.serve(())
        shop.wait_for_rows("pg_replication_slots", 1)
        first.kill()
    shop.place(10)
    lead(shop)
    shop.place(10)
    shop.check_effects("billing")


@pytest.mark.long
@both_sources
@pytest.mark.parametrize("fault", ["kill", "lost connections"])
def test_a_start_is_interrupted_among_more_events_than_the_store_holds(shop: Installation, fault: str) -> None:
    shop.variables["WALJET_SERVE__MAX_STORE"] = "12MiB"
    shop.sql(waljet.schema())
    shop.place(300, padding=100_000)
    first = shop.serve(WITH_WORKER)
    shop.wait_for_rows("pg_tables WHERE tablename = 'journal_page'", 1)
    shop.wait_for_rows("waljet.journal_page", 1)
    if fault == "kill":
        first.kill()
        assert shop.count("waljet.checkpoint WHERE gap IS NOT NULL")
        shop.serve(WITH_WORKER)
    else:
        shop.sql("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name LIKE 'waljet%'")
    shop.place(10)
    shop.check_effects("billing")


@pytest.mark.long
@pytest.mark.parametrize("way", ["only the outbox", "an ORM", "files", "serve"])
def test_each_way_to_create_the_outbox_counts_and_its_rows_are_cleaned_up(shop: Installation, way: str) -> None:
    if way == "only the outbox":
        shop.sql(shop.waljet("schema", "outbox"))
    elif way == "an ORM":
        run_files(shop, "0001_outbox")
        shop.sql(shop.waljet("schema", "consumer"))
    elif way == "files":
        run_files(shop, "alternatives/0001_outbox_partitioned", "0049_outbox_mark")
    else:
        with psycopg.connect(shop.variables["DATABASE_URL"]) as blocker:
            blocker.execute("CREATE SCHEMA waljet")
            first = shop.serve(())
            shop.wait_for_rows("pg_tables WHERE tablename = 'outbox'", 1)
            first.kill()
    shop.place(20)
    both = [shop.serve(WITH_WORKER) for _ in range(2)]
    shop.check_effects("billing")
    assert [serve.stop() for serve in both] == [0, 0]

    lead(shop, WALJET_RETENTION__KEEP="0s", WALJET_RETENTION__INTERVAL="200ms")
    wait_for("the cleanup", lambda: not shop.count("outbox"))


@pytest.mark.long
@pytest.mark.parametrize("past", ["an upgrade", "a template", "another reader", "a removed installation"])
def test_rows_that_another_relay_may_have_published_wait_for_a_decision(shop: Installation, past: str) -> None:
    if past == "an upgrade":
        run_files(shop, "0001_outbox", "0007_consumer")
    shop.sql(waljet.schema())
    shop.place(10)
    if past == "a template":
        shop.variables["DATABASE_URL"] = shop.postgres.url()
        shop.sql("CREATE DATABASE staging TEMPLATE shop OWNER shop")
        shop.variables["DATABASE_URL"] = shop.postgres.url("shop", "staging")
    elif past == "another reader":
        shop.sql("ALTER TABLE outbox ADD sent_at timestamptz")
    elif past == "a removed installation":
        assert lead(shop).stop() == 0
        shop.sql("DROP SCHEMA waljet CASCADE; DELETE FROM effect")
        shop.sql(waljet.schema())
    decide(shop, wait_for_decision(shop, 10), "--backfill")
    shop.check_effects("billing")


@pytest.mark.long
@both_sources
def test_it_starts_with_few_connections_and_serves_a_consumer_from_its_declaration(shop: Installation) -> None:
    with psycopg.connect(shop.postgres.url(), autocommit=True) as superuser:
        shop.sql(waljet.schema())
        shop.sql("SELECT waljet.add_consumer('billing', '{order.changed}', 'new', 15)")
        shop.place(10)
        superuser.execute("ALTER ROLE shop CONNECTION LIMIT 7")
        serve = shop.serve(())
        serve.wait_until("to lead", serve.leads)
        assert serve.stop() == 0
        superuser.execute("ALTER ROLE shop CONNECTION LIMIT -1")
    lead(shop)
    shop.check_effects("billing")


@pytest.mark.parametrize("shop", ["slot", pytest.param("polling", marks=pytest.mark.long)], indirect=True)
def test_a_service_gets_its_privileges_without_nats_while_serve_is_stopped(shop: Installation) -> None:
    assert lead(shop).stop() == 0
    with psycopg.connect(shop.postgres.url()) as superuser:
        superuser.execute("CREATE ROLE web LOGIN")
    shop.place(5)
    shop.waljet("init", "--producer", "web")
    with psycopg.connect(shop.postgres.url("web", "shop")) as web:
        waljet.publish(web, "page.viewed", 1)
    lead(shop)
    shop.check_effects("billing")
