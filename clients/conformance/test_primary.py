"""A server becomes read-only by default and stays up, as at a blue/green switchover or with a full disk."""

import contextlib
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psycopg
import pytest
from rig.process import FLOWING_OR_STUCK, Process, free_port, wait_for
from rig.proxy import Proxy
from rig.serve import WORKER, Installation, Instance, installed
from rig.servers import Nats, Postgres, body_of, program

pytestmark = pytest.mark.independent

READ_ONLY = "is read-only (default_transaction_read_only = on)"
SESSIONS = "SELECT pid FROM pg_stat_activity WHERE application_name LIKE 'waljet%'"
FIRED = "outbox WHERE event_type = 'due'"


def as_superuser(server: Postgres, statement: str) -> list[tuple[Any, ...]]:
    options = "-c default_transaction_read_only=off"
    with psycopg.connect(server.url(database="shop"), autocommit=True, options=options) as connection:
        cursor = connection.execute(statement.encode())
        return cursor.fetchall() if cursor.description else []


def set_read_only(server: Postgres, value: str, scope: str = "SYSTEM") -> None:
    as_superuser(server, f"ALTER {scope} SET default_transaction_read_only = {value}")
    as_superuser(server, "SELECT pg_reload_conf()")

    def has_reloaded() -> bool:
        with psycopg.connect(server.url("shop", "shop")) as connection:
            return connection.info.parameter_status("default_transaction_read_only") == value

    wait_for("the new setting", has_reloaded)


@contextlib.contextmanager
def running(shop: Installation, form: str, source: str) -> Iterator[list[Process]]:
    """Gives the processes of waljet, the relay's first. With `run`, each part has its own."""
    with contextlib.ExitStack() as cleanup:
        if form != "serve":
            nats = Nats(shop.folder, program("WALJET_NATS_SERVER"))
            cleanup.callback(nats.kill)
            shop.variables["NATS_URL"] = nats.url
        if form != "run":
            yield [shop.lead()]
            return

        def start(name: str, *command: str | Path) -> Process:
            process = Process(shop.folder / name, command, variables=shop.variables)
            cleanup.callback(process.kill)
            return process

        shop.variables |= {"WALJET_POSTGRES__SOURCE": source, "WALJET_POSTGRES__ON_GAP": "catch-up"}
        for part in "ADMIN", "DISPATCH", "DELIVER":
            shop.variables[f"WALJET_{part}__LISTEN"] = f"127.0.0.1:{free_port()}"
        shop.waljet("init", "--with", "dispatch,deliver")
        start("worker", *WORKER)
        yield [start(verb, program("WALJET_PROGRAM"), verb) for verb in ("run", "dispatch", "deliver")]


def overview(serve: Instance) -> str:
    return str(body_of(f"http://127.0.0.1:{serve.port}/overview", timeout=30) or "")


def long(*values: str) -> Any:
    return pytest.param(*values, marks=pytest.mark.long)


@pytest.mark.parametrize(
    ("form", "source", "variant", "scope"),
    [
        ("serve", "wal", "sessions end", "SYSTEM"),
        ("serve", "wal", "sessions end", "DATABASE shop"),
        ("run", "poll", "sessions stay", "SYSTEM"),
        long("serve", "wal", "sessions stay", "SYSTEM"),
        long("serve", "poll", "two hosts", "SYSTEM"),
        long("serve with NATS", "wal", "sessions stay", "SYSTEM"),
        long("serve with NATS", "poll", "sessions end", "SYSTEM"),
        long("run", "wal", "two hosts", "SYSTEM"),
        long("run", "wal", "no timers", "SYSTEM"),
        long("run", "poll", "no timers", "SYSTEM"),
        long("run", "poll", "sessions end", "ROLE shop"),
        long("serve", "poll", "sessions stay", "DATABASE shop"),
        long("run", "wal", "sessions stay", "ROLE shop"),
    ],
)
def test_all_parts_leave_a_read_only_server_for_a_writable_one(
    form: str, source: str, variant: str, scope: str
) -> None:
    with installed(has_slot=source == "wal") as shop, contextlib.ExitStack() as cleanup:
        blue, level = shop.postgres, f"wal_level={shop.sql('SHOW wal_level')[0][0]}"
        green = Postgres(shop.folder, blue.binaries, level, primary=blue.url())
        cleanup.callback(green.crash)
        name = cleanup.enter_context(contextlib.closing(Proxy(blue.port)))
        second = f",127.0.0.1:{green.port}" if variant == "two hosts" else ""
        shop.variables["DATABASE_URL"] = f"postgresql://shop@127.0.0.1:{name.port}{second}/shop"
        shop.variables["WALJET_OUTBOX__TIMERS"] = json.dumps(variant != "no timers")
        processes = cleanup.enter_context(running(shop, form, source))
        shop.add_target()
        shop.place(10)
        shop.check_effects()
        shop.check_webhooks()
        shop.wait_for_rows("waljet.checkpoint WHERE stream_sequence = 10", 1)

        set_read_only(blue, "on", scope)
        if variant == "sessions end":
            name.cut()
        wait_for("the warnings", lambda: all(READ_ONLY in process.log.read_text() for process in processes))
        [(end,)] = as_superuser(blue, "SELECT pg_current_wal_flush_lsn()::text")
        wait_for("the standby", lambda: as_superuser(green, f"SELECT 1 WHERE pg_last_wal_replay_lsn() >= '{end}'"))
        if variant == "sessions stay":
            # The name changes too early, and leads to a standby.
            name.target, accepted = green.port, name.accepted
            wait_for("further logins", lambda: name.accepted >= accepted + 2 * len(processes))
            assert as_superuser(blue, SESSIONS)
        as_superuser(green, "SELECT pg_promote()")
        if scope != "SYSTEM":
            set_read_only(green, "off", scope)
        if not second:
            name.target = green.port

        shop.variables["DATABASE_URL"] = green.url("shop", "shop")
        shop.place(10)
        shop.check_effects()
        shop.check_webhooks()
        wait_for("the end of the old sessions", lambda: not as_superuser(blue, SESSIONS))
        if variant != "no timers":
            shop.sql("SELECT waljet.schedule('reminder.due', '1', now())")
            shop.wait_for_rows(FIRED, 1)


