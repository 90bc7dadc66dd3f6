"""The machine of the primary vanishes under the workers of all adapters. It prints how long each of them has waited."""

import contextlib
import dataclasses
import itertools
import shlex
import time
from collections.abc import Iterator

import psycopg
import pytest
from rig.consumer import Event
from rig.fleet import Fleet, Member, working
from rig.hosts.network import SUBNET, new_network, why_unavailable
from rig.process import wait_for
from rig.programs import Program
from rig.servers import Postgres, program, temporary_folder
from rig.service import ROLE, Service, Setup

pytestmark = pytest.mark.long

PORT = 5432
# The default of the libraries. The programs with a pool have exactly so many connections.
CONCURRENCY = 8
WITH_SEVERAL_HOSTS = ("psycopg", "psycopg-async", "postgres3", "postgres4", "tokio-postgres")


class Site:
    """A primary and its standby on two hosts. The name `database` follows the primary."""

    def __init__(self, cleanup: contextlib.ExitStack) -> None:
        folder, network = cleanup.enter_context(temporary_folder()), cleanup.enter_context(new_network())
        self._first, second = network.host("postgres-1"), network.host("postgres-2")
        self.both_hosts = f"{self._first.address}:{PORT},{second.address}:{PORT}"
        self._names = folder / "hosts"
        self._names.write_text(f"{self._first.address} database\n")
        (folder / "access").write_text(f"host all,replication all {SUBNET} trust\n")
        binaries, settings = program("WALJET_PG_BIN"), [f"hba_file={folder}/access", "dynamic_shared_memory_type=sysv"]
        with self._first.entered():
            primary = Postgres(folder, binaries, *settings, address=(self._first.address, PORT))
        with second.entered():
            self._standby = Postgres(folder, binaries, *settings, address=(second.address, PORT), primary=primary.url())
        cleanup.callback(self._standby.crash)
        script = 'mount --bind "$0" /etc/hosts && exec "$@"'
        self._prefix = ("unshare", "--mount", "sh", "-c", script, str(self._names))
        waljet = folder / "waljet"
        waljet.write_text(f'#!/bin/sh\nexec {shlex.join([*self._prefix, str(program("WALJET_PROGRAM"))])} "$@"\n')
        waljet.chmod(0o755)
        cleanup.enter_context(pytest.MonkeyPatch.context()).setenv("WALJET_PROGRAM", str(waljet))
        url = f"postgresql://postgres@database:{PORT}/postgres"
        self.service = Service(
            folder, Setup(), cleanup, primary, WALJET_POSTGRES__URL=url, WALJET_POSTGRES__ON_GAP="catch-up"
        )

    def with_our_names(self, worker: Program) -> Program:
        return dataclasses.replace(worker, command=self._prefix + worker.command)

    def fail_over(self) -> None:
        """The standby has all events. Returns when it accepts writes."""
        service = self.service
        [(end,)] = service.sql("SELECT pg_current_wal_flush_lsn()")
        service.connection.close()
        service.connection = psycopg.connect(self._standby.url(), autocommit=True)
        wait_for("the standby", lambda: service.sql("SELECT 1 WHERE pg_last_wal_replay_lsn() >= %s", [end]))
        self._first.vanish()
        assert service.sql("SELECT pg_promote()") == [(True,)]
        self._names.write_text(f"{self._standby.host} database\n")


@pytest.fixture(scope="session", autouse=True)
def hosts() -> None:
    if reason := why_unavailable():
        pytest.skip(reason)


@pytest.fixture
def site(programs: list[Program]) -> Iterator[Site]:
    """The programs come first, since nothing can be fetched inside the network."""
    with contextlib.ExitStack() as cleanup:
        yield Site(cleanup)


@pytest.mark.parametrize(
    ("busy", "has_several_hosts"),
    [(0, False), (3, False), (CONCURRENCY, False), (3, True)],
    ids=["idle", "busy", "full", "two_hosts"],
)
def test_workers_continue(site: Site, programs: list[Program], busy: int, has_several_hosts: bool) -> None:
    chosen = [site.with_our_names(one) for one in programs if "timeout" not in one.lacks]
    chosen = [one for one in chosen if one.name in WITH_SEVERAL_HOSTS or not has_several_hosts]
    address = site.both_hosts if has_several_hosts else f"database:{PORT}"
    variables = {"DATABASE_URL": f"postgresql://{ROLE}@{address}/postgres"}
    handlers = {"kinds": ["plain"], "limits": {"plain": {"timeout": 600}}}
    with working(site.service, chosen, variables, concurrency=CONCURRENCY, **handlers) as fleet:
        fleet.open_connections(CONCURRENCY)
        gate = site.service.folder / "failover"
        # The first one will wait for a statement of its own, and the others for their commit.
        deeds: list[dict[str, object]] = [{} if n else {"do": "swallow", "times": 1} for n in range(busy)]
        running = [Event(f"order-{n}", {"hold": str(gate), **deed}) for n, deed in enumerate(deeds)]
        fleet.publish(*running)
        fleet.wait_for_calls(*running)

        site.fail_over()
        gate.touch()
        fleet.publish(*(new := [Event(f"order-{n}") for n in range(busy + 1)]))
        print(f"\nseconds from the promotion to the last effect, with {busy} running handlers and {address}:")
        print_waits(site.service, fleet, running, new)

        assert fleet.failing(lambda member: not member.consumer.faults(member.consumer.published)) == []


def print_waits(service: Service, fleet: Fleet, interrupted: list[Event], new: list[Event]) -> None:
    """The new events also wait for the relay."""
    since, waits = time.monotonic(), dict[tuple[str, str], float]()
    kinds = {"interrupted": interrupted, "new": new} if interrupted else {"new": new}

    def has_finished(awaited: Member) -> bool:
        done = {id for (id,) in service.sql("SELECT event_id FROM effect")}
        for member, kind in itertools.product(fleet.members, kinds):
            if all(event.copy_for(member.consumer).id in done for event in kinds[kind]):
                waits.setdefault((member.program.name, kind), time.monotonic() - since)
        return all((awaited.program.name, kind) in waits for kind in kinds)

    fleet.wait_until("to continue", has_finished)
    for name in (member.program.name for member in fleet.members):
        print(f"{name:20}", *(f"{kind} events {waits[name, kind]:3.0f}" for kind in kinds), sep="   ")
