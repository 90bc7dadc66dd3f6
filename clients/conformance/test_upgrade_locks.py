"""An upgrade of the schema and the claims of running consumers never wait for each other in a circle."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import psycopg
import pytest
from rig.claims import ADD_CONSUMER, value
from rig.process import wait_for
from rig.programs import CLIENTS
from rig.service import Service

CLAIMS = {
    "worker": "SELECT waljet.claim('1,1,77,1,600000,1,{},0')",
    "crate": "SELECT waljet.begin_event(1, 1, {}, 0, NULL)",
}
WAITING = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"


def consumers_of_0_4_0() -> bytes:
    numbers = [10, 13, 17, 20, 21, 22, 24, 25, 28, 31]
    return b"".join(next(CLIENTS.parent.glob(f"migrations/{number:04}_*.up.sql")).read_bytes() for number in numbers)


@pytest.mark.parametrize("kind", CLAIMS)
def test_a_claim_that_comes_during_an_upgrade_waits_for_its_end(service: Service, kind: str) -> None:
    name = f"busy_{kind}"
    service.sql(f"CREATE DATABASE {name}")
    with ExitStack() as cleanup:
        cleanup.callback(service.sql, f"DROP DATABASE {name} WITH (FORCE)")
        url = service.postgres.url(database=name)
        owner, migrator, early, late = (cleanup.enter_context(psycopg.connect(url, autocommit=True)) for _ in range(4))
        owner.execute(consumers_of_0_4_0())
        owner.execute(ADD_CONSUMER + "; SELECT pg_advisory_lock(77)")
        if kind == "worker":
            owner.execute("SELECT waljet.add_consumer('billing', '{order.*}')")
            owner.execute("UPDATE waljet.consumer_declaration SET bound_role = 'postgres'")
        with ThreadPoolExecutor() as threads, early.transaction():
            assert value(early, CLAIMS[kind].format(1))
            upgrade = threads.submit(migrator.execute, service.waljet("schema").encode())
            wait_for("the upgrade to wait", lambda: upgrade.done() or value(owner, WAITING) == 1)
            claim = threads.submit(value, late, CLAIMS[kind].format(2))
            wait_for("the claim to wait", lambda: claim.done() or value(owner, WAITING) == 2)
        upgrade.result()
        assert claim.result()
        assert value(owner, "SELECT bound_role FROM waljet.consumer") == ("postgres" if kind == "worker" else None)
