"""Draws the incidents of a site, plays them, and reports how long events have waited."""

import os
import random
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence

from ..real import checks
from . import incidents
from .scene import IS_CUT_OFF, VANISHES, Scene
from .site import HostedSite

Incident = tuple[Callable[[Scene], None], str]


def draw(site: HostedSite, count: int, seed: int) -> list[Incident]:
    """Each possible incident comes once before any comes again."""
    chance, possible = random.Random(f"{seed}/{site.is_serve}/{site.has_slot}"), _possible(site)
    wanted = os.environ.get("WALJET_INCIDENTS", "").split(",")
    possible = [incident for incident in possible if _name(incident).startswith(tuple(wanted))]
    return [incident for _ in range(count) for incident in chance.sample(possible, len(possible))][:count]


def play(site: HostedSite, schedule: Sequence[Incident]) -> None:
    checks.has_recovered(site)
    scenes = defaultdict(list)
    for number, incident in enumerate(schedule, 1):
        site.note(f"{number}: {_name(incident)}, at a load of {os.getloadavg()[0]:.1f}")
        happen, fate = incident
        scene = Scene(site, fate)
        happen(scene)
        # A holder that has returned meets a busy successor.
        site.writers.commit(incidents.RUSH)
        site.wait_until_ready()
        checks.has_recovered(site, may_lose_commits=happen is incidents.primary)
        scenes[_name(incident)].append(scene)
    _report(site, scenes)


def _possible(site: HostedSite) -> list[Incident]:
    with_any_fate = [incidents.leader, incidents.worker_in_a_transaction]
    vanishing = [incidents.primary, incidents.standby_instance]
    cut_off = [incidents.link_from_leader_to_postgres, incidents.primary_for_a_while, incidents.customer_for_a_while]
    if site.has_slot:
        with_any_fate += [incidents.relay_in_a_catch_up]
        cut_off += [incidents.relay_until_the_next_catch_up]
    if site.is_serve:
        cut_off += [incidents.relay_in_a_cleanup]
    else:
        with_any_fate += [incidents.nats_leader]
        cut_off += [incidents.link_from_leader_to_nats, incidents.laptop_in_an_init, incidents.laptop_in_a_replay]
        if site.has_slot:
            cut_off += [incidents.laptop_in_a_repair]
    fates = {VANISHES: with_any_fate + vanishing, IS_CUT_OFF: with_any_fate + cut_off}
    return [(happen, fate) for fate, kinds in fates.items() for happen in kinds]


def _name(incident: Incident) -> str:
    happen, fate = incident
    return f"{happen.__name__} {fate}"


def _report(site: HostedSite, scenes: dict[str, list[Scene]]) -> None:
    row = "{:42} {:>5} {:>14} {:>14} {:>16}".format
    site.note(row("seconds until", "times", "effects", "a webhook", "no session"))
    for name, alike in sorted(scenes.items()):
        times = [(scene.until_effects, scene.until_webhook, scene.until_sessions_end) for scene in alike]
        site.note(row(name, len(alike), *map(_span, zip(*times, strict=True))))
    actions = Counter(scene.action for alike in scenes.values() for scene in alike)
    site.note(f"{actions.total() - actions[None]} of {actions.total()} incidents needed a person")
    for action in filter(None, actions):
        site.note(f"    in {actions[action]}, a person {action}")


def _span(seconds: Iterable[float | None]) -> str:
    known = [one for one in seconds if one is not None]
    return f"{min(known):.1f} to {max(known):.1f}" if known else ""
