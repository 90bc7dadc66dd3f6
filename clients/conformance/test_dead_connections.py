"""Connections whose other end is gone without a word. `test_vanished_hosts.py` has the same on real hosts."""

import asyncio
import socket
from collections.abc import Iterator
from contextlib import closing

import pytest
from rig.consumer import Event
from rig.fleet import Fleet, working
from rig.programs import Program
from rig.proxy import Proxy
from rig.service import ROLE, Service, Setup, running

from waljet.sqlalchemy import Database

CONCURRENCY = 14
# The other programs give the library a pool.
WITH_OWN_CONNECTIONS = ("psycopg", "django", "postgres", "tokio-postgres")
SETTINGS = """concat_ws(' ', current_setting('tcp_keepalives_idle'), current_setting('tcp_keepalives_count'),
    current_setting('tcp_user_timeout'))"""


@pytest.fixture(scope="module")
def service() -> Iterator[Service]:
    """Each effect notes the settings of its session."""
    with running(Setup(settings=("max_connections=600",))) as service:
        service.sql(f"ALTER TABLE effect ADD settings text DEFAULT {SETTINGS}")
        yield service


@pytest.fixture(scope="module")
def proxy(service: Service) -> Iterator[Proxy]:
    with closing(Proxy(service.postgres.port)) as proxy:
        yield proxy


@pytest.fixture(scope="module")
def fleet(service: Service, programs: list[Program], proxy: Proxy) -> Iterator[Fleet]:
    variables = {"DATABASE_URL": f"postgresql://{ROLE}@127.0.0.1:{proxy.port}/postgres"}
    chosen = [program for program in programs if "timeout" not in program.lacks]
    handlers = {"kinds": ["plain", "patient"], "limits": {"patient": {"timeout": 3600}}}
    with working(service, chosen, variables, concurrency=CONCURRENCY, **handlers) as fleet:
        yield fleet


def settings_for(service: Service, fleet: Fleet, kind: str) -> dict[str, str]:
    fleet.publish(event := Event("settings", {}, kind))
    fleet.wait_for_effects(event)
    query = "SELECT settings FROM effect WHERE event_id = %s"
    return {one.program.name: service.sql(query, [event.copy_for(one.consumer).id])[0][0] for one in fleet.members}


@pytest.mark.parametrize(("kind", "ours"), [("patient", "10 4 0"), ("plain", "10 4 30000")])
def test_only_own_sessions_ask_for_keepalives(service: Service, fleet: Fleet, kind: str, ours: str) -> None:
    [(untouched,)] = service.sql(f"SELECT {SETTINGS}")
    found = settings_for(service, fleet, kind)
    assert found == {name: ours if name.startswith(WITH_OWN_CONNECTIONS) else untouched for name in found}


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_sqlalchemy_with_a_url_has_keepalives_at_both_ends(service: Service, driver: str) -> None:
    database = Database(service.postgres.url().replace("://", f"+{driver}://"))

    async def both_ends() -> tuple[int, str]:
        try:
            async with database.transaction_async() as tx:
                inner = (await (await tx.connection()).get_raw_connection()).driver_connection
                assert inner
                file = inner._transport.get_extra_info("socket") if driver == "asyncpg" else inner
                with socket.socket(fileno=socket.dup(file.fileno())) as own:
                    idle = own.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE)
                return idle, await database.execute_async(tx, f"SELECT {SETTINGS}")
        finally:
            await database.close()

    database.adapt(both_ends)
    assert asyncio.run(both_ends()) == (10, "10 4 30000")


def test_a_takeover_frees_a_handler_that_waits_for_a_dead_connection(
    service: Service, fleet: Fleet, proxy: Proxy
) -> None:
    gate = service.folder / "takeover"
    fleet.publish(event := Event("waiting", {"hold": str(gate)}, "patient"))
    fleet.wait_for_calls(event)
    proxy.hang()
    gate.touch()
    for dispatcher in service.dispatchers:
        dispatcher.kill()
        dispatcher.start()
    fleet.wait_for_effects(event)
    assert (
        fleet.failing(lambda one: [e.attempt for e in one.consumer.effects(event.copy_for(one.consumer))] == [1]) == []
    )


@pytest.mark.long
@pytest.mark.parametrize(
    ("setting", "timeout", "expected"),
    [("tcp_keepalives_count = 7", 30, "10 7 0"), ("tcp_user_timeout = 30000", 3600, "10 4 30000")],
)
def test_the_settings_of_the_operator_hold(
    service: Service, programs: list[Program], setting: str, timeout: int, expected: str
) -> None:
    chosen = [one for one in programs if one.name.startswith(WITH_OWN_CONNECTIONS) and "timeout" not in one.lacks]
    service.sql(f"ALTER ROLE {ROLE} SET {setting}")
    try:
        with working(service, chosen, kinds=["plain"], limits={"plain": {"timeout": timeout}}) as fleet:
            found = settings_for(service, fleet, "plain")
    finally:
        service.sql(f"ALTER ROLE {ROLE} RESET {setting.split()[0]}")
    assert found == dict.fromkeys(found, expected)


@pytest.mark.long
def test_one_dead_connection_discards_the_idle_ones(fleet: Fleet, proxy: Proxy) -> None:
    """At 10 s for each of them, the event would wait for longer than the suite does."""
    fleet.open_connections(CONCURRENCY, "patient")
    proxy.hang()
    fleet.publish(event := Event("after"))
    fleet.wait_for_effects(event)


@pytest.mark.long
def test_the_sessions_of_a_pooler_get_nothing(service: Service, programs: list[Program]) -> None:
    chosen = [program for program in programs if program.name.startswith(WITH_OWN_CONNECTIONS)]
    with working(service, chosen, pooler=True) as fleet:
        found = settings_for(service, fleet, "plain")
    assert found == dict.fromkeys(found, service.sql(f"SELECT {SETTINGS}")[0][0])


@pytest.mark.long
def test_the_server_may_refuse_the_settings(service: Service, programs: list[Program]) -> None:
    # The guard of Rust needs that view, too.
    chosen = [program for program in programs if program.name.startswith(("psycopg", "django", "postgres"))]
    service.sql("REVOKE SELECT ON pg_settings FROM PUBLIC")
    try:
        with working(service, chosen) as fleet:
            found = settings_for(service, fleet, "plain")
    finally:
        service.sql("GRANT SELECT ON pg_settings TO PUBLIC")
    assert found == dict.fromkeys(found, service.sql(f"SELECT {SETTINGS}")[0][0])
