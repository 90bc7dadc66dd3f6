"""`waljet serve`, from an empty database whose owner is no superuser."""

import base64
import contextlib
import hmac
import os
import random
import re
import signal
import statistics
import subprocess
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

import psycopg
import pytest
from rig.load import repeating
from rig.process import Process, free_port, wait_for
from rig.programs import CLIENTS
from rig.serve import WORKER, Installation, Instance, installed
from rig.servers import Nats, Postgres, program

pytestmark = pytest.mark.independent

EXAMPLE = CLIENTS.parent / "examples/serve"


def short_form_with(source: str) -> pytest.MarkDecorator:
    """Leaves the other source to the long form."""
    sources = [pytest.param(name, marks=[pytest.mark.long] * (name != source)) for name in ("slot", "polling")]
    return pytest.mark.parametrize("either", sources, indirect=True)


@pytest.fixture(params=["slot", "polling"])
def either(request: pytest.FixtureRequest) -> Iterator[Installation]:
    with installed(has_slot=request.param == "slot") as installation:
        yield installation


@pytest.fixture
def shop() -> Iterator[Installation]:
    with installed(has_slot=False) as installation:
        yield installation


def leaves_nothing(instance: Instance) -> None:
    wait_for(f"the processes of {instance.name} to end", lambda: not instance.processes())


@contextlib.contextmanager
def orders(shop: Installation) -> Iterator[None]:
    def place(*_: object) -> None:
        began = time.monotonic()
        with contextlib.suppress(psycopg.OperationalError, psycopg.errors.ReadOnlySqlTransaction):
            shop.place(3)
        # A busy machine gets fewer orders. With a fixed rate, its backlog would grow with each deployment.
        time.sleep(min(max(0.05, 6 * (time.monotonic() - began)), 1))

    with repeating(shop.variables["DATABASE_URL"], place, pause=0):
        yield


def test_the_page_shows_the_files_of_the_example() -> None:
    page = (CLIENTS.parent / "docs/workers/deployment.md").read_text()
    assert f"\n{(EXAMPLE / 'Procfile').read_text()}```" in page
    for name in "Dockerfile", "docker-compose.yml", "shop.service":
        assert f"examples/serve/{name})" in page, name


def test_the_procfile_gives_an_invoice_a_timer_a_mail_and_a_signed_webhook(either: Installation) -> None:
    _, _, *arguments = (EXAMPLE / "Procfile").read_text().replace("worker.py", str(EXAMPLE / "worker.py")).split()
    serve = either.serve(arguments[1:])
    serve.wait_until("to serve its worker", lambda: serve.leads() and either.count("waljet.consumer") == 1)
    has_slot = either.count("pg_replication_slots") == 1
    assert has_slot == (either.sql("SHOW wal_level") == [("logical",)])
    assert ("read through a slot" if has_slot else "is polled, because") in serve.log.read_text()
    either.add_target()
    either.sql(
        "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)"
        """VALUES ('order', '42', 'created', '{"total": 99, "seconds_to_pay": 0.5}')"""
    )
    serve.wait_until("to send the mail", lambda: "reminder for order 42" in serve.out.read_text())
    assert either.sql("TABLE invoice") == [("42", 99)]
    assert "all events are processed" in either.waljet("wait", beside=serve) and either.target.requests

    headers, body = wait_for("the webhook", lambda: either.target.requests)[0]
    secret = re.findall(r"whsec_(\S+)", either.waljet("targets", "secret", "acme"))[0]
    signed = f"{headers['webhook-id']}.{headers['webhook-timestamp']}.".encode() + body
    signature = base64.b64encode(hmac.digest(base64.b64decode(secret), signed, "sha256")).decode()
    assert headers["webhook-signature"] == f"v1,{signature}"

    assert "order.created" in either.waljet("trace", "order/42", beside=serve)
    assert "shop" in either.waljet("consumers", beside=serve)
    assert re.search(r"ready +yes", either.waljet("status", beside=serve))
    assert serve.stop() == 0
    warnings = re.findall(r'.*"(?:WARN|ERROR)".*', serve.log.read_text())
    assert [line for line in warnings if '"end":"postgres"' not in line] == []
    leaves_nothing(serve)
    assert not list(serve.temporary.glob("*/nats-*"))


def still_open(client_ports: list[int], shop: Installation) -> int:
    sockets, established = Path("/proc/net/tcp").read_text(), "01"
    return sum(f":{port:04X} 0100007F:{shop.postgres.port:04X} {established} " in sockets for port in client_ports)


