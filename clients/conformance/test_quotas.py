"""What a quota for each tenant costs the database, and that it outlasts its dispatcher."""

import contextlib
import uuid

from rig.consumer import Consumer, Event
from rig.process import wait_for
from rig.programs import registered
from rig.service import Setup, running

WRITTEN_AT = "SELECT handover_at FROM waljet.consumer_dispatch UNION ALL SELECT written_at FROM waljet.consumer_wait"
# A dispatcher that may not use the log takes over like this, and keeps the waits only in the column `handover`.
TAKEOVER_WITHOUT_LOG = "UPDATE waljet.consumer SET epoch = epoch + 1, owner = 'other'"
WAITS = "SELECT jsonb_array_elements(handover #> '{gates,0,waits}') FROM waljet.consumer_dispatch"
# Under that dispatcher, all tenants use up their bursts, and so do 4,000 others.
USE_UP = f"""
UPDATE waljet.consumer_dispatch SET handover = jsonb_set(handover, '{{gates,0,waits}}', (
    SELECT jsonb_agg(ARRAY[counter, 10 * 3600000, 0]) FROM (
        SELECT (wait -> 0)::numeric FROM ({WAITS}) known (wait)
        UNION SELECT abs(hashint8extended(n, 0)) FROM generate_series(1, 4000) n) tenants (counter)))"""
# The burst has room for a task that a busy machine loses.
QUOTA = {"rate": "24/d", "burst": 10, "per": "tenant"}


def sync(tenant: object) -> Event:
    return Event(str(uuid.uuid4()), event_type="sync", tenant_id=str(tenant))


def wal_for_a_new_tenant(consumer: Consumer) -> int:
    """Returns the bytes from the commit of an event until its start is stored. Heartbeats can add to them."""
    sql = consumer.service.sql
    [(before, began)] = sql("SELECT pg_current_wal_insert_lsn(), now()")
    consumer.publish(event := sync(uuid.uuid4()))
    consumer.wait_for_effects(event)
    wait_for("the start to be stored", lambda: any(at > began for (at,) in sql(WRITTEN_AT)))
    return int(sql("SELECT pg_current_wal_insert_lsn() - %s::pg_lsn", [before])[0][0])


def test_a_call_writes_only_the_quota_of_its_tenant_and_any_next_dispatcher_gets_all() -> None:
    setup = Setup(settings=("full_page_writes=off", "autovacuum=off"))
    with running(setup) as service, contextlib.closing(Consumer(service, "quotas")) as consumer:
        for superuser in service.dispatchers:
            superuser.kill()
        service.sql("CREATE ROLE dispatcher LOGIN")
        service.waljet("init", "--consumer", "--dispatcher", "dispatcher")
        dispatcher, _ = service.start("restricted", "dispatch", WALJET_POSTGRES__URL=service.postgres.url("dispatcher"))
        consumer.start(registered()["psycopg"], kinds=["sync"], limits={"sync": QUOTA})

        def kill_with_a_log_of(tenants: int) -> None:
            query = "SELECT count(DISTINCT wait #> '{1,0}') FROM waljet.consumer_wait, jsonb_array_elements(waits) wait"
            wait_for("the log to have all tenants", lambda: service.sql(query) == [(tenants,)])
            dispatcher.kill()
            backends = "SELECT 1 FROM pg_stat_activity WHERE usename = 'dispatcher'"
            wait_for("its connections to end", lambda: not service.sql(backends))

        consumer.publish(*map(sync, range(15)))
        consumer.wait_for_effects(*consumer.published)
        with_few = sorted(wal_for_a_new_tenant(consumer) for _ in range(5))[2]
        kill_with_a_log_of(20)
        service.sql("UPDATE waljet.consumer_wait SET written_at = written_at - interval '20 min'")
        service.sql(TAKEOVER_WITHOUT_LOG)
        # Each start has added a whole hour.
        assert [20 <= start // 60_000 % 60 < 40 for ((_, start, _),) in service.sql(WAITS)] == [True] * 20

        service.sql(USE_UP)
        dispatcher.start()
        with_many = min(wal_for_a_new_tenant(consumer) for _ in range(5))
        print(f"bytes of WAL for an event: {with_few} with 20 tenants, {with_many} with 4,000")
        assert with_many < 3 * with_few
        kill_with_a_log_of(4025)

        service.sql("REVOKE ALL ON waljet.consumer_wait FROM dispatcher")
        dispatcher.start()
        allowed = [*consumer.published, sync("last")]
        consumer.publish(*map(sync, range(15)), allowed[-1])
        consumer.wait_for_effects(allowed[-1])
        wait_for("the handover to have all tenants", lambda: len(service.sql(WAITS)) == 4026)
        is_limited = "SELECT 1 FROM waljet.consumer_dispatch WHERE report #>> '{handlers,0,hindrance}' = 'limited'"
        wait_for("the quotas to hold events back", lambda: service.sql(is_limited))
        assert consumer.faults(allowed) == {}
