"""A year in twenty minutes: whatever happens to the database of `waljet serve`, each event takes effect in it once.

`rig/year/incidents.py` has what happens, and `rig/year/checks.py` what has to hold afterwards.
"""

import os

import pytest
from rig.programs import CLIENTS
from rig.releases import Release, built
from rig.servers import program
from rig.year import checks, incidents
from rig.year.course import live_through, year

pytestmark = [pytest.mark.independent, pytest.mark.parametrize("source", ["slot", "polling"])]

FIRST_SEED = int(os.environ.get("WALJET_SEED", 1))


@pytest.fixture
def today() -> Release:
    return Release(program("WALJET_PROGRAM"), CLIENTS)


def test_two_weeks_with_a_restore_and_a_dump(today: Release, source: str) -> None:
    with year(today, source, FIRST_SEED) as shop:
        live_through(shop, [[incidents.restore_in_place, incidents.quiet_time], [incidents.dump_to_another_cluster]])


@pytest.mark.long
@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + 5))
def test_sixty_incidents(today: Release, source: str, seed: int) -> None:
    with year(today, source, seed) as shop:
        live_through(shop, incidents.draw_weeks(60, source, seed))


@pytest.mark.long
def test_each_incident_after_0_4_0_has_aged_the_installation(today: Release, source: str) -> None:
    with year(built("0.4.0"), source, FIRST_SEED) as shop:
        # That release fails at the other incidents. Even after a deployment, it can store a waiting event twice.
        live_through(shop, [[incidents.quiet_time]] * 3)
        # That release cannot run beside today's. So it stops first, and `serve` migrates for the new library.
        shop.check_running()
        shop.serve.stop()
        shop.release = today
        shop.start_serve()
        checks.has_recovered(shop)
        live_through(shop, incidents.draw_weeks(len(incidents.ROUND), source, FIRST_SEED))
