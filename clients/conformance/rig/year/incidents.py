"""What happens to an installation, with the steps of its operator.

An incident leaves a database and a `waljet serve` running. It does not wait until waljet has recovered, so that a
second incident can hit the recovery. The operator's only command is `waljet serve --is-original`.
"""

import contextlib
import random
from collections.abc import Callable, Iterator
from pathlib import Path

from psycopg import errors

from ..process import Process, free_port, wait_for
from ..servers import program
from . import checks
from .cluster import Cluster
from .shop import Shop

Incident = Callable[[Shop], None]
Week = list[Incident]
"""One incident, or two at once."""

STAYS, STOPS, DIES = "serve keeps running", "serve gets SIGTERM", "serve is killed"


def restore_in_place(shop: Shop) -> None:
    backup = _backup_with_restore_point(shop)
    with _outage(shop, STAYS, STOPS, DIES):
        shop.cluster.crash()
        backup.start_at_restore_point(shop.cluster.port, "then", shop.cluster)
        shop.continue_with(backup)


def restore_elsewhere(shop: Shop) -> None:
    backup = _backup_with_restore_point(shop)
    with _outage(shop, STOPS, DIES, may_be_copy=True):
        shop.cluster.crash()
        shop.change_address()
        backup.start_at_restore_point(shop.ports[0], "then", shop.cluster)
        shop.continue_with(backup)


def restore_of_a_snapshot(shop: Shop) -> None:
    snapshot = take_snapshot(shop)
    shop.writers.commit(4)
    with _outage(shop, STAYS, STOPS, DIES):
        shop.continue_with(snapshot)
        snapshot.start(shop.ports[0])


def restore_of_an_old_snapshot(shop: Shop) -> None:
    """It undoes the incidents of the week before, too. So the address may have changed since."""
    with _outage(shop, STAYS, STOPS, DIES, may_be_copy=True):
        shop.continue_with(shop.old_snapshots.pop(0))
        shop.cluster.start(shop.ports[0])


def dump_in_place(shop: Shop) -> None:
    """The database stays, and so does the slot, whose WAL has events that the dump lacks."""
    dump = _dump(shop)
    with _outage(shop, STOPS, DIES, may_be_copy=True):
        shop.writers.commit(2)
        shop.cluster.sql("ALTER ROLE shop NOLOGIN")
        sessions = "count(pg_terminate_backend(pid)) = 0 FROM pg_stat_activity WHERE usename = 'shop'"
        shop.cluster.wait_until("to end the shop's sessions", sessions)
        database = shop.cluster.url(database="shop")
        shop.cluster.run("pg_restore", "--clean", "--if-exists", f"--dbname={database}", dump)
        shop.cluster.sql("ALTER ROLE shop LOGIN")


def dump_to_a_new_database(shop: Shop) -> None:
    _load(shop.cluster, _dump(shop), "restored")
    with _outage(shop, STOPS, DIES, may_be_copy=True):
        _drop_slots(shop.cluster)
        shop.cluster.sql("DROP DATABASE shop (FORCE)", "ALTER DATABASE restored RENAME TO shop")


def dump_to_another_cluster(shop: Shop) -> None:
    other = shop.new_cluster(shop.cluster.binaries)
    other.start(free_port())
    shop.add_role(other)
    if shop.draw("its transaction ids begin anew", "its transaction ids are ahead").endswith("ahead"):
        [(used,)] = shop.cluster.sql("SELECT txid_current()")
        other.sql(f"DO $$ BEGIN WHILE txid_current() < {used} + 1000 LOOP COMMIT; END LOOP; END $$")
    _load(other, _dump(shop), "shop")
    with _outage(shop, STOPS, DIES, may_be_copy=True):
        shop.continue_with(other)
        shop.ports = other.port, free_port()


def failover_with_all_commits(shop: Shop) -> None:
    standby = _standby(shop)
    shop.cluster.sql("ALTER SYSTEM SET synchronous_standby_names = 'standby'", "SELECT pg_reload_conf()")
    shop.cluster.wait_until("to wait for its standby", "sync_state = 'sync' FROM pg_stat_replication")
    _fail_over(shop, standby)


def failover_with_lost_commits(shop: Shop) -> None:
    standby = _standby(shop)
    with _rush(shop):
        standby.crash()
    standby.start(standby.port)
    _fail_over(shop, standby)


def pg_upgrade(shop: Shop) -> None:
    """Nobody waits until waljet has read all events. A cluster of the newest version is upgraded to the same one."""
    new = shop.new_cluster(program("WALJET_PG_BIN"))
    shop.writers.commit(6)
    with _outage(shop, STOPS, DIES, may_be_copy=True):
        shop.writers.commit(2)
        # pg_upgrade refuses a slot with unread WAL.
        _drop_slots(shop.cluster)
        shop.cluster.stop()
        new.upgrade_from(shop.cluster)
        shop.continue_with(new)
        new.start(shop.ports[0])


def lost_slot(shop: Shop) -> None:
    shop.writers.commit(6)
    with _outage(shop, STAYS, STOPS, DIES):
        if shop.draw("the slot is dropped", "the slot is invalidated").endswith("dropped"):
            _drop_slots(shop.cluster)
        else:
            _invalidate_slots(shop.cluster)


