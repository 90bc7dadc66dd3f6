"""Machines vanish, and links are cut: each event of the database is stored once, and takes effect once, in order.

`rig/hosts/incidents.py` has what happens, and `rig/real/checks.py` what has to hold afterwards.
"""

import os

import pytest
from rig.hosts import incidents, schedule
from rig.hosts.scene import VANISHES, Scene
from rig.hosts.site import hosted_site
from rig.real import checks
from rig.real.site import SEED
from rig.year.checks import check_events

pytestmark = pytest.mark.independent

ROUNDS = int(os.environ.get("WALJET_ROUNDS", 25))


def test_a_machine_vanishes_with_the_lock_of_a_catch_up_and_its_standby_takes_over() -> None:
    with hosted_site("serve", "slot") as site:
        site.open()
        site.wait_for_effect(site.publish())
        lost = incidents.replace_in_a_catch_up(Scene(site, VANISHES))
        site.processes.remove(site.services[lost])
        site.writers.close()
        with site.connect() as connection:
            check_events(site, connection, None)


@pytest.mark.long
@pytest.mark.parametrize("source", ["slot", "polling"])
@pytest.mark.parametrize("mode", ["run", "serve"])
def test_a_schedule_of_lost_hosts_and_links(mode: str, source: str) -> None:
    with hosted_site(mode, source) as site:
        site.database.add_standby()
        site.open(pause_of_writers=2.0)
        schedule.play(site, schedule.draw(site, ROUNDS, SEED))
        # A later incident may have damaged what was read after an earlier one.
        site.read_ids.clear()
        checks.ends_well(site)