def connections_during_work(shop: Installation, end_of_round: Callable[[], object]) -> list[int]:
    """Returns samples of how many connections waljet has, with two consumers, timers and webhooks."""
    samples: list[int] = []

    def sample(connection: psycopg.Connection, _: int) -> None:
        ports = connection.execute("SELECT client_port FROM pg_stat_activity WHERE application_name ^@ 'waljet'")
        # On a busy machine, a server process can outlast its connection until the next one is open.
        samples.append(still_open([port for [port] in ports if port], shop) if ports.rowcount > 8 else ports.rowcount)

    def work() -> None:
        shop.sql("SELECT waljet.schedule('user.reminded', '1', now() + interval '1 second', '{}')")
        shop.place(20)
        shop.check_effects()
        shop.check_webhooks()
        wait_for("the timer", lambda: shop.count("waljet.timer") == 0)
        end_of_round()

    shop.add_target()
    # The checks at the start, and the first boundary, have connections of their own.
    work()
    shop.wait_for_rows("waljet.journal WHERE boundary ->> 'limits' IS NOT NULL", 1)
    with repeating(shop.variables["DATABASE_URL"], sample):
        for _ in range(3):
            work()
    return samples


@short_form_with("polling")
def test_it_keeps_six_connections_for_two_consumers_with_timers_and_webhooks(either: Installation) -> None:
    either.lead()
    # The samples span two intervals of the cleanup, which needs no connection of its own while nothing is due.
    samples = connections_during_work(either, lambda: time.sleep(7))
    assert 0 < statistics.median(samples) <= 6, Counter(samples)


@short_form_with("slot")
def test_a_clean_up_takes_two_more_connections_and_gives_them_back(either: Installation) -> None:
    level = "info,waljet_postgres::connect::common=debug"
    serve = either.lead(WALJET_RETENTION__KEEP="0s", WALJET_RETENTION__INTERVAL="1s", RUST_LOG=level)
    samples = connections_during_work(either, lambda: wait_for("the cleanup", lambda: either.count("outbox") == 0))
    assert min(samples) <= 6, Counter(samples)
    # The manual allows a connection for each slow query.
    assert max(samples) <= 8 + serve.log.read_text().count("a request is slow"), Counter(samples)


@pytest.mark.long
def test_the_steps_of_the_manual_erase_a_person(either: Installation) -> None:
    page = (CLIENTS.parent / "docs/reference/personal-data.md").read_text()
    [overwrite] = re.findall(r"^UPDATE outbox .*;$", page, re.MULTILINE)
    old = either.lead()
    either.add_target()
    either.sql(
        "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)"
        """VALUES ('user', '7', 'signed_up', '{"name": "Ada"}')"""
    )
    either.place(20)
    either.waljet("dead-letters", "list", "--aggregate", "user/7", beside=old)
    either.waljet("timers", "list", "--aggregate", "user/7", beside=old)
    either.waljet("wait", "--no-follow", beside=old)
    assert old.payload_at(1) == {"name": "Ada"}

    either.sql(overwrite)
    assert old.stop() == 0
    new = either.lead()
    either.place(20)
    either.check_effects()
    assert either.check_webhooks() == 0
    assert new.payload_at(1) == {}


@short_form_with("slot")
def test_two_that_start_at_the_same_moment_both_come_up(either: Installation) -> None:
    both = [either.serve(), either.serve()]
    for instance in both:
        instance.wait_until("to be ready", instance.is_ready)
    wait_for("one to lead", lambda: any(instance.leads() for instance in both))
    first, second = sorted(both, key=Instance.leads, reverse=True)
    assert second.status()["stands_by"]
    wait_for("both consumers", lambda: either.count("waljet.consumer") == 2)
    either.place(50)
    either.check_effects()
    first.kill()
    leaves_nothing(first)
    either.place(50)
    either.check_effects()


def test_it_ends_with_the_exit_code_of_its_command(shop: Installation) -> None:
    assert shop.serve(["--", "sh", "-c", "sleep 1000 & exit 7"]).wait() == 7
    assert shop.serve(["--", "no-such-program"]).wait() == 127
    waiting = shop.serve(["--", "sleep", "1000"])
    waiting.wait_until("to lead", waiting.leads)
    assert waiting.stop() == 0
    assert shop.count("waljet.store_lease") == 0
    nowhere = {"WALJET_NATS__URL": f"nats://127.0.0.1:{free_port()}", "WALJET_ADMIN__LISTEN": "off"}
    assert "start it: waljet serve" in shop.waljet("status", code=1, variables=nowhere)


