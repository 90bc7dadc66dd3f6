"""A rolling upgrade from the previous release, its rollback, and a second upgrade lose and repeat nothing."""

import contextlib
import dataclasses
import random
import time
from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest
from rig.load import repeating
from rig.process import PATIENCE, wait_for
from rig.programs import CLIENTS
from rig.releases import PREVIOUS, Release, built
from rig.rollout import checks
from rig.rollout.deployments import QUOTA, Deployment, Run, Serve, ServeWithSharedNats
from rig.serve import Installation, Target, installed
from rig.servers import program

pytestmark = [pytest.mark.long, pytest.mark.independent]

TABLES = Path(__file__).parent / "rig/rollout/tables.sql"
EVENTS = """INSERT INTO outbox (aggregate_type, event_type, tenant_id, aggregate_id, payload)
    SELECT %s, %s, %s, gen_random_uuid(), '{}' FROM generate_series(1, %s)"""
# The writers wait at this, since the workers of a slow machine would never catch up.
HAS_BACKLOG = """WITH open AS (SELECT id::text AS aggregate_id, version FROM orders WHERE NOT is_disputed)
    SELECT (SELECT sum(version) FROM open) - 50
        > least(count(*) FILTER (WHERE consumer = 'billing'), count(*) FILTER (WHERE consumer = 'shipping'))
    FROM effect JOIN outbox ON id = event_id JOIN open USING (aggregate_id) WHERE aggregate_type = 'order'
"""
MAILS = "effect JOIN outbox ON id = event_id WHERE consumer = 'mailing'"


@pytest.mark.parametrize("source", ["slot", "polling"])
@pytest.mark.parametrize("way", [Run, Serve, ServeWithSharedNats])
def test_forward_back_and_forward_again(way: type[Deployment], source: str) -> None:
    old, new = built(PREVIOUS), Release(program("WALJET_PROGRAM"), CLIENTS)
    with installed(has_slot=source == "slot") as shop, contextlib.ExitStack() as cleanup:
        shop.sql(TABLES.read_text())
        deployment, stream = way(shop, old, cleanup), checks.Stream()
        shop.wait_for_rows("waljet.consumer", 3)
        shop.add_target()
        absent = cleanup.enter_context(target_that_is_down(shop))
        deployment.waljet("consumers", "pause", "archive")

        with selling(shop):
            dispute(shop, order=0)
            # The quotas of more than ten tenants are stored in another way.
            for tenant in range(11):
                shop.sql(EVENTS, ["mail", "requested", str(tenant), 1])
            # With these, a new built-in store lacks what the paused consumer and the absent target need.
            shop.sql(EVENTS, ["page", "viewed", None, 1000])
            with handing_over(deployment, stream, step=1):
                deployment.upgrade(new)
            deployment.waljet("consumers", "rename", "shipping", "logistics", "--yes")
            with handing_over(deployment, stream, step=2):
                deployment.roll_back(old)
            with handing_over(deployment, stream, step=3):
                deployment.upgrade(dataclasses.replace(new, clients=old.clients))

            assert shop.count("effect WHERE consumer = 'archive'") == 0
            deployment.waljet("consumers", "resume", "archive")
            settle_dispute(deployment, order=0)
            absent.is_down, deployment.quota = False, "unlimited"
            deployment.upgrade(new)

        # A worker sets the schedule when it starts, and the last one has taken over.
        shop.sql("SELECT waljet.cancel('report.due', 'sales')")
        wait_for("the last timers", lambda: shop.count("waljet.timer") == 0)
        deployment.waljet("wait", "--timeout", f"{PATIENCE - 10:.0f}s")
        stream.read(deployment.nats_url())
        stream.check(shop)
        checks.timers_have_fired_once(shop)
        checks.effects_are_the_events(shop)
        for target in shop.target, absent:
            checks.webhooks_are_the_orders(shop, target)
        print(f"{shop.count('outbox')} events, {shop.count('effect')} effects, {2 * len(absent.requests)} webhooks")


@contextlib.contextmanager
def handing_over(deployment: Deployment, stream: checks.Stream, step: int) -> Iterator[None]:
    """One release makes a dead letter, and uses up the quota of a tenant. The next release has to know both."""
    shop = deployment.shop
    dispute(shop, order=step)
    exceed_quota(shop, f"before {step}")
    yield
    checks.schema_is_todays(shop)
    stream.read(deployment.nats_url())
    settle_dispute(deployment, order=step)
    # The waiting mails of the other tenants would come before these.
    exceed_quota(shop, f"after {step}")
    assert shop.sql(f"SELECT tenant_id, count(*) FROM {MAILS} GROUP BY 1 HAVING count(*) > {QUOTA}") == []


def exceed_quota(shop: Installation, tenant: str) -> None:
    shop.sql(EVENTS, ["mail", "requested", tenant, 2 * QUOTA])
    shop.wait_for_rows(f"{MAILS} AND tenant_id = '{tenant}'", 1)


def dispute(shop: Installation, order: int) -> None:
    shop.sql("UPDATE orders SET is_disputed = true WHERE id = %s", [order])
    shop.wait_for_rows(dead_letter_of(order), 1)


def settle_dispute(deployment: Deployment, order: int) -> None:
    shop = deployment.shop
    shop.sql("UPDATE orders SET is_disputed = false WHERE id = %s", [order])
    [(number, event_id)] = shop.sql(f"SELECT number, event_id FROM {dead_letter_of(order)}")
    deployment.waljet("dead-letters", "retry", str(number), "--consumer", "billing")
    shop.wait_for_rows(f"effect WHERE consumer = 'billing' AND event_id = '{event_id}'", 1)


def dead_letter_of(order: int) -> str:
    return f"waljet.consumer_event JOIN outbox ON id::text = event_id WHERE dead AND aggregate_id = '{order}'"


@contextlib.contextmanager
def target_that_is_down(shop: Installation) -> Iterator[Target]:
    with Target() as target, contextlib.ExitStack() as cleanup:
        cleanup.callback(target.shutdown)
        target.is_down = True
        shop.sql("INSERT INTO waljet.target (name, url, events) VALUES ('absent', %s, '{order.*}')", [target.url])
        yield target


@contextlib.contextmanager
def selling(shop: Installation) -> Iterator[None]:
    """Three writers have overlapping transactions, and roll some back. None may fail, also during a migration."""

    def sell(connection: psycopg.Connection, number: int) -> None:
        if connection.execute(HAS_BACKLOG).fetchone() == (True,):
            time.sleep(0.5)
            return
        with connection.transaction(force_rollback=number % 7 == 0):
            connection.execute("CALL change_order(%s)", [random.randrange(10)])
            if number % 5 == 0:
                connection.execute("CALL abandon_cart()")
            connection.execute("SELECT pg_sleep(random() / 10)")

    with contextlib.ExitStack() as writers:
        for _ in range(3):
            writers.enter_context(repeating(shop.variables["DATABASE_URL"], sell, pause=0.04))
        yield
