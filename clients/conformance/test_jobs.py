"""The options `on_dead` and `backoff` in all adapters at once, and what operators see of them."""

import json
from collections.abc import Iterator
from functools import partial

import pytest
from rig.consumer import Event
from rig.fleet import Fleet, Member, working
from rig.process import wait_for
from rig.programs import Program
from rig.service import Service
from rig.trial import new_trial

HOUR, UNFINISHED = 3600, 3
OVERRIDES: dict[str, dict[str, object]] = {
    "ordered": {"on_dead": "park", "backoff": 2 * HOUR},
    "twice": {"attempts": 2, "backoff": 0.05},
}


@pytest.fixture(scope="module")
def fleet(service: Service, libraries: list[Program]) -> Iterator[Fleet]:
    able = [program for program in libraries if "limits" not in program.lacks]
    kinds = ["plain", "grouped", *OVERRIDES]
    with working(service, able, kinds=kinds, limits=OVERRIDES, on_dead="pass", backoff=HOUR) as fleet:
        yield fleet


def stored_pause(service: Service, event: Event) -> float:
    query = """SELECT extract(epoch FROM due - changed_at) FROM waljet.consumer_event
        WHERE event_id = %s AND attempts > 0"""
    return float(wait_for(f"the failure of {event}", lambda: service.sql(query, [event.id]))[0][0])


def test_later_events_pass_a_dead_letter_unless_its_handler_parks_them(fleet: Fleet) -> None:
    parking, parked = Event("account", {"do": "reject"}, "ordered"), Event("account")
    failing, corrected = Event("link", {"do": "fail"}, "twice"), Event("link")
    fleet.publish(parking, parked, Event("link", {"do": "reject"}), failing, corrected)
    fleet.wait_for_effects(corrected)
    for consumer in (member.consumer for member in fleet.members):
        assert consumer.wait_for_dead_letter(failing.copy_for(consumer)).attempts == 2
        consumer.wait_for_dead_letter(parking.copy_for(consumer))

    def has_parked_one(member: Member) -> bool:
        listed = member.consumer.service.waljet("dead-letters", "list", "--consumer", member.consumer.name, "--json")
        return sorted(letter["state"] for letter in json.loads(listed)) == ["dead", "dead", "dead", "parked"]

    fleet.wait_until("to park one event", has_parked_one)


def test_the_rest_of_a_group_passes_its_dead_letter(fleet: Fleet) -> None:
    for consumer in (member.consumer for member in fleet.having("group").members):
        before, dead, after = (Event("list", data, "grouped") for data in ({}, {"do": "reject"}, {}))
        consumer.publish_ready(before, dead, after)
        assert [effect.event_id for effect in consumer.wait_for_effects(before, after)] == [before.id, after.id]
        consumer.wait_for_dead_letter(dead)


def test_a_handler_has_the_backoff_of_its_worker_or_its_own(service: Service, fleet: Fleet) -> None:
    for kind, backoff in [("plain", HOUR), ("ordered", 2 * HOUR)]:
        fleet.publish(event := Event(kind, {"do": "fail"}, kind))
        for member in fleet.members:
            assert backoff <= stored_pause(service, event.copy_for(member.consumer)) <= 1.2 * backoff, member.program


def test_the_commands_show_that_nothing_waits_for_a_passed_dead_letter() -> None:
    with new_trial() as trial:
        consumer = trial.consumer
        waljet = partial(trial.service.waljet, WALJET_ADMIN__LISTEN=trial.service.relay_address)
        trial.deploy(["plain"], limits={"plain": {"on_dead": "pass", "attempts": 1}})
        consumer.publish(dead := Event("1", {"do": "fail", "times": 1}))
        number = str(consumer.wait_for_dead_letter(dead).number)

        # The choice outlasts both the dispatcher and the option.
        trial.kill_dispatcher()
        trial.deploy(["plain"], timeout=HOUR)
        consumer.publish(later := Event("1", {"hold": str(gate := consumer.gate())}))
        consumer.wait_for_call(later)
        [listed] = json.loads(waljet("consumers", "--json"))
        assert (listed["dead_letters"], listed["waiting"], listed["behind_dead_letters"]) == (1, 1, 0)
        assert len(json.loads(waljet("dead-letters", "list", "--consumer", consumer.name, "--json"))) == 1
        assert dead.id not in waljet("trace", later.id)
        assert "1 dead letter, and" not in (status := waljet("status", code=3))
        assert dead.id in status

        gate.touch()
        assert dead.id in waljet("wait", code=UNFINISHED)
        assert len(consumer.effects(later)) == 1
        waljet("dead-letters", "retry", number, "--consumer", consumer.name)
        waljet("wait")
        assert [effect.event_id for effect in consumer.effects()] == [later.id, dead.id]
        assert "not to workers" in waljet("check", WALJET_DEAD_LETTER__ORDER="pass")


def test_a_schedule_passes_its_dead_letters_and_only_an_operator_shortens_a_backoff() -> None:
    limits: dict[str, dict[str, object]] = {"patient": {"backoff": HOUR}, "tick": {"on_dead": "pass"}}
    with new_trial() as trial:
        consumer, service, kinds = trial.consumer, trial.service, [*limits, "*"]
        patient, usual = (Event(kind, {"do": "fail", "times": 1}, kind) for kind in ("patient", "tick"))
        # The second event gets a long pause from a release that has set `backoff` for all handlers.
        trial.deploy(kinds, backoff=HOUR)
        consumer.publish(patient, usual)
        assert min(stored_pause(service, patient), stored_pause(service, usual)) >= HOUR

        trial.deploy(kinds, limits=limits)
        consumer.wait_for_effects(usual)
        assert stored_pause(service, patient) >= HOUR
        service.waljet("dead-letters", "retry", "--id", patient.id, "--consumer", consumer.name, "--yes")
        consumer.wait_for_effects(patient)

        service.sql("""SELECT waljet.schedule_every(%s, '1', '1 s', '{"do": "reject"}')""", [f"{consumer.name}.tick"])
        wait_for("a second run", lambda: len(service.sql("SELECT 1 FROM waljet.consumer_event WHERE dead")) > 1)