def test_a_new_process_gets_the_address_of_the_page_when_it_takes_over(shop: Installation) -> None:
    old = shop.lead()
    new = shop.serve(WALJET_ADMIN__LISTEN=f"127.0.0.1:{old.port}")
    new.port = old.port
    new.wait_until("to stand by", lambda: "standing by" in new.log.read_text())
    assert old.stop() == 0
    new.wait_until("to lead", new.leads)


@pytest.mark.long
def test_a_frozen_process_loses_its_turn_and_stands_by(shop: Installation) -> None:
    first = shop.lead()
    second = shop.serve()
    second.wait_until("to be ready", second.is_ready)
    with orders(shop):
        wait_for("effects", lambda: shop.count("effect") > 20)
        first.signal(signal.SIGSTOP)
        second.wait_until("to lead", second.leads)
        first.signal(signal.SIGCONT)
        first.wait_until("to stand by", lambda: first.status().get("stands_by"))
        assert second.stop() == 0
        first.wait_until("to lead", first.leads)
    shop.check_effects()


def fail_over(shop: Installation, standby: Postgres) -> None:
    """The standby gets all that the primary has committed."""
    # After a crash of the primary, the standby waits for some seconds before it connects again.
    is_streaming = "SELECT 1 FROM pg_stat_replication WHERE application_name = 'walreceiver' AND state = 'streaming'"
    with psycopg.connect(shop.postgres.url(), autocommit=True) as connection:
        wait_for("the standby to follow the primary", lambda: connection.execute(is_streaming).fetchone())
    shop.postgres.stop()
    with psycopg.connect(standby.url(), autocommit=True) as connection:
        connection.execute("SELECT pg_promote()")
    shop.postgres = standby


@pytest.mark.parametrize("count", [8, pytest.param(30, marks=pytest.mark.long)])
@short_form_with("slot")
def test_deployments_on_empty_disks_lose_and_repeat_nothing(either: Installation, count: int) -> None:
    shop, seed = either, int(os.environ.get("WALJET_SEED", random.randrange(1 << 32)))
    print(f"WALJET_SEED={seed}")
    chance, kills = random.Random(seed), 0
    level = f"wal_level={shop.sql('SHOW wal_level')[0][0]}"
    standby = Postgres(shop.folder, shop.postgres.binaries, level, primary=shop.postgres.url())
    hosts = f"127.0.0.1:{shop.postgres.port},127.0.0.1:{standby.port}"
    shop.variables["DATABASE_URL"] = f"postgresql://shop@{hosts}/shop?target_session_attrs=read-write"
    old = shop.lead()
    shop.add_target()
    with orders(shop):
        for number in range(count):
            step = number * 8 // count if number * 8 % count < 8 else None
            if step == 1:
                shop.waljet("consumers", "pause", "shipping")
                shop.target.is_down = True
            elif step == 2:
                old.kill_nats()
            elif step == 3:
                shop.postgres.crash()
                shop.postgres.start()
            elif step == 6:
                shop.waljet("consumers", "resume", "shipping")
                shop.target.is_down = False
            overlaps, is_killed = step in (4, 5) or number % 3 == 0, number % 4 == 1 or chance.random() < 0.2
            new = shop.serve() if overlaps else None
            if new:
                new.wait_until("to be ready", new.is_ready)
            if step == 4:
                shop.postgres.crash()
                shop.postgres.start()
            elif step == 5:
                fail_over(shop, standby)
            time.sleep(chance.random() * 2)
            kills += is_killed or step in (2, 3, 4, 5)
            if is_killed:
                old.kill()
            else:
                assert old.stop() == 0, old.log.read_text()
            leaves_nothing(old)
            old = new or shop.serve()
            old.wait_until("to lead", old.leads)
            shop.wait_for_rows("effect WHERE consumer = 'billing'", shop.count("placed") + 1)
    shop.check_effects()
    repeated = shop.check_webhooks()
    print(f"{count} deployments, {kills} crashes, {shop.count('placed')} events, {repeated} repeated webhooks")
    # The events of each of the ten orders are sent one after the other. A crash can also lose the last results.
    assert repeated <= kills * 30
    assert "new timeline" in "".join(log.read_text() for log in shop.folder.glob("serve-*.log"))