@pytest.mark.parametrize(("form", "source"), [("serve", "wal"), long("serve", "poll"), long("run", "poll")])
def test_with_a_full_disk_the_relay_continues_and_timers_wait(form: str, source: str) -> None:
    with installed(has_slot=source == "wal") as shop:
        shop.variables |= {
            "WALJET_RETENTION__MODE": "delete",
            "WALJET_RETENTION__KEEP": "2s",
            "WALJET_RETENTION__INTERVAL": "500ms",
        }
        with running(shop, form, source) as [relay, *_]:
            shop.sql("SELECT waljet.schedule('reminder.due', '1', now())")
            shop.wait_for_rows("waljet.checkpoint WHERE stream_sequence = 1", 1)
            set_read_only(shop.postgres, "on")
            as_superuser(
                shop.postgres,
                """SELECT waljet.schedule('reminder.due', '2', now());
                INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('note', '1', 'made')""",
            )
            shop.wait_for_rows("waljet.checkpoint WHERE stream_sequence >= 2", 1)
            relay.wait_until("to clean up", lambda: shop.count("outbox") == 0)
            assert shop.count("waljet.timer") == 1
            wait_for("the problem", lambda: "outbox: the server at" in shop.waljet("status", code=FLOWING_OR_STUCK))

            set_read_only(shop.postgres, "off")
            shop.wait_for_rows("waljet.checkpoint WHERE stream_sequence = 3", 1)
            assert READ_ONLY not in shop.waljet("status", code=FLOWING_OR_STUCK)


@pytest.mark.parametrize("source", ["wal", long("poll")])
def test_timers_wait_for_as_long_as_a_login_that_was_writable_is_read_only(source: str) -> None:
    with installed(has_slot=source == "wal") as shop:
        serve = shop.serve([])
        serve.wait_until("to lead", serve.leads)
        scopes = ["DATABASE shop", "ROLE shop", "ROLE shop IN DATABASE shop", "ROLE ALL"]
        for fired, scope in enumerate(scopes):
            set_read_only(shop.postgres, "on", scope)
            if scope == "ROLE shop":
                # The next sessions keep their read-only default, also after the reset.
                as_superuser(shop.postgres, f"SELECT pg_terminate_backend(pid) FROM ({SESSIONS}) s")
            as_superuser(shop.postgres, "SELECT waljet.schedule('reminder.due', '1', now())")
            serve.wait_until("to notice it", lambda: READ_ONLY in overview(serve))
            shop.wait_for_rows("waljet.timer WHERE due_at < now() - interval '2 s'", 1)
            assert shop.count(FIRED) == fired, scope
            as_superuser(shop.postgres, f"ALTER {scope} RESET default_transaction_read_only")
            shop.wait_for_rows(FIRED, fired + 1)
            serve.wait_until("to forget it", lambda: READ_ONLY not in (overview(serve) or READ_ONLY))


@pytest.mark.parametrize(("source", "owner"), [("wal", "ROLE"), long("poll", "DATABASE")])
def test_a_setting_of_the_role_or_the_database_stops_no_timer(source: str, owner: str) -> None:
    with installed(has_slot=source == "wal") as shop:
        as_superuser(shop.postgres, f"ALTER {owner} shop SET default_transaction_read_only = on")
        serve = shop.serve([])
        serve.wait_until("to lead", serve.leads)
        as_superuser(shop.postgres, "SELECT waljet.schedule('reminder.due', '1', now())")
        shop.wait_for_rows(FIRED, 1)
        assert READ_ONLY not in serve.log.read_text()
