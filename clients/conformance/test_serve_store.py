"""The built-in store of `waljet serve` has only the newest events."""

import asyncio
import contextlib
import json
import re
import subprocess
from collections.abc import Iterator

import nats
import pytest
from rig.process import free_port, wait_for
from rig.serve import WORKER, Installation, Instance, installed
from rig.servers import Nats, program
from rig.usage import folder_sizes

pytestmark = pytest.mark.independent

MAX_STORE = "WALJET_SERVE__MAX_STORE"
# With the least value, each event evicts the earlier ones.
TINY = "5MiB"
KEEP_ALL = "set serve.max_store ="
MIB = 1 << 20


@pytest.fixture(params=["slot", pytest.param("polling", marks=pytest.mark.long)])
def either(request: pytest.FixtureRequest) -> Iterator[Installation]:
    with installed(has_slot=request.param == "slot") as installation:
        installation.variables[MAX_STORE] = TINY
        yield installation


@pytest.fixture
def shop() -> Iterator[Installation]:
    with installed(has_slot=True) as installation:
        installation.variables[MAX_STORE] = TINY
        yield installation


def without_workers(shop: Installation, **variables: str) -> Instance:
    serve = shop.serve((), **variables)
    serve.wait_until("to lead", serve.leads)
    return serve


def wait_for_checkpoint(shop: Installation, sequence: int) -> None:
    shop.wait_for_rows(f"waljet.checkpoint WHERE stream_sequence >= {sequence}", 1)


def wait_for_holder(serve: Instance, name: str, reason: str) -> None:
    holder = {"kind": "consumer", "name": name, "reason": reason}
    serve.wait_until(f"to name {holder}", lambda: serve.status().get("store_is_held_by") == holder)


def wait_for_eviction(serve: Instance) -> None:
    serve.wait_until("to evict", lambda: serve.stored() == 1 and "store_is_held_by" not in serve.status())