def test_a_first_start_that_loses_a_connection_still_cleans_up() -> None:
    with installed(has_slot=False) as shop:
        with psycopg.connect(shop.postgres.url(database="shop"), autocommit=True) as connection:
            connection.execute(
                """CREATE SEQUENCE tries;
                CREATE FUNCTION cut() RETURNS event_trigger SECURITY DEFINER LANGUAGE plpgsql AS $$ BEGIN
                    IF to_regclass('waljet.consumer') IS NOT NULL AND nextval('public.tries') = 1 THEN
                        PERFORM pg_terminate_backend(pg_backend_pid());
                    END IF;
                END $$;
                CREATE EVENT TRIGGER cut ON ddl_command_end EXECUTE FUNCTION cut()"""
            )
        serve = shop.serve((), WALJET_RETENTION__KEEP="1s", WALJET_RETENTION__INTERVAL="200ms")
        serve.wait_until("to lead", serve.leads)
        assert "waiting until this is fixed" in serve.log.read_text()
        assert shop.count("waljet.installation WHERE created_at IS NOT NULL") == 1
        shop.place(10)
        wait_for("the cleanup", lambda: shop.count("outbox") == 0)


@pytest.mark.parametrize(
    ("either", "backlog"),
    [("polling", 3000), ("slot", 300), pytest.param("slot", 3000, marks=pytest.mark.long)],
    indirect=["either"],
)
def test_growth_ends_but_a_paused_consumer_and_a_target_that_is_down_lose_nothing(
    either: Installation, backlog: int
) -> None:
    shop = either
    shop.variables |= {"WALJET_RETENTION__KEEP": "1s", "WALJET_RETENTION__INTERVAL": "200ms"}
    serve = shop.lead()
    shop.add_target()

    def is_empty() -> bool:
        return shop.count("outbox") == shop.count("waljet.journal_page") == serve.stored() == 0

    shop.place(100)
    wait_for("the cleanup", is_empty)
    shop.waljet("consumers", "pause", "shipping")
    shop.target.is_down = True
    shop.place(backlog)
    wait_for("a hold", lambda: serve.status().get("clean_up_waits_for", {}).get("age_seconds", 0) > 3)
    assert "still needs events" in shop.waljet("status", beside=serve)
    serve.kill()
    serve = shop.lead()
    shop.waljet("consumers", "resume", "shipping")
    shop.check_effects()
    shop.target.is_down = False
    shop.check_webhooks()
    wait_for("the cleanup", is_empty)
    assert serve.stop() == 0
    shop.lead()
    shop.place(10)
    shop.check_effects()


def test_rows_from_before_the_migration_stay(shop: Installation) -> None:
    shop.sql(shop.waljet("schema"))
    shop.sql("INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('user', '1', 'unpublished')")
    shop.sql("UPDATE outbox SET created_at = now() - interval '1 day'")
    shop.waljet("init", "--skip-existing")
    shop.lead(WALJET_RETENTION__KEEP="0s", WALJET_RETENTION__INTERVAL="200ms")
    shop.place(10)
    shop.check_effects()
    wait_for("the cleanup", lambda: shop.count("outbox") <= 1)
    assert shop.sql("SELECT event_type FROM outbox") == [("unpublished",)]


@pytest.mark.long
@pytest.mark.parametrize("servers", [1, 3])
def test_it_moves_to_a_shared_server_or_cluster_and_back(either: Installation, servers: int) -> None:
    shop, nats = either, Nats(either.folder, program("WALJET_NATS_SERVER"), servers)
    with contextlib.ExitStack() as cleanup:
        cleanup.callback(nats.kill)
        running = [shop.lead()]
        shop.add_target()
        with orders(shop):
            for urls in [nats.url] * 2, [""], [nats.url]:
                new = [shop.serve(NATS_URL=url) for url in urls]
                for instance in new:
                    instance.wait_until("to be ready", instance.is_ready)
                for instance in running:
                    assert instance.stop() == 0
                running = new
                shop.wait_for_rows("effect", 2 * shop.count("placed") + 20)
        shop.check_effects()
        assert shop.check_webhooks() == 0


@short_form_with("slot")
def test_an_installation_of_run_moves_to_serve(either: Installation) -> None:
    shop, nats = either, Nats(either.folder, program("WALJET_NATS_SERVER"))
    source = "wal" if shop.sql("SHOW wal_level") == [("logical",)] else "poll"
    of_run = {"WALJET_NATS__URL": nats.url, "WALJET_POSTGRES__SOURCE": source, "WALJET_ADMIN__LISTEN": "off"}
    with contextlib.ExitStack() as cleanup:
        cleanup.callback(nats.kill)
        shop.waljet("init", "--with", "dispatch", variables=of_run)
        worker = Process(shop.folder / "worker", WORKER, variables=shop.variables | {"NATS_URL": nats.url})
        cleanup.callback(worker.kill)

        def run(**more: str) -> Process:
            command: list[str | Path] = [program("WALJET_PROGRAM"), "run", "--with", "dispatch,deliver"]
            process = Process(shop.folder / "run", command, variables=shop.variables | of_run | more)
            cleanup.callback(process.kill)
            return process

        without_journal = run(WALJET_CHECKPOINT__JOURNAL="false")
        wait_for("both consumers", lambda: shop.count("waljet.consumer") == 2)
        shop.place(50)
        shop.check_effects()
        assert without_journal.stop() == 0
        refused = shop.serve()
        assert refused.wait() == 1
        assert "the journal does not have all events" in refused.log.read_text()

        with_journal = run()
        wait_for("the journal", lambda: shop.count("waljet.journal_page WHERE first_sequence = 1"))
        with orders(shop):
            serve = shop.serve(WALJET_RETENTION__KEEP="0s", WALJET_RETENTION__INTERVAL="200ms")
            serve.wait_until("to stand by", lambda: serve.status().get("stands_by"))
            assert (worker.stop(), with_journal.stop()) == (0, 0)
            nats.kill()
            serve.wait_until("to lead", serve.leads)
        shop.check_effects()
        assert shop.count("outbox") == shop.count("placed")