def quiet_time(shop: Shop) -> None:
    """The writers stay paused during a second incident, which therefore meets an empty outbox."""
    checks.everything_expires(shop)


def new_consumer(shop: Shop) -> None:
    shop.newcomers[f"audit-{len(shop.newcomers) + 1}"] = shop.draw("first", "new")
    deployment(shop)


def deployment(shop: Shop) -> None:
    old = shop.serve
    if shop.draw("the processes overlap", "the old process ends first").endswith("overlap"):
        shop.start_serve()
        shop.serve.wait_until("to be ready", shop.serve.is_ready)
    with _rush(shop):
        _end(old, shop.draw(STOPS, DIES))
    if shop.serve is old:
        shop.start_serve()


# Each round of a year has all of these, in a new order. The common ones are in it several times.
ROUND: list[Incident] = [
    *[restore_in_place, failover_with_all_commits, failover_with_lost_commits, lost_slot, quiet_time] * 2,
    *[deployment] * 3,
    restore_elsewhere,
    restore_of_a_snapshot,
    restore_of_an_old_snapshot,
    dump_in_place,
    dump_to_a_new_database,
    dump_to_another_cluster,
    pg_upgrade,
    new_consumer,
]


def draw_weeks(count: int, source: str, seed: int) -> list[Week]:
    """Returns weeks with so many incidents in all."""
    chance = random.Random(f"{source}/{seed}")
    possible = [incident for incident in ROUND if source == "slot" or incident is not lost_slot]
    incidents: list[Incident] = []
    while len(incidents) < count:
        incidents += chance.sample(possible, len(possible))
    weeks: list[Week] = []
    for incident in incidents[:count]:
        if weeks and len(weeks[-1]) == 1 and chance.random() < 0.5:
            weeks[-1].append(incident)
        else:
            weeks.append([incident])
    return weeks


def take_snapshot(shop: Shop) -> Cluster:
    with _rush(shop):
        return shop.cluster.snapshot()


def _rush(shop: Shop) -> contextlib.AbstractContextManager[None]:
    """Inside, some effects are ahead of the journal, and some events are unread."""
    return shop.writers.rush(shop.chance.randint(4, 12))


@contextlib.contextmanager
def _outage(shop: Shop, *fates: str, may_be_copy: bool = False) -> Iterator[None]:
    """Draws what happens to `waljet serve` meanwhile. Afterwards, the writers may be back before it is."""
    fate = shop.draw(*fates)
    _end(shop.serve, fate)
    yield
    shop.writers.commit(shop.chance.choice([0, 2]))
    steps = [] if fate == STAYS else [shop.start_serve]
    if may_be_copy:
        steps.append(lambda: shop.waljet("serve", "--is-original"))
    for step in shop.chance.sample(steps, len(steps)):
        step()


def _end(serve: Process, fate: str) -> None:
    assert serve.exit_code is None, f"{serve.name} has ended with {serve.exit_code}"
    if fate == STOPS:
        serve.stop()
    elif fate == DIES:
        serve.kill()


def _backup_with_restore_point(shop: Shop) -> Cluster:
    backup = shop.cluster.base_backup()
    with _rush(shop):
        shop.cluster.sql("SELECT pg_create_restore_point('then')", "SELECT pg_switch_wal()")
    shop.writers.commit(4)
    return backup


def _dump(shop: Shop) -> Path:
    shop.writers.commit(shop.chance.randint(4, 12))
    return shop.cluster.dump("shop")


def _load(cluster: Cluster, dump: Path, database: str) -> None:
    cluster.sql(f"CREATE DATABASE {database} OWNER shop")
    cluster.run("pg_restore", "--no-owner", f"--dbname={cluster.url('shop', database)}", dump)


def _standby(shop: Shop) -> Cluster:
    standby = shop.cluster.base_backup()
    [port] = set(shop.ports) - {shop.cluster.port}
    standby.start_as_standby(port, shop.cluster)
    return standby


def _fail_over(shop: Shop, standby: Cluster) -> None:
    with _rush(shop):
        shop.continue_with(standby)
    with _outage(shop, STAYS, STAYS, DIES):
        standby.sql("SELECT pg_promote(wait => false)")
        standby.wait_until("to be promoted", "NOT pg_is_in_recovery()")


def _drop_slots(cluster: Cluster) -> None:
    def drop() -> bool:
        # Between the two statements, the relay may read a slot again, or drop it itself.
        with contextlib.suppress(errors.ObjectInUse, errors.UndefinedObject):
            cluster.sql(
                "SELECT pg_terminate_backend(active_pid, 1000) FROM pg_replication_slots",
                "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots",
            )
            return True
        return False

    wait_for("the slots to be dropped", drop)


def _invalidate_slots(cluster: Cluster) -> None:
    cluster.sql("ALTER SYSTEM SET max_slot_wal_keep_size = 0", "SELECT pg_reload_conf()")
    kept = "SELECT 1 FROM pg_replication_slots WHERE wal_status <> 'lost'"
    wait_for("the loss of the slot", lambda: not cluster.sql("SELECT pg_switch_wal()", "CHECKPOINT", kept))
    cluster.sql("ALTER SYSTEM RESET max_slot_wal_keep_size", "SELECT pg_reload_conf()")
