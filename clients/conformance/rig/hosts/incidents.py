"""What happens to hosts and links. A host that is cut off keeps running, and returns after its successor has begun."""

import contextlib
import signal
import time
from collections.abc import Iterator

import psycopg

from ..process import Process, wait_for
from ..real.site import PARTS
from ..year.writers import ORDERS
from .network import Host
from .scene import Scene
from .site import READER_OF_SLOT, HostedSite

# So many commits come at a high rate before a fault, so that it meets events at each stage.
RUSH = 10
# Seconds. An outage outlasts each lease.
OUTAGE = 15

ADVISORY_LOCKS = "SELECT pid FROM pg_locks WHERE locktype = 'advisory' AND granted"
NAMED_LOCK = ADVISORY_LOCKS + " AND (classid::bigint << 32 | objid::bigint) = hashtextextended('{}', 0)"
CATCH_UP_LOCK = NAMED_LOCK.format("catch-up of slot waljet")
CLEANUP_LOCK = NAMED_LOCK.format("clean-up of stream OUTBOX")
INIT_LOCK = NAMED_LOCK.format("waljet init")
REPAIR_LOCK = f"{ADVISORY_LOCKS} AND classid = {int.from_bytes(b'WREP')}"
SLOW_DELETES = """
    CREATE OR REPLACE FUNCTION linger() RETURNS trigger LANGUAGE plpgsql AS $$
    BEGIN
        WHILE EXISTS (SELECT FROM pg_locks WHERE locktype = 'advisory' AND (classid, objid) = (0, 1)) LOOP
            PERFORM pg_sleep(0.1);
        END LOOP;
        RETURN NULL;
    END $$;
    CREATE OR REPLACE TRIGGER linger AFTER DELETE ON outbox EXECUTE FUNCTION linger()"""
DROP_SLOT = f"SELECT pg_terminate_backend(({READER_OF_SLOT})), pg_sleep(0.02), pg_drop_replication_slot('waljet')"
SLEEPERS = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'PgSleep'"


def leader(scene: Scene) -> None:
    """It has the slot or the lease. After a first takeover, it also has all consumers and the webhooks."""
    _replace(scene, scene.site.leader())


def standby_instance(scene: Scene) -> None:
    [standby] = set(scene.site.instances) - {scene.site.leader()}
    _replace(scene, standby)


def nats_leader(scene: Scene) -> None:
    _replace(scene, scene.site.brokers.leader())
    scene.site.brokers.wait_until_healthy()
    # Until the former leader has learned of its successor, it answers with the stream as it was before the cut.
    scene.site.brokers.leader()


def link_from_leader_to_postgres(scene: Scene) -> None:
    """The former leader can still publish what it has read, give tasks to workers, and send webhooks."""
    site, host = scene.site, scene.site.leader()
    with site.writers.rush(RUSH):
        scene.begin(f"{host.name} loses PostgreSQL")
        site.network.cut(host, site.database.hosts)
    scene.wait_for_flow()
    scene.bring_back(host)


def link_from_leader_to_nats(scene: Scene) -> None:
    """It keeps its slot or lease. Its kernel can send old messages when the link is back."""
    site, host = scene.site, scene.site.leader()
    with site.writers.rush(RUSH):
        site.network.cut(host, site.brokers.hosts)
    wait_for(f"{host.name} to report the outage", lambda: not site.is_ready(host))
    scene.action = "stops the relay that cannot reach NATS"
    scene.begin(f"{host.name} has lost NATS, and gets SIGTERM")
    site.services[host].stop()
    scene.wait_for_flow()
    scene.bring_back(host)
    site.restart(host)


def worker_in_a_transaction(scene: Scene) -> None:
    site = scene.site
    site.wait_for_effect(site.publish())
    with site.connect() as obstacle, obstacle.transaction():
        obstacle.execute("SELECT FROM aggregate WHERE (type, id) = ('invoice.written', %s) FOR UPDATE", [ORDERS])
        site.publish()
        blocked = f"SELECT pid FROM pg_locks WHERE {obstacle.info.backend_pid} = ANY (pg_blocking_pids(pid))"
        host = wait_for("a handler to begin", lambda: site.host_of(blocked))
        scene.lose(host)
    scene.wait_for_flow()
    scene.bring_back(host)


def primary(scene: Scene) -> None:
    """The standby has no slot, and can lack the last commits."""
    with scene.site.writers.rush(RUSH):
        scene.site.database.fail_over()
    scene.begin(f"{scene.site.database.primary.host.name} is promoted")
    scene.wait_for_flow()
    scene.site.database.add_standby()


def primary_for_a_while(scene: Scene) -> None:
    _interrupt(scene, scene.site.database.primary.host)


def customer_for_a_while(scene: Scene) -> None:
    _interrupt(scene, scene.site.customer)


def relay_in_a_catch_up(scene: Scene) -> None:
    scene.bring_back(replace_in_a_catch_up(scene))


def replace_in_a_catch_up(scene: Scene) -> Host:
    with _lost_slot(scene.site):
        host = _creator_of_slot(scene.site)
        scene.lose(host)
    scene.wait_for_flow()
    return host


