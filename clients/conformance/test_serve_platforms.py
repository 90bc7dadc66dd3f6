"""What platforms and operators do around `waljet serve`."""

import asyncio
import contextlib
import json
import os
import resource
import shutil
import signal
from collections.abc import Iterator

import psycopg
import pytest
from nats import connect
from rig.process import Process, free_port
from rig.proxy import Mode, Proxy
from rig.serve import WORKER, Installation, installed
from rig.servers import Nats, Pooler, answers, body_of, program

pytestmark = pytest.mark.independent


@pytest.fixture
def shop() -> Iterator[Installation]:
    with installed(has_slot=False) as installation:
        yield installation


@pytest.fixture
def with_slot() -> Iterator[Installation]:
    with installed(has_slot=True) as installation:
        yield installation


@pytest.fixture
def cleanup() -> Iterator[contextlib.ExitStack]:
    with contextlib.ExitStack() as stack:
        yield stack


def as_superuser(shop: Installation, *statements: str) -> None:
    with psycopg.connect(shop.postgres.url(), autocommit=True) as connection:
        for statement in statements:
            connection.execute(statement.encode())


def events_flow(shop: Installation) -> None:
    shop.place(10)
    shop.check_effects()


@pytest.mark.parametrize("fault", ["emptied", "full", pytest.param("frozen", marks=pytest.mark.long)])
def test_a_broken_server_is_replaced_beneath_the_running_command(shop: Installation, fault: str) -> None:
    serve = shop.lead()
    events_flow(shop)
    [server] = serve.processes("nats-server")
    if fault == "emptied":
        for folder in serve.temporary.iterdir():
            # Once a file is missing, serve removes the others and creates new ones, which would make rmtree fail.
            shutil.rmtree(folder.rename(shop.folder / f"removed-{folder.name}"))
    elif fault == "full":
        # Its writes fail as on a full disk, for which a test would need the right to mount one.
        resource.prlimit(server, resource.RLIMIT_FSIZE, (0, 0))
    else:
        os.kill(server, signal.SIGSTOP)
    shop.place(10)
    serve.wait_until("to replace its server", lambda: server not in serve.processes("nats-server"))
    events_flow(shop)
    assert serve.stored() == 30
    assert serve.stop() == 0


@pytest.mark.long
def test_a_server_that_breaks_in_a_refill_is_replaced(shop: Installation) -> None:
    async def delete_stream() -> None:
        async with await connect(serve.nats_url()) as client:
            await client.jetstream().delete_stream("OUTBOX")

    serve = shop.lead()
    shop.place(100)
    shop.check_effects()
    shop.wait_for_rows("waljet.checkpoint WHERE stream_sequence = 100", 1)
    [server] = serve.processes("nats-server")
    # There is room for a new stream, but not for its messages.
    resource.prlimit(server, resource.RLIMIT_FSIZE, (8192, 8192))
    asyncio.run(delete_stream())
    shop.place(10)
    serve.wait_until("to replace its server", lambda: server not in serve.processes("nats-server"))
    events_flow(shop)


@pytest.mark.long
def test_an_idle_standby_replaces_its_frozen_server(shop: Installation) -> None:
    old, new = shop.lead(), shop.serve()
    new.wait_until("to be ready", new.is_ready)
    [server] = new.processes("nats-server")
    os.kill(server, signal.SIGSTOP)
    new.wait_until("to replace its server", lambda: server not in new.processes("nats-server"))
    assert old.stop() == 0
    events_flow(shop)


def test_two_logins_take_turns(shop: Installation) -> None:
    old = shop.lead()
    as_superuser(shop, "CREATE ROLE second LOGIN IN ROLE shop")
    for role in "second", "shop":
        new = shop.serve(DATABASE_URL=shop.postgres.url(role, "shop"))
        new.wait_until("to be ready", new.is_ready)
        assert old.stop() == 0
        events_flow(shop)
        old = new


def test_a_standby_is_ready_only_when_it_could_take_over(with_slot: Installation) -> None:
    shop = with_slot
    old = shop.lead()
    # A role does not inherit the attribute REPLICATION.
    as_superuser(shop, "CREATE ROLE second LOGIN IN ROLE shop")
    new = shop.serve(DATABASE_URL=shop.postgres.url("second", "shop"))
    new.wait_until("to check itself", lambda: new.is_ready() or "REPLICATION" in str(new.status().get("hint")))
    assert not answers(f"http://127.0.0.1:{new.port}/readyz?standby=ok")
    as_superuser(shop, new.status()["hint"].split(";")[0])
    new.wait_until("to be ready", new.is_ready)
    assert old.stop() == 0
    events_flow(shop)


