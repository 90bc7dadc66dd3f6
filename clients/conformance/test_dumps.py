"""A database moves by a dump when its first events have expired, and the relay is behind."""

import contextlib
import json
import re
import shlex
import subprocess

import psycopg
import pytest
from rig.process import Process, free_port
from rig.serve import Installation, installed
from rig.servers import Nats, Postgres, program

USE_IDS = "DO $$ BEGIN FOR n IN 1..2000 LOOP PERFORM pg_current_xact_id(); COMMIT; END LOOP; END $$"
SHORT_RETENTION = {"WALJET_RETENTION__KEEP": "1s", "WALJET_RETENTION__INTERVAL": "200ms"}
WITHOUT_LEASES = """
    CREATE FUNCTION skip_row() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
    CREATE FUNCTION add_trigger() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN
        CREATE OR REPLACE TRIGGER skip BEFORE INSERT ON waljet.store_lease
            FOR EACH ROW EXECUTE FUNCTION public.skip_row();
    END $$;
    CREATE EVENT TRIGGER adds ON ddl_command_end WHEN TAG IN ('CREATE PUBLICATION') EXECUTE FUNCTION add_trigger()"""


def dump(shop: Installation) -> bytes:
    tool = shop.postgres.binaries / "pg_dump"
    if not tool.exists():
        pytest.skip("this PostgreSQL has no pg_dump")
    return subprocess.check_output([tool, "--format=custom", shop.variables["DATABASE_URL"]])


def load(shop: Installation, archive: bytes, *options: str) -> None:
    url = shop.variables["DATABASE_URL"]
    subprocess.run([shop.postgres.binaries / "pg_restore", *options, f"--dbname={url}"], input=archive, check=True)


def move(shop: Installation, *, allows_slot: bool) -> None:
    archive, folder = dump(shop), shop.folder / f"after-{shop.postgres.port}"
    shop.postgres.crash()
    folder.mkdir(0o755)
    shop.postgres = Postgres(folder, shop.postgres.binaries)
    with psycopg.connect(shop.postgres.url(), autocommit=True) as connection:
        connection.execute(f"CREATE ROLE shop LOGIN {'REPLICATION' if allows_slot else ''}")
        connection.execute("CREATE DATABASE shop OWNER shop")
    shop.variables["DATABASE_URL"] = shop.postgres.url("shop", "shop")
    load(shop, archive)


def wait_until_forgotten(shop: Installation, events: int) -> None:
    shop.wait_for_rows(f"waljet.journal WHERE floor > {events} AND NOT EXISTS (TABLE waljet.journal_page)", 1)


def test_serve_follows_its_database_to_a_server_with_a_slot_and_to_two_without() -> None:
    with installed(has_slot=True) as shop:
        # The rows stay, so only the boundary keeps them from being published again.
        shop.variables |= SHORT_RETENTION | {"WALJET_RETENTION__MODE": "off"}
        shop.sql(USE_IDS)
        serve = shop.lead()
        shop.place(10)
        wait_until_forgotten(shop, 10)
        for allows_slot in True, False, False:
            assert serve.stop() == 0
            shop.place(10)
            move(shop, allows_slot=allows_slot)
            # The new server gives these rows a transaction id that the old checkpoint shows as published.
            shop.place(5)
            assert "rename of a consumer" in shop.waljet("serve", "--is-original")
            serve = shop.lead()
            shop.place(5)
            shop.check_effects()
            assert shop.count("pg_replication_slots") == allows_slot
            assert "correct postgres.url" not in serve.log.read_text()


def test_a_dump_from_before_the_first_connection_of_the_relay_loses_no_row() -> None:
    with installed(has_slot=True) as shop:
        # Nobody gets the lease, so no relay starts.
        with psycopg.connect(shop.postgres.url(database="shop"), autocommit=True) as superuser:
            superuser.execute(WITHOUT_LEASES)
            first = shop.serve([])
            first.wait_until("to create its tables", lambda: shop.count("pg_tables WHERE tablename = 'installation'"))
            shop.wait_for_rows("waljet.checkpoint WHERE gap IS NULL", 1)
            first.kill()
            superuser.execute("DROP FUNCTION add_trigger, skip_row CASCADE")
        assert shop.count("waljet.store_lease") == shop.count("waljet.journal_page") == 0
        shop.place(10)
        move(shop, allows_slot=True)
        shop.waljet("serve", "--is-original")
        shop.lead()
        shop.check_effects()


