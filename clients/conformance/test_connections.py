"""Connections that are closed, hang, lead elsewhere or cannot be had. All adapters meet each fault at once."""

import asyncio
from collections.abc import Iterator
from contextlib import closing

import pytest
from rig.consumer import Event
from rig.fleet import Fleet, Member, started, working
from rig.programs import Program
from rig.proxy import Mode, Proxy
from rig.servers import Postgres
from rig.service import ROLE, Service

from waljet.sqlalchemy import Database

CONCURRENCY = 2
# The other programs give the library a pool.
WITH_OWN_CONNECTIONS = ("psycopg", "psycopg-async", "postgres3", "postgres4", "tokio-postgres")


@pytest.fixture(scope="module")
def proxy(service: Service) -> Iterator[Proxy]:
    with closing(Proxy(service.postgres.port)) as proxy:
        yield proxy


@pytest.fixture(scope="module")
def standby(service: Service) -> Iterator[Postgres]:
    standby = Postgres(service.folder, service.postgres.binaries, primary=service.postgres.url())
    yield standby
    standby.crash()


@pytest.fixture(scope="module")
def shared(service: Service, programs: list[Program], proxy: Proxy) -> Iterator[Fleet]:
    url = f"postgresql://{ROLE}@127.0.0.1:{proxy.port}/postgres"
    with working(service, programs, {"DATABASE_URL": url}, concurrency=CONCURRENCY) as fleet:
        yield fleet


@pytest.fixture
def fleet(shared: Fleet, service: Service, proxy: Proxy) -> Fleet:
    """Each worker has as many idle connections as it can use."""
    proxy.target, proxy.mode = service.postgres.port, Mode.FORWARD
    shared.publish(*(events := [Event(f"warm-{n}", {"sleep": 0.2}) for n in range(CONCURRENCY)]))
    shared.wait_for_effects(*events)
    return shared


def some_events() -> list[Event]:
    return [Event(f"a-{n % 3}") for n in range(6)]


def assert_each_ran_once(fleet: Fleet, events: list[Event]) -> None:
    """So the fault has cost no attempt, and has not interrupted a handler."""

    def ran_once(member: Member) -> bool:
        copies = [event.copy_for(member.consumer) for event in events]
        attempts = [effect.attempt for effect in member.consumer.effects(*copies)]
        return attempts == [1] * len(copies) and all(member.consumer.calls()[copy.id] == 1 for copy in copies)

    fleet.wait_for_effects(*events)
    assert fleet.failing(ran_once) == []


def test_idle_connections_that_were_closed_are_replaced(fleet: Fleet, proxy: Proxy) -> None:
    proxy.cut()
    fleet.publish(*(events := some_events()))
    assert_each_ran_once(fleet, events)


def test_connections_that_hang_are_replaced_also_while_they_are_being_opened(fleet: Fleet, proxy: Proxy) -> None:
    fleet = fleet.having("timeout")
    proxy.mode, accepted = Mode.HANG, proxy.accepted
    proxy.hang()
    fleet.publish(*(events := some_events()))
    # By then, the workers have given up the connections that they had, and most are opening new ones.
    fleet.wait_until("to open connections", lambda _: proxy.accepted >= accepted + len(fleet.members))
    proxy.mode = Mode.FORWARD
    assert_each_ran_once(fleet, events)


def test_workers_leave_a_former_primary_and_say_why_they_cannot_work(
    fleet: Fleet, service: Service, standby: Postgres, proxy: Proxy
) -> None:
    logged = {member.program.name: len(member.log()) for member in fleet.members}
    proxy.target = standby.port
    proxy.cut()
    fleet.publish(*(events := some_events()))
    fleet.having("alive").wait_until("to warn", lambda member: "standby" in member.log()[logged[member.program.name] :])
    # The name is right again. The connections to the standby stay open unless the workers close them.
    proxy.target = service.postgres.port
    assert_each_ran_once(fleet, events)


def test_workers_that_declare_their_consumer_at_a_former_primary_leave_it(
    service: Service, standby: Postgres, programs: list[Program]
) -> None:
    """A worker declares its consumer at its start, and again after each switchover."""
    with closing(Proxy(standby.port)) as proxy:
        url = f"postgresql://{ROLE}@127.0.0.1:{proxy.port}/postgres"
        with started(service, programs, {"DATABASE_URL": url}) as fleet:
            warning = "could not call waljet.add_consumer"
            fleet.having("alive").wait_until("to warn", lambda member: warning in member.log())
            proxy.target = service.postgres.port
            fleet.wait_until("to declare its types", lambda member: member.consumer.types())
            fleet.publish(*(events := some_events()))
            assert_each_ran_once(fleet, events)


def standby_first(service: Service, standby: Postgres) -> str:
    return f"postgresql://{ROLE}@127.0.0.1:{standby.port},127.0.0.1:{service.postgres.port}/postgres"


def test_a_library_that_connects_by_itself_prefers_the_primary(
    service: Service, standby: Postgres, programs: list[Program]
) -> None:
    chosen = [program for program in programs if program.name in WITH_OWN_CONNECTIONS]
    with working(service, chosen, {"DATABASE_URL": standby_first(service, standby)}) as fleet:
        assert fleet.failing(lambda member: "read-only" not in member.log()) == []


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
@pytest.mark.parametrize("query", ["", "?target_session_attrs=any"])
def test_sqlalchemy_prefers_the_primary_unless_its_url_chooses(
    service: Service, standby: Postgres, driver: str, query: str
) -> None:
    database = Database(standby_first(service, standby).replace("://", f"+{driver}://") + query)

    async def is_at_standby() -> object:
        try:
            async with database.transaction_async() as tx:
                return await database.execute_async(tx, "SELECT pg_is_in_recovery()")
        finally:
            await database.close()

    database.adapt(is_at_standby)
    assert asyncio.run(is_at_standby()) is bool(query)


def test_no_mail_is_sent_while_the_workers_cannot_claim(fleet: Fleet, proxy: Proxy) -> None:
    fleet = fleet.having("no-transaction")
    proxy.mode, accepted = Mode.REFUSE, proxy.accepted
    proxy.cut()
    fleet.publish(mail := Event("mail", {"answer": True}, "mail"))
    fleet.wait_until("to try again and again", lambda _: proxy.accepted >= accepted + 6 * len(fleet.members))
    proxy.mode = Mode.FORWARD
    assert_each_ran_once(fleet, [mail])


def test_a_missing_database_is_told_in_the_same_way_everywhere(service: Service, programs: list[Program]) -> None:
    url = service.postgres.url(ROLE, "misspelt")
    with started(service, programs, {"DATABASE_URL": url}) as everyone:
        fleet = everyone.having("alive")
        fleet.wait_until("to end", lambda member: member.worker.exit_code)
        words = ["could not call waljet.add_consumer", '"misspelt" does not exist', "hint: "]
        assert fleet.failing(lambda member: all(part in member.log() for part in words)) == []