def test_a_standby_stays_ready_while_the_database_is_down(with_slot: Installation) -> None:
    with_slot.lead()
    standby = with_slot.serve()
    standby.wait_until("to be ready", standby.is_ready)
    with_slot.postgres.stop()
    standby.wait_until("to notice the outage", lambda: "waiting until this is fixed" in standby.log.read_text())
    assert standby.is_ready()


def test_a_leader_that_is_cut_off_loses_the_slot(with_slot: Installation, cleanup: contextlib.ExitStack) -> None:
    shop, proxy = with_slot, Proxy(with_slot.postgres.port)
    cleanup.callback(proxy.close)
    as_superuser(shop, "ALTER SYSTEM SET wal_sender_timeout = '1h'", "SELECT pg_reload_conf()")
    shop.variables["WALJET_SERVE__NAME"] = "production"
    shop.lead(DATABASE_URL=f"postgresql://shop@127.0.0.1:{proxy.port}/shop")
    new = shop.serve()
    new.wait_until("to be ready", new.is_ready)
    events_flow(shop)
    proxy.mode = Mode.HANG
    proxy.hang()
    events_flow(shop)


@pytest.mark.parametrize("nats", ["built-in", pytest.param("shared", marks=pytest.mark.long)])
def test_it_continues_where_dev_has_stopped(with_slot: Installation, cleanup: contextlib.ExitStack, nats: str) -> None:
    shop, url = with_slot, f"nats://127.0.0.1:{free_port()}"
    if nats == "shared":
        server = Nats(shop.folder, program("WALJET_NATS_SERVER"))
        cleanup.callback(server.kill)
        url = shop.variables["NATS_URL"] = server.url
    # With such a column, `waljet dev` records the present rows instead of publishing them.
    shop.sql(shop.waljet("schema") + "ALTER TABLE outbox ADD sent_at timestamptz")
    shop.sql("INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('user', '1', 'earlier')")
    variables = shop.variables | {"NATS_URL": url, "WALJET_ADMIN__LISTEN": "off"}
    dev = Process(shop.folder / "dev", [program("WALJET_PROGRAM"), "dev", "--", *WORKER], variables=variables)
    cleanup.callback(dev.kill)
    dev.wait_until("to be ready", lambda: "ready:" in dev.log.read_text())
    shop.add_target()
    events_flow(shop)

    serve = shop.serve()
    serve.wait_until("to wait for dev", lambda: serve.status().get("code") == "database-in-use")
    serve.signal(signal.SIGSTOP)
    dev.stop()
    shop.place(10)
    serve.signal(signal.SIGCONT)
    serve.wait_until("to lead", serve.leads)
    events_flow(shop)
    assert shop.check_webhooks() == 0
    assert shop.count("waljet.installation WHERE created_at IS NOT NULL") == 1
    record = "SELECT slot, cardinality(hashes) FROM waljet.takeover FULL JOIN waljet.earlier_rows USING (slot)"
    assert shop.sql(record) == [("waljet", 1)]


@pytest.mark.skipif("WALJET_PGBOUNCER" not in os.environ, reason="needs PgBouncer")
def test_a_restart_behind_a_pooler_is_noticed(shop: Installation, cleanup: contextlib.ExitStack) -> None:
    pooler = Pooler(shop.folder, shop.postgres, "shop")
    cleanup.callback(pooler.process.kill)
    shop.variables["WALJET_SERVE__NAME"] = "production"
    leader = shop.serve([])
    leader.wait_until("to lead", lambda: leader.leads() and shop.count("waljet.journal"))
    direct, pooled = shop.variables["DATABASE_URL"], pooler.url.removesuffix("postgres") + "shop"
    # An idle standby opens no new connections, and the pooler keeps its old ones.
    standby = shop.serve([], DATABASE_URL=pooled, WALJET_POSTGRES__SOURCE="poll", WALJET_DISPATCH__DATABASES=direct)
    standby.wait_until("to be ready", standby.is_ready)
    standby.signal(signal.SIGSTOP)
    shop.postgres.stop()
    shop.postgres.start()
    noticed = "the store of NATS is filled from it again"
    leader.wait_until("to lead again", lambda: noticed in leader.log.read_text() and leader.leads())
    pooler.process.wait_until("to reach the server", lambda: accepts_queries(pooled))
    standby.signal(signal.SIGCONT)
    standby.wait_until("to notice", lambda: noticed in standby.log.read_text())
    assert "the server was restarted or replaced" in standby.log.read_text()


