"""waljet beside programs that we did not write: whatever they do, each event of the database takes effect once.

Only `./test --long real` runs this file, since its name does not begin with `test_`. `rig/real/checks.py` has what
has to hold after each incident. WALJET_ROUNDS=2 ends each scenario after two incidents.
"""

import functools
import os
import shutil
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor

import pytest
from rig.pages import block_of
from rig.process import Process, free_port, wait_for
from rig.real import checks, stream
from rig.real.backups import BackedUp
from rig.real.machine import Machine
from rig.real.pair import Pair
from rig.real.patroni import Patroni
from rig.real.site import CREATE_DATABASE, FAILOVER_PAGE, Site, new_site
from rig.servers import program
from rig.year.cluster import Cluster

pytestmark = [pytest.mark.long, pytest.mark.independent]
both_modes = pytest.mark.parametrize("mode", ["run", "serve"])

ROUNDS = int(os.environ.get("WALJET_ROUNDS", 20))


@both_modes
def test_twenty_switchovers_and_failovers_of_patroni_need_nobody(mode: str) -> None:
    with new_site("patroni", mode) as site:
        patroni = Patroni(site)
        patroni.edit_config("ignore_slots")
        site.install(patroni.url, config=block_of(FAILOVER_PAGE, "on_gap", "toml"))
        patroni.edit_config("use_slots")
        checks.has_recovered(site)
        patroni.check_slots()
        failovers = [patroni.failover_to_a_lagging_standby, patroni.failover]
        # Their number is odd, so each one happens in both directions.
        incidents = [patroni.switchover, *failovers, patroni.switchover_during_a_deployment, patroni.switchover]
        for number, incident in enumerate((incidents * 4)[:ROUNDS], 1):
            site.note(f"{number}: {incident.__name__} from {patroni.primary.name}")
            incident()
            checks.has_recovered(site, may_lose_commits=incident in failovers)
            patroni.check_slots()
        checks.ends_well(site)
        patroni.check_report()


@both_modes
def test_commits_wait_while_strict_patroni_has_no_standby(mode: str) -> None:
    with new_site("strict", mode) as site, ThreadPoolExecutor() as pool:
        patroni = Patroni(site)
        patroni.edit_config("ignore_slots")
        patroni.require_synchronous_standby()
        site.install(patroni.url)
        checks.has_recovered(site)
        site.sql("CREATE TABLE unpublished (n int)")

        site.note("the only standby is lost")
        patroni.standby.crash()
        commits: list[Future[object]] = [
            pool.submit(site.sql, "INSERT INTO unpublished VALUES (1)"),
            pool.submit(site.publish),
        ]
        try:
            patroni.wait_for_standby_names("*")
            wait_for("the relay's report", lambda: "synchronous-standby-wildcard" in site.try_waljet("status")[1])
            wait_for("the relay to disconnect", lambda: not patroni.primary.sql(checks.READ_SLOTS))
            assert not any(commit.done() for commit in commits), "a commit has succeeded without a standby"
        finally:
            patroni.standby.process.start()
        for commit in commits:
            commit.result()
        checks.has_recovered(site)
        checks.ends_well(site)


# The index takes up to five minutes, so three machines share the ten cuts. Right after the index, no reader has saved a
# position beyond it; some seconds later, all have.
@both_modes
@pytest.mark.parametrize(("count", "seconds_after_index"), [(3, 0), (3, 5), (4, 12)])
def test_power_cuts_need_a_person_only_at_an_unread_hole(mode: str, count: int, seconds_after_index: int) -> None:
    with new_site("power", mode) as site:
        machine = Machine(site)
        after_index = functools.partial(machine.cut_after_the_index, seconds_after_index)
        cuts: list[tuple[str, Callable[[], None]]] = [
            ("in a rush", machine.cut_in_a_rush),
            (f"{seconds_after_index} s after the index", after_index),
            ("after a write-back", machine.cut_after_a_write_back),
            ("in a rush", machine.cut_in_a_rush),
        ]
        cuts = cuts[: min(count, ROUNDS)]
        for when, cut in cuts:
            site.note(f"a power cut {when}")
            cut()
            checks.has_recovered(site, may_have_holes=True)
        site.note(f"{machine.repairs} of {len(cuts)} power cuts needed a person")
        if machine.end_of_hole():
            machine.run_printed_repair()
        checks.ends_well(site)


@both_modes
def test_a_restore_with_pgbackrest_needs_one_command(mode: str) -> None:
    with new_site("pgbackrest", mode) as site:
        server = BackedUp(site)
        site.install(server.cluster.url("shop", "shop"))
        checks.has_recovered(site)
        server.pgbackrest("backup", "--type=full")
        with site.writers.rush(20):
            timer = site.publish("reminder.due", delay="2 s")
            server.cluster.sql("SELECT pg_create_restore_point('before')")
        doomed = site.publish()
        site.wait_for_effect(timer)
        checks.has_recovered(site)

        site.note("a restore")
        site.writers.is_paused = True
        with site.stopped():
            server.restore("before")
            assert not site.sql("SELECT 1 FROM event WHERE id = %s", doomed)
            if site.is_serve:
                site.waljet("serve", "--is-original")
            else:
                site.waljet("repair", code=4)
                site.waljet("repair", "--yes")
                site.waljet("repair")
        site.writers.is_paused = False
        checks.has_recovered(site, may_lose_commits=True)
        checks.ends_well(site)


def test_three_nats_servers_lose_their_leader_and_need_nobody() -> None:
    with new_site("nats", "run") as site:
        postgres = Cluster(site.folder, program("WALJET_PG_BIN"), site.cleanup)
        postgres.create("logical")
        postgres.start(free_port())
        postgres.sql(*CREATE_DATABASE)
        site.install(postgres.url("shop", "shop"), config="nats.replicas = 3", nats_servers=3)
        checks.has_recovered(site)
        for fate in ["is killed", "is shut down", "loses its disk", "is killed with the others"][:ROUNDS]:
            leader = wait_for("three current replicas", lambda: leader_of_current_replicas(site))
            site.note(f"{leader.name} {fate}")
            victims = site.nats.servers if fate == "is killed with the others" else [leader]
            with site.writers.rush(20):
                for server in victims:
                    (server.stop if fate == "is shut down" else server.kill)()
            if fate == "loses its disk":
                shutil.rmtree(site.home / leader.name)
            if victims == [leader]:
                site.wait_for_effect(site.publish())
            for server in victims:
                server.start()
            wait_for("the cluster to be healthy", site.nats.healthy)
            checks.has_recovered(site)
        checks.ends_well(site)


def test_a_prepared_switchover_has_a_way_back() -> None:
    with new_site("prepared", "run") as site:
        pair = Pair(site)
        site.install(pair.url, "--failover")
        pair.prepare()
        for number in range(min(3, ROUNDS)):
            site.note(f"switchover {number + 1}")
            with site.writers.rush(20):
                pair.switch_over()
            checks.has_recovered(site)
            # Only the first primary has a slot of its own. A promoted copy becomes a copy again.
            assert ("nobody reads" in site.waljet("check")) == (number == 0)
            pair.clean_up_former_primary()
            pair.prepare()
            assert "nobody reads" not in site.waljet("check")
            assert pair.standby.sql("SELECT slot_name FROM pg_replication_slots") == [("waljet",)]
        checks.ends_well(site)


def leader_of_current_replicas(site: Site) -> Process | None:
    cluster = stream.info(site.nats.url).cluster
    if not cluster or [replica.current for replica in cluster.replicas or []] != [True, True]:
        return None
    return next((server for server in site.nats.servers if server.name == cluster.leader), None)