def test_a_dump_that_is_loaded_in_place_gets_no_later_event_from_the_slot() -> None:
    with installed(has_slot=True) as shop:
        serve = shop.lead()
        shop.place(10)
        shop.check_effects()
        assert serve.stop() == 0
        shop.place(10)
        archive = dump(shop)
        shop.place(10)
        load(shop, archive, "--clean")
        shop.waljet("serve", "--is-original")
        serve = shop.lead()
        shop.place(5)
        shop.check_effects()
        assert serve.stored() == 25


@pytest.mark.parametrize(
    ("change", "order", "choice", "in_doubt"),
    [
        ("DROP xid, DROP created_at", "seq", None, 0),
        ("DROP xid, DROP seq", "created_at", "skip", 10),
        ("DROP xid, DROP created_at, ALTER seq SET CACHE 20", "seq", "publish", 17),
    ],
)
def test_run_is_exact_with_numbered_rows_and_otherwise_offers_those_in_doubt(
    change: str, order: str, choice: str | None, in_doubt: int
) -> None:
    with installed(has_slot=True) as shop:
        nats = Nats(shop.folder, program("WALJET_NATS_SERVER"))
        shop.variables = SHORT_RETENTION | {
            "DATABASE_URL": shop.variables["DATABASE_URL"],
            "NATS_URL": nats.url,
            "WALJET_ADMIN__LISTEN": f"127.0.0.1:{free_port()}",
            "WALJET_NATS__DUPLICATE_WINDOW": "1s",
            "WALJET_RETENTION__STREAM": "true",
            "WALJET_OUTBOX__COLUMNS__SEQUENCE": order,
        }

        def start(command: str) -> Process:
            words = [program("WALJET_PROGRAM") if word == "waljet" else word for word in shlex.split(command)]
            return Process(shop.folder / "relay", ["env", *words], variables=shop.variables)

        shop.waljet("init")
        shop.sql(f"ALTER TABLE outbox {change}")
        relay = start("waljet run")
        try:
            shop.place(10)
            wait_until_forgotten(shop, 10)
            assert relay.stop() == 0
            shop.place(7)
            move(shop, allows_slot=True)
            command = "waljet repair --yes --is-original"
            assert command in shop.waljet("run", code=4)
            if choice:
                refusal = shop.waljet(*command.split()[1:], code=4)
                assert f"{in_doubt} rows of public.outbox are in doubt" in refusal
                command = re.findall(rf"WALJET_POSTGRES__IN_DOUBT={choice} [^;\n]*", refusal)[-1]
            relay = start(command)
            assert relay.wait() == 0, relay.log.read_text()
            assert shop.count("waljet.checkpoint WHERE gap IS NULL")
            assert shop.sql("SELECT stream_sequence FROM waljet.checkpoint") == [(27 if choice == "publish" else 17,)]
        finally:
            relay.kill()
            nats.kill()


@pytest.mark.parametrize(
    ("is_shared", "has_slot"),
    [
        (False, True),
        pytest.param(False, False, marks=pytest.mark.long),
        pytest.param(True, True, marks=pytest.mark.long),
        pytest.param(True, False, marks=pytest.mark.long),
    ],
)
def test_in_another_cluster_a_repair_needs_to_know_that_it_has_the_original(*, is_shared: bool, has_slot: bool) -> None:
    with installed(has_slot=has_slot) as shop, contextlib.ExitStack() as cleanup:
        # So the service closes no gap that the repair has left.
        shop.variables["WALJET_POSTGRES__ON_GAP"] = "halt"
        if is_shared:
            nats = Nats(shop.folder, program("WALJET_NATS_SERVER"))
            cleanup.callback(nats.kill)
            shop.variables["NATS_URL"] = nats.url
        serve = shop.lead()
        shop.add_target()
        shop.place(10)
        shop.check_effects()
        assert "nothing to repair" in shop.waljet("repair", "--yes")
        assert serve.stop() == 0
        shop.place(5)
        move(shop, allows_slot=has_slot)
        shop.place(5)

        before = shop.sql("TABLE waljet.checkpoint")
        for flags in [], ["--yes", "--accept-gap"]:
            assert "waljet repair --yes --is-original" in shop.waljet("repair", *flags, code=4)
        assert shop.sql("TABLE waljet.checkpoint") == before
        assert "rename of a consumer" in shop.waljet("repair", "--yes", "--is-original")
        assert shop.sql("SELECT gap, stream_sequence FROM waljet.checkpoint") == [(None, 20)]
        assert json.loads(shop.waljet("repair", "--yes", "--json"))["steps"] == []

        shop.lead()
        shop.place(5)
        shop.check_effects()
        shop.check_webhooks()