@pytest.mark.skipif("WALJET_PGBOUNCER" not in os.environ, reason="needs PgBouncer")
def test_the_journal_is_read_with_the_pinned_settings_if_a_pooler_drops_options(
    shop: Installation, cleanup: contextlib.ExitStack
) -> None:
    first = shop.lead(WALJET_SERVE__NAME="production")
    events_flow(shop)
    assert first.stop() == 0
    shop.sql("ALTER ROLE shop SET bytea_output = escape")
    pooler = Pooler(shop.folder, shop.postgres, "shop", ignored="extra_float_digits, options")
    cleanup.callback(pooler.process.kill)
    direct, pooled = shop.variables["DATABASE_URL"], pooler.url.removesuffix("postgres") + "shop"
    second = shop.lead(WALJET_SERVE__NAME="production", WALJET_POSTGRES__URL=pooled, WALJET_DISPATCH__DATABASES=direct)
    events_flow(shop)
    assert second.stored() == 20
    assert second.stop() == 0
    assert "the journal may lack" not in second.log.read_text()


@pytest.mark.long
def test_a_start_says_why_it_has_needed_the_whole_setup(shop: Installation) -> None:
    assert shop.serve(["--", "true"]).wait() == 0
    # Each start removes such a mark, which fails only the first time.
    with psycopg.connect(shop.postgres.url(database="shop")) as superuser:
        superuser.execute(
            """CREATE SEQUENCE tries; ALTER SEQUENCE tries OWNER TO shop;
            COMMENT ON SEQUENCE tries IS '[waljet.created: ';
            CREATE FUNCTION refuse() RETURNS event_trigger LANGUAGE plpgsql
            AS $$ BEGIN IF nextval('public.tries') = 1 THEN RAISE 'not now' USING ERRCODE = '0A000'; END IF; END $$;
            CREATE EVENT TRIGGER refuse ON ddl_command_start WHEN TAG IN ('COMMENT') EXECUTE FUNCTION refuse()"""
        )
    [line] = [line for line in shop.lead().log.read_text().splitlines() if "ran the full setup" in line]
    assert "not now" in line


def test_other_commands_follow_its_choice_of_polling(shop: Installation, cleanup: contextlib.ExitStack) -> None:
    nats = Nats(shop.folder, program("WALJET_NATS_SERVER"))
    cleanup.callback(nats.kill)
    shop.variables |= {"WALJET_NATS__URL": nats.url, "WALJET_ADMIN__LISTEN": "off"}
    assert shop.serve(["--", "true"]).wait() == 0
    assert "the tables are polled" in shop.waljet("check")
    shop.place(5)
    run = Process(shop.folder / "run", [program("WALJET_PROGRAM"), "run"], variables=shop.variables)
    cleanup.callback(run.kill)
    run.wait_until("to publish", lambda: shop.count("waljet.checkpoint WHERE stream_sequence = 5"))
    assert run.stop() == 0
    assert "the tables are polled" in shop.waljet("check")


def accepts_queries(url: str) -> bool:
    with contextlib.suppress(psycopg.Error), psycopg.connect(url) as connection:
        return connection.execute("SELECT 1").fetchone() is not None
    return False


def test_dispatch_and_deliver_answer_probes_until_they_reach_their_database(
    shop: Installation, cleanup: contextlib.ExitStack
) -> None:
    nats = Nats(shop.folder, program("WALJET_NATS_SERVER"))
    cleanup.callback(nats.kill)
    shop.variables |= {"WALJET_NATS__URL": nats.url, "WALJET_POSTGRES__SOURCE": "poll"}
    shop.waljet("init", "--with", "dispatch,deliver")
    for part in "dispatch", "deliver":
        check_probes_without_database(shop, part, cleanup)


def check_probes_without_database(shop: Installation, part: str, cleanup: contextlib.ExitStack) -> None:
    shop.postgres.stop()
    address = f"127.0.0.1:{free_port()}"
    variables = shop.variables | {f"WALJET_{part.upper()}__LISTEN": address}
    process = Process(shop.folder / part, [program("WALJET_PROGRAM"), part], variables=variables)
    cleanup.callback(process.kill)
    process.wait_until("to be alive", lambda: answers(f"http://{address}/livez"))
    process.wait_until("to say why", lambda: code_in_status(address) == "postgres-unreachable")
    assert not answers(f"http://{address}/readyz?standby=ok")
    shop.postgres.start()
    process.wait_until("to be ready", lambda: answers(f"http://{address}/readyz"))
    assert process.stop() == 0


def code_in_status(address: str) -> object:
    return json.loads(body_of(f"http://{address}/status", timeout=10) or "{}").get("code")
