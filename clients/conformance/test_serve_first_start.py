"""The first `waljet serve` publishes what was committed since the migration, and no row of another installation."""

import json
import re
import sys
from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest
from rig.process import wait_for
from rig.programs import CLIENTS
from rig.serve import Installation, Instance, installed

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


def remarks(shop: Installation, serve: Instance) -> str:
    status, _ = json.JSONDecoder().raw_decode(shop.waljet("status", "--json", beside=serve))
    return "\n".join(status["remarks"])


def run_repair(shop: Installation, text: str, rows: int, beside: Instance | None = None) -> None:
    [command] = re.findall(rf"\b{rows} rows of public.outbox .* publish them: waljet ([a-z -]+)", text)
    for expected in rows, 0:
        assert shop.waljet(*command.split(), beside=beside).startswith(f"{expected} rows")


@both_sources
def test_early_events_come_first_and_loaded_rows_wait_for_the_printed_command(shop: Installation) -> None:
    shop.sql(waljet.schema())
    shop.place(10)
    shop.sql(LOAD, [2, 4])
    # A release repeats its steps.
    shop.sql(waljet.schema())
    shop.place(10)
    serve = lead(shop)
    shop.place(10)
    shop.check_effects("billing")

    # Once the relay runs, the time of a row means nothing.
    shop.sql(LOAD, [1, 1])
    shop.wait_for_rows("effect", 31)
    assert remarks(shop, serve) in serve.log.read_text()
    run_repair(shop, remarks(shop, serve), 3)
    shop.sql("INSERT INTO placed SELECT 77, generate_series(1, 4)")
    shop.check_effects("billing")
    assert not remarks(shop, serve)
    assert "exists   table public.outbox" in shop.waljet("init"), "it needs no NATS server"


@pytest.mark.parametrize("shop", ["slot"], indirect=True)
def test_a_start_that_is_killed_while_it_waits_for_a_transaction_is_resumed(shop: Installation) -> None:
    shop.sql(waljet.schema())
    shop.sql(LOAD, [1, 3])
    shop.place(10)
    with psycopg.connect(shop.variables["DATABASE_URL"]) as older:
        older.execute("SELECT pg_current_xact_id()")
        first = shop.serve(())
        shop.wait_for_rows("pg_replication_slots", 1)
        first.kill()
    shop.place(10)
    serve = lead(shop)
    shop.place(10)
    shop.check_effects("billing")
    assert "3 rows" in remarks(shop, serve)


@pytest.mark.long
@both_sources
@pytest.mark.parametrize("fault", ["kill", "lost connections"])
def test_a_start_is_interrupted_among_more_events_than_the_store_holds(shop: Installation, fault: str) -> None:
    shop.variables["WALJET_SERVE__MAX_STORE"] = "12MiB"
    shop.sql(waljet.schema())
    shop.sql(LOAD, [1, 3])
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
    shop.sql(LOAD, [1, 3])
    shop.place(20)
    both = [shop.serve(WITH_WORKER) for _ in range(2)]
    shop.check_effects("billing")
    assert [serve.stop() for serve in both] == [0, 0]

    lead(shop, WALJET_RETENTION__KEEP="0s", WALJET_RETENTION__INTERVAL="200ms")
    wait_for("the cleanup", lambda: not shop.count("outbox WHERE aggregate_id <> '77'"))
    assert shop.count("outbox") == 3


@pytest.mark.long
@pytest.mark.parametrize("past", ["an upgrade", "a template", "another reader", "a removed installation"])
def test_rows_that_another_relay_may_have_published_stay_unpublished(shop: Installation, past: str) -> None:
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
    serve = lead(shop)
    assert serve.stored() == 0
    run_repair(shop, serve.log.read_text(), 10, beside=serve)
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
