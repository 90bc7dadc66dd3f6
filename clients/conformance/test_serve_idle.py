"""What an idle `waljet serve` costs its database, and that it still notices changes."""

import time
from collections import deque
from contextlib import closing
from typing import NamedTuple

import psycopg
import pytest
from rig.process import wait_for
from rig.proxy import Proxy
from rig.serve import WORKER, Installation, Instance, installed

pytestmark = pytest.mark.independent

MONTH = 30 * 86400
# Longer than the pauses of the cleanup and of the metrics, and than that between two stored states.
WINDOW = 15


class Totals(NamedTuple):
    at: float
    sent: int
    received: int
    requests: int
    logins: int


class Meter:
    """Counts the traffic of a process and its worker. The limits are for each direction, and for a second."""

    def __init__(self, proxy: Proxy, *, gigabytes_a_month: float, requests: int) -> None:
        self._proxy, self._limits = proxy, (gigabytes_a_month * 1e9 / MONTH, requests)
        self._totals: deque[Totals] = deque(maxlen=WINDOW + 1)

    def is_within_limits(self) -> bool:
        """Call it once a second."""
        proxy, (most_bytes, most_requests) = self._proxy, self._limits
        counts = proxy.bytes_to_target, proxy.bytes_from_target, proxy.reads_from_clients, proxy.accepted
        self._totals.append(Totals(time.monotonic(), *counts))
        if len(self._totals) <= WINDOW:
            return False
        first, last = self._totals[0], self._totals[-1]
        seconds, sent, received, requests, logins = (now - then for then, now in zip(first, last, strict=True))
        print(f"port {proxy.port}: {seconds=:.0f} {sent=} {received=} {requests=} {logins=}")
        return 0 < max(sent, received) <= most_bytes * seconds and requests <= most_requests * seconds and logins == 0


def serve_through(proxy: Proxy, shop: Installation) -> Instance:
    url = f"postgresql://shop@127.0.0.1:{proxy.port}/shop"
    serve = shop.serve(["--", *WORKER, "billing"], DATABASE_URL=url, WALJET_SERVE__NAME="production")
    serve.wait_until("to be ready", serve.is_ready)
    return serve


def bytes_in_store(serve: Instance) -> int:
    return sum(block.stat().st_size for block in serve.temporary.rglob("OUTBOX/msgs/*.blk"))


def event_arrives(shop: Installation) -> None:
    shop.place()
    shop.check_effects("billing")
    shop.check_webhooks()


@pytest.mark.parametrize(
    ("source", "gigabytes", "requests"), [pytest.param("slot", 3, 20, marks=pytest.mark.long), ("polling", 5, 22)]
)
def test_leader_and_standby_fit_into_the_traffic_of_a_small_plan(source: str, gigabytes: int, requests: int) -> None:
    with (
        installed(has_slot=source == "slot") as shop,
        closing(Proxy(shop.postgres.port)) as of_leader,
        closing(Proxy(shop.postgres.port)) as of_standby,
    ):
        leader = serve_through(of_leader, shop)
        shop.add_target()
        event_arrives(shop)
        standby = serve_through(of_standby, shop)
        meters = [
            Meter(of_leader, gigabytes_a_month=gigabytes, requests=requests),
            Meter(of_standby, gigabytes_a_month=1.5, requests=10),
        ]

        def have_settled() -> bool:
            time.sleep(0.75)
            results = [meter.is_within_limits() for meter in meters]
            return all(results)

        # A new connection sends each statement as text at first, and a busy machine may cause one at any time.
        wait_for("a quiet period", have_settled, patience=300)
        before = bytes_in_store(standby)
        event_arrives(shop)
        standby.wait_until("to follow the journal", lambda: bytes_in_store(standby) > before)
        assert leader.stop() == 0
        event_arrives(shop)


def test_the_clean_up_continues_when_an_event_has_become_old() -> None:
    with installed(has_slot=True) as shop:
        serve = shop.lead(WALJET_RETENTION__KEEP="2s", WALJET_RETENTION__INTERVAL="300ms")
        shop.place()
        serve.wait_until("to clean up", lambda: shop.count("outbox") == 0 and serve.stored() == 0)
        shop.check_effects()


def test_a_prepared_round_of_polling_sees_the_rows_of_a_table_that_is_being_rewritten() -> None:
    lock, columns = "hashtextextended('waljet.round of waljet', 0)", "(aggregate_type, aggregate_id, event_type)"
    with installed(has_slot=False) as shop, psycopg.connect(shop.variables["DATABASE_URL"], autocommit=True) as other:
        config = shop.folder / "waljet.toml"
        config.write_text('[[outbox.tables]]\ntable = "public.second"\n')
        serve = shop.serve(["--config", str(config)])
        serve.wait_until("to lead", serve.leads)

        def holds_prepared_round() -> bool:
            other.execute(f"SELECT pg_advisory_unlock_all(); SELECT pg_advisory_lock({lock})".encode())
            waiting = "SELECT query FROM pg_stat_activity WHERE wait_event = 'advisory'"
            return "waljet.round" not in wait_for("a round", lambda: shop.sql(waiting))[0][0]

        wait_for("a prepared round", holds_prepared_round)
        for table in "outbox", "second":
            shop.sql(f"INSERT INTO {table} {columns} VALUES ('order', '1', 'noted')")
        with other.transaction():
            other.execute("ALTER TABLE second ADD filler float DEFAULT random(); SELECT pg_advisory_unlock_all()")
            shop.wait_for_rows("pg_stat_activity WHERE wait_event = 'relation'", 1)
        serve.wait_until("to store both events", lambda: serve.stored() == 2)


@pytest.mark.long
def test_a_standby_that_was_ready_notices_that_its_role_has_lost_a_privilege() -> None:
    with installed(has_slot=True) as shop, psycopg.connect(shop.postgres.url(), autocommit=True) as superuser:
        shop.lead()
        superuser.execute("CREATE ROLE second LOGIN REPLICATION IN ROLE shop")
        standby = shop.serve(DATABASE_URL=shop.postgres.url("second", "shop"))
        standby.wait_until("to be ready", standby.is_ready)
        superuser.execute("ALTER ROLE second NOREPLICATION")
        wait_for("the next check", lambda: "REPLICATION" in str(standby.status().get("hint")), patience=300)