@pytest.mark.parametrize(
    ("variable", "value"),
    [
        ("WALJET_OUTBOX__MESSAGE_PREFIX", "shop"),
        ("WALJET_CHECKPOINT__STORE", "nats"),
        ("WALJET_CHECKPOINT__JOURNAL", "false"),
        ("WALJET_DEAD_LETTER__STORE", "nats"),
    ],
)
def test_its_own_server_is_refused_what_a_refill_cannot_bring_back(
    shop: Installation, variable: str, value: str
) -> None:
    assert "could not fill the built-in NATS server again" in shop.waljet("serve", code=2, variables={variable: value})


@pytest.mark.parametrize(
    ("kind", "answer", "slot"),
    [
        ("fork", ("copy", "--yes"), "staging"),
        ("fork", ("serve", "--is-original"), None),
        ("fork", ("copy", "--yes"), None),
        pytest.param("dump", ("copy", "--yes"), "staging", marks=pytest.mark.long),
        pytest.param("dump", ("copy", "--yes"), None, marks=pytest.mark.long),
        pytest.param("dump", ("serve", "--is-original"), None, marks=pytest.mark.long),
    ],
)
@short_form_with("slot")
def test_a_database_that_may_be_a_copy_waits_for_an_answer(
    either: Installation, kind: str, answer: tuple[str, str], slot: str | None
) -> None:
    shop = either
    if kind == "dump":
        shop.variables["WALJET_SERVE__NAME"] = "production"
    original = shop.lead()
    shop.add_target()
    shop.place(20)
    shop.check_effects()
    shop.check_webhooks()
    assert original.stop() == 0
    shop.place(20)

    (shop.folder / "other").mkdir(0o755)
    binaries, level = shop.postgres.binaries, f"wal_level={shop.sql('SHOW wal_level')[0][0]}"
    other = Postgres(shop.folder / "other", binaries, level, primary=shop.postgres.url() if kind == "fork" else None)
    if kind == "fork":
        fail_over(shop, other)
    else:
        dump = subprocess.check_output([binaries / "pg_dumpall", f"--dbname={shop.postgres.url()}"])
        subprocess.run([binaries / "psql", other.url()], input=dump, capture_output=True, check=True)
        shop.postgres.stop()
        shop.postgres = other
    shop.variables["DATABASE_URL"] = other.url("shop", "shop")
    if slot:
        shop.variables["WALJET_POSTGRES__SLOT"] = slot

    serve = shop.serve()
    serve.wait_until("to ask", lambda: serve.status().get("code") == "may-be-copy")
    assert not serve.is_ready()
    assert f"waljet {' '.join(answer)}" in serve.status()["hint"]
    assert (shop.count("effect"), len(shop.target.requests)) == (40, 20)
    shop.waljet(*answer)
    serve.wait_until("to lead", serve.leads)
    if answer[0] == "serve":
        shop.place(20)
        shop.check_effects()
        assert shop.check_webhooks() == 0
    else:
        shop.waljet("consumers", "resume", "billing")
        shop.place(5)
        wait_for("the new events", lambda: shop.count("effect") >= 45)
        assert (shop.count("effect"), len(shop.target.requests)) == (45, 20)


def test_status_counts_a_new_dead_letter_in_the_line_of_its_consumer(shop: Installation) -> None:
    serve = shop.lead()
    serve.wait_until("to cache the consumers", lambda: len(serve.status().get("consumers", [])) == 2)
    shop.sql("INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('order', '1', 'changed')")
    shop.wait_for_rows("waljet.consumer_event WHERE dead", 2)
    status = shop.waljet("status", beside=serve, code=3)
    assert re.findall(r"in its database, (\d+) dead letter", status) == ["1", "1"], status