def relay_until_the_next_catch_up(scene: Scene) -> None:
    """Both relays are in a catch-up when the first one returns."""
    site = scene.site
    with _lost_slot(site):
        host = _creator_of_slot(site)
        scene.lose(host)
        wait_for("the other relay to take the lock", lambda: site.host_of(CATCH_UP_LOCK) not in (host, None))
        scene.bring_back(host)
    scene.wait_for_flow()


def relay_in_a_cleanup(scene: Scene) -> None:
    site = scene.site
    site.sql(SLOW_DELETES)
    with site.connect() as obstacle:
        obstacle.execute("SELECT pg_advisory_lock(0, 1)")
        host = wait_for("a cleanup", lambda: site.host_of(f"{CLEANUP_LOCK} AND EXISTS ({SLEEPERS})"))
        scene.lose(host)
    id = site.publish()
    scene.wait_for_flow()
    with site.connect() as connection:
        wait_for("the next cleanup", lambda: not connection.execute("SELECT FROM outbox WHERE id = %s", [id]).rowcount)
    scene.bring_back(host)


def laptop_in_a_repair(scene: Scene) -> None:
    """The relays start while the repair has its locks, and finish its work."""
    site = scene.site
    for host in site.instances:
        site.services[host].stop()
    with _lost_slot(site):
        repair = site.start_command("repair", "--yes")
        assert _creator_of_slot(site) is site.host_of(REPAIR_LOCK) is site.laptop
        scene.lose(site.laptop)
    for host in site.instances:
        site.restart(host)
    scene.wait_for_flow()
    scene.bring_back(site.laptop)
    # It would wait for the slot for more than a minute, and then give up.
    wait_for(
        "the repair to meet a relay", lambda: repair.exit_code is not None or "slot-active" in repair.log.read_text()
    )
    repair.kill()


def laptop_in_an_init(scene: Scene) -> None:
    """The next deployment runs the same command."""
    site = scene.site
    first = wait_for("waljet init to take its lock", lambda: _frozen_with_lock(site, INIT_LOCK, "init", *PARTS))
    scene.lose(site.laptop)
    first.signal(signal.SIGCONT)
    second = site.start_command("init", *PARTS, on=site.instances[0])
    scene.wait_for_flow()
    assert second.wait() == 0, second.log.read_text()
    scene.bring_back(site.laptop)
    first.wait()


def laptop_in_a_replay(scene: Scene) -> None:
    """It holds a lock only with older NATS servers, where the relay has to leave the mode `chain` for it."""
    site = scene.site
    ids = [site.publish() for _ in range(12)]
    site.wait_for_effect(ids[-1])
    name = ids[0][:8]
    command = ["replay", "--yes", f"--run={name}", *(f"--id={id}" for id in ids)]

    def copies() -> list[str]:
        site.stored_ids()
        return [id.partition(":")[0] for id in site.read_ids.values() if id and id.endswith(f":replay:{name}")]

    first = site.start_command(*command, "--rate=1")
    first.wait_until("to publish", copies)
    scene.lose(site.laptop)
    scene.wait_for_flow()
    scene.wait_for_end_of_sessions(site.laptop)
    scene.action = "repeats the interrupted replay"
    second = site.start_command(*command, on=site.instances[0])
    assert second.wait() == 0, second.log.read_text()
    scene.bring_back(site.laptop)
    first.wait()
    assert copies() == ids


def _replace(scene: Scene, host: Host) -> None:
    with scene.site.writers.rush(RUSH):
        scene.lose(host)
    scene.wait_for_flow()
    scene.bring_back(host)


def _interrupt(scene: Scene, host: Host) -> None:
    """Nothing replaces this host, so the seconds count from its return."""
    with scene.site.writers.rush(RUSH):
        scene.lose(host)
    time.sleep(OUTAGE)
    scene.begin("the outage ends")
    scene.bring_back(host)
    scene.wait_for_flow()


@contextlib.contextmanager
def _lost_slot(site: HostedSite) -> Iterator[None]:
    """Meanwhile, a new slot waits for an open transaction, which has an event that only a catch-up can find."""

    def drop() -> bool:
        with contextlib.suppress(psycopg.errors.ObjectInUse):
            return bool(site.sql(DROP_SLOT))
        return False

    with site.connect() as obstacle, obstacle.transaction():
        obstacle.execute("SELECT publish('order.changed', %s)", [ORDERS])
        with site.writers.rush(RUSH):
            wait_for("the slot to be dropped", drop)
        yield


def _creator_of_slot(site: HostedSite) -> Host:
    return wait_for("a catch-up", lambda: site.host_of(f"{CATCH_UP_LOCK} AND EXISTS (TABLE pg_replication_slots)"))


def _frozen_with_lock(site: HostedSite, lock: str, *arguments: str) -> Process | None:
    """Runs a command in small steps until it has the lock. Returns None if it was too fast."""
    with site.connect() as connection:
        command = site.start_command(*arguments)
        while command.exit_code is None:
            command.signal(signal.SIGSTOP)
            if connection.execute(lock.encode()).rowcount:
                return command
            command.signal(signal.SIGCONT)
            time.sleep(0.002)
    assert command.exit_code == 0, command.log.read_text()
    return None