@pytest.mark.parametrize(
    ("limit", "deployments", "events"), [(10, 1, 45), pytest.param(32, 6, 200, marks=pytest.mark.long)]
)
def test_a_paused_consumer_and_a_dead_target_fill_no_folder_and_lose_nothing(
    either: Installation, limit: int, deployments: int, events: int
) -> None:
    shop = either
    shop.variables[MAX_STORE] = f"{limit}MiB"
    serve = shop.lead()
    shop.add_target()
    shop.target.is_down = True
    shop.waljet("consumers", "pause", "shipping")
    with folder_sizes(shop.folder, "serve-*-tmp") as sizes:
        for number in range(deployments):
            standby = shop.serve() if number % 2 == 0 else None
            if standby:
                standby.wait_until("to be ready", standby.is_ready)
            # One transaction, which is larger than the store.
            shop.place(events, padding=MIB // 4)
            shop.check_effects("billing")
            if number % 3 == 2:
                serve.kill()
            else:
                assert serve.stop() == 0
            serve = standby or shop.serve()
            serve.wait_until("to lead", serve.leads)
        assert shop.count("effect WHERE consumer = 'shipping'") == 0
        shop.waljet("consumers", "resume", "shipping")
        shop.target.is_down = False
        shop.place(10)
        shop.check_effects()
        assert shop.check_webhooks() == 0
    assert MIB // 10 < max(sizes) <= limit * MIB


def test_evicted_events_of_an_interrupted_transaction_are_stored_once_and_commands_find_them(
    either: Installation,
) -> None:
    shop = either
    serve = without_workers(shop, WALJET_CHECKPOINT__INTERVAL="1m")
    shop.place(20)
    shop.wait_for_rows("waljet.journal_page WHERE last_sequence >= 5", 1)
    serve.kill()
    serve = without_workers(shop)
    shop.waljet("wait", beside=serve)
    wait_for_checkpoint(shop, 20)
    assert shop.sql("SELECT floor, stream_sequence FROM waljet.journal, waljet.checkpoint") == [(1, 20)]
    assert serve.stored() <= 2

    shop.waljet("verify", beside=serve)
    [(third,)] = shop.sql("SELECT id::text FROM outbox WHERE seq = 3")
    for target, sequence in (("--lsn", "0/0"), 1), (("--time", "1h"), 1), (("--event", third), 3):
        place, _ = json.JSONDecoder().raw_decode(shop.waljet("seek", *target, "--json", beside=serve))
        assert (place["sequence"], place["messages"]) == (sequence, 21 - sequence)
    shop.waljet("replay", "--from-lsn", "0/0", "--yes", beside=serve)
    shop.wait_for_rows("waljet.journal WHERE deleted = '{[21,40]}'", 1)
    wait_for_eviction(serve)


def test_it_keeps_what_a_crate_without_a_dispatcher_needs(shop: Installation) -> None:
    serve = without_workers(shop)
    shop.sql(
        """WITH new AS (
            INSERT INTO waljet.consumer (name, stream, stream_created) VALUES ('crate', 'OUTBOX', 0) RETURNING id)
        INSERT INTO waljet.consumer_position (consumer, done_to, stored_at, seen_at) SELECT id, 4, 0, now() FROM new"""
    )
    shop.place(10)
    wait_for_checkpoint(shop, 10)
    assert (serve.stored(), serve.stop()) == (6, 0)
    serve = without_workers(shop)
    wait_for_holder(serve, "crate", "no-dispatcher")
    assert serve.stored() == 6
    assert 'consumer "crate" is behind' in shop.waljet("status", beside=serve, code=3)
    shop.waljet("consumers", "remove", "crate", "--yes", beside=serve)
    wait_for_eviction(serve)


@pytest.mark.long
def test_a_crate_that_begins_after_evicted_events_is_logged_with_a_repair(shop: Installation) -> None:
    serve = shop.lead()
    shop.place(10)
    shop.wait_for_rows("waljet.consumer_position WHERE done_to = 10", 2)
    wait_for_eviction(serve)
    shop.sql(
        """WITH new AS (
            INSERT INTO waljet.consumer (name, stream, stream_created)
            SELECT 'crate', stream, stream_created FROM waljet.consumer LIMIT 1 RETURNING id)
        INSERT INTO waljet.consumer_position (consumer, done_to, stored_at, seen_at) SELECT id, 9, 0, now() FROM new"""
    )
    [repair] = wait_for("the warning", lambda: re.findall(r"consumers rewind \S+ \S+ crate", serve.log.read_text()))
    assert KEEP_ALL in serve.log.read_text()
    assert KEEP_ALL in shop.waljet("status", beside=serve, code=3)
    shop.waljet(*repair.split(), "--yes")
    assert shop.count("waljet.consumer_position WHERE done_to = 0") == 1


def test_a_client_of_nats_that_misses_evicted_events_is_told_how_to_get_all(either: Installation) -> None:
    async def waiting_for_new(name: str, policy: str) -> int | None:
        async with await nats.connect(serve.nats_url()) as client:
            created = await client.jetstream().add_consumer("OUTBOX", durable_name=name, deliver_policy=policy)
            return created.num_pending

    shop = either
    del shop.variables[MAX_STORE]
    serve = without_workers(shop)
    shop.place(1100)
    wait_for_checkpoint(shop, 1100)
    assert serve.stop() == 0
    serve = without_workers(shop)
    assert asyncio.run(waiting_for_new("ticker", "new")) == 0
    assert asyncio.run(waiting_for_new("audit", "all")) == 1000
    serve.wait_until("to tell other machines", lambda: KEEP_ALL in shop.waljet("status"))
    [warning] = [line for line in serve.log.read_text().splitlines() if KEEP_ALL in line]
    assert "audit" in warning
    assert serve.stop() == 0

    serve = without_workers(shop, **{MAX_STORE: "all"})
    assert asyncio.run(waiting_for_new("archive", "all")) == 1100
    assert KEEP_ALL not in shop.waljet("status", beside=serve)


@pytest.mark.parametrize(
    ("store", "first", "last"),
    [
        ("256MiB", 11, 18),
        pytest.param("256MiB", 1, 20, marks=pytest.mark.long),
        pytest.param(TINY, 11, 18, marks=pytest.mark.long),
    ],
)
def test_rows_that_are_deleted_while_a_target_is_down_show_in_status_resend_and_replay(
    either: Installation, store: str, first: int, last: int
) -> None:
    shop = either
    shop.variables[MAX_STORE] = store
    serve = without_workers(shop)
    shop.target.is_down = True
    shop.add_target()
    shop.place(20)
    wait_for_checkpoint(shop, 20)
    shop.wait_for_rows("waljet.target_status WHERE waiting = 20", 1)
    assert serve.stop() == 0
    shop.sql("DELETE FROM outbox WHERE seq BETWEEN %s AND %s", [first, last])
    shop.target.is_down = False
    serve = without_workers(shop)
    shop.waljet("targets", "resume", "acme")
    shop.wait_for_rows("waljet.target_status WHERE waiting = 0", 1)
    # An event that has failed may have a copy in the database.
    deleted, lost = last + 1 - first, 20 - len(set(shop.target.versions()))
    assert 8 <= lost <= deleted

    assert f"target acme has lost {lost} events" in shop.waljet("status")
    shop.waljet("targets", "accept-gap", "--yes")
    assert "has lost" not in shop.waljet("status")
    resend = ("targets", "resend", "acme", "--since", "1h", "--json")
    assert f'"missing": {deleted}' in shop.waljet(*resend, beside=serve, code=3 if deleted == 20 else 0)
    for flag, value in ("--since", "1h"), ("--from-lsn", "0/0"):
        assert "not included" in shop.waljet("replay", flag, value, "--strict", beside=serve, code=3)


def test_a_missing_page_of_the_journal_is_reported_while_it_prevents_eviction(shop: Installation) -> None:
    serve = without_workers(shop)
    shop.place(3)
    wait_for_checkpoint(shop, 3)

    def is_reported() -> bool:
        # The relay's first look at the journal may still repair this.
        shop.sql("UPDATE waljet.journal SET missing = '{[1,2)}'")
        shop.place(1)
        return "the journal lacks some messages" in shop.waljet("status", beside=serve)

    serve.wait_until("to report it", is_reported)
    shop.sql("UPDATE waljet.journal SET missing = '{}'")
    wait_for_eviction(serve)


@pytest.mark.parametrize("reason", ["no-row", pytest.param("replay", marks=pytest.mark.long)])
def test_it_keeps_what_the_database_cannot_give_back(shop: Installation, reason: str) -> None:
    serve = shop.lead()
    shop.waljet("consumers", "pause", "shipping")
    if reason == "no-row":
        shop.sql(
            """CREATE FUNCTION remove() RETURNS trigger LANGUAGE plpgsql AS $$
                BEGIN DELETE FROM outbox WHERE seq > 4; RETURN NULL; END $$;
            CREATE TRIGGER remove AFTER INSERT ON outbox EXECUTE FUNCTION remove()"""
        )
    shop.place(10)
    shop.check_effects("billing")
    if reason == "replay":
        shop.sql("UPDATE waljet.consumer_declaration SET replays = '{again}' WHERE name = 'shipping'")
        shop.waljet("replay", "--since", "1h", "--run", "again", "--yes", beside=serve)
    wait_for_holder(serve, "shipping", reason)
    assert serve.stored() == (6 if reason == "no-row" else 10)
    shop.waljet("consumers", "resume", "shipping")
    wait_for_eviction(serve)
    if reason == "no-row":
        shop.check_effects()


@pytest.mark.long
def test_a_durable_consumer_holds_its_events_and_a_database_that_is_down_holds_none(shop: Installation) -> None:
    serve = without_workers(shop, WALJET_CONSUMERS__DATABASES=f"postgres://shop@127.0.0.1:{free_port()}/other")
    shop.place(5)
    wait_for_checkpoint(shop, 5)
    wait_for_eviction(serve)
    assert "begins at sequence 5" in shop.waljet("seek", "--lsn", "0/0", "--consumer", "plain", beside=serve)
    shop.place(5)
    wait_for_checkpoint(shop, 10)
    wait_for_holder(serve, "plain", "durable")
    assert serve.stored() == 6


@pytest.mark.long
def test_a_purge_is_no_eviction(shop: Installation) -> None:
    async def purge() -> None:
        async with await nats.connect(serve.nats_url()) as client:
            await client.jetstream().purge_stream("OUTBOX")

    serve = without_workers(shop)
    shop.place(10)
    wait_for_checkpoint(shop, 10)
    wait_for_eviction(serve)
    asyncio.run(purge())
    shop.wait_for_rows("waljet.journal WHERE floor = 1 AND deleted = '{[10,10]}'", 1)


def test_a_shared_server_gets_all_kept_events(either: Installation) -> None:
    shop = either
    assert shop.lead().stop() == 0
    serve = without_workers(shop)
    shop.place(10)
    wait_for_checkpoint(shop, 10)
    assert serve.stored() <= 2
    assert serve.stop() == 0
    with contextlib.ExitStack() as cleanup:
        server = Nats(shop.folder, program("WALJET_NATS_SERVER"))
        cleanup.callback(server.kill)
        serve = shop.serve((), NATS_URL=server.url)
        shop.place(10)
        wait_for_checkpoint(shop, 20)
        assert (serve.stored(), serve.stop()) == (20, 0)
    serve = shop.lead()
    shop.check_effects()
    assert serve.stored() == 1


@pytest.mark.long
@pytest.mark.parametrize("server", ["WALJET_NATS_SERVER", "WALJET_OLD_NATS_SERVER"])
def test_a_start_reads_only_the_newest_rows(either: Installation, server: str) -> None:
    shop, kept = either, 30_000

    def rows_read_until_stop(serve: Instance) -> int:
        assert serve.stop() == 0
        wait_for("its sessions to end", lambda: shop.count("pg_stat_activity WHERE usename = 'shop'") == 1)
        read = "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_user_tables WHERE relname = 'outbox'"
        return int(shop.sql(read)[0][0])

    del shop.variables[MAX_STORE]
    shop.variables |= {"PATH": f"{program(server).parent}:/usr/bin:/bin", "WALJET_RETENTION__INTERVAL": "1h"}
    serve = without_workers(shop)
    shop.wait_for_rows("waljet.journal WHERE boundary IS NOT NULL", 1)
    shop.place(kept)
    wait_for_checkpoint(shop, kept)
    before = rows_read_until_stop(serve)
    serve = without_workers(shop)
    shop.place()
    wait_for_checkpoint(shop, kept + 1)
    assert serve.stored() == 1001
    assert rows_read_until_stop(serve) - before < kept / 2


@pytest.mark.long
def test_it_takes_less_in_a_small_folder(shop: Installation) -> None:
    if subprocess.run("unshare -Urm mount -t tmpfs none /tmp", shell=True, capture_output=True, check=False).returncode:
        pytest.skip("this user cannot mount a file system in a namespace")
    wrapper, mount = shop.folder / "in-small-folder", 'mount -t tmpfs -o size=16m none "$TMPDIR" && exec "$0" "$@"'
    wrapper.write_text(f"#!/bin/sh\nexec unshare -Urm sh -c '{mount}' '{program('WALJET_PROGRAM')}' \"$@\"\n")
    wrapper.chmod(0o755)
    del shop.variables[MAX_STORE]
    with contextlib.ExitStack() as cleanup:
        serve = Instance(shop.folder / "small", ("--", *WORKER), shop.variables, wrapper)
        cleanup.callback(serve.kill)
        serve.wait_until("to serve its workers", lambda: serve.leads() and shop.count("waljet.consumer") == 2)
        shop.place(80, padding=MIB // 4)
        shop.check_effects()
        assert "publishing failed" not in serve.log.read_text()
