"""Workers that come, go, freeze or are broken. The short form uses one adapter, the long form each."""

import signal

import pytest
from rig.consumer import Consumer, Event
from rig.process import wait_for
from rig.programs import Program, registered

FIRST = "psycopg"


@pytest.fixture(params=[pytest.param(name, marks=() if name == FIRST else pytest.mark.long) for name in registered()])
def program(request: pytest.FixtureRequest) -> Program:
    program = registered()[request.param]
    if obstacle := program.obstacle():
        pytest.skip(f"{program.name}: {obstacle}")
    return program


def stream_of(count: int, *kinds: str) -> list[Event]:
    return [Event(f"a-{n % 7}", event_type=kinds[n % len(kinds)]) for n in range(count)]


def test_a_rolling_deployment_that_adds_a_type_loses_none_of_its_events(consumer: Consumer, program: Program) -> None:
    """With one attempt, an event that reached a worker without its handler would be a dead letter."""
    old = [consumer.start(program, kinds=["placed"], attempts=1) for _ in range(2)]
    # A worker that is still starting has no handler for SIGTERM, and the first one has declared the types for both.
    wait_for("both workers to ask", lambda: consumer.asking_workers() == 2)
    consumer.publish(*stream_of(50, "placed"))
    for worker in old:
        consumer.start(program, kinds=["placed", "shipped"], attempts=1)
        consumer.publish(*stream_of(100, "placed", "shipped"))
        wait_for("work to go on", lambda: len(consumer.effects()) > len(consumer.published) - 90)
        assert worker.stop() == 0
    consumer.publish(*stream_of(50, "placed", "shipped"))
    consumer.wait_for_effects(*consumer.published)
    assert consumer.faults(consumer.published) == {}


def test_a_type_without_a_worker_waits_and_holds_back_only_its_aggregate(consumer: Consumer, program: Program) -> None:
    consumer.start(program, kinds=["placed"], attempts=1)
    assert consumer.start(program, kinds=["shipped"], attempts=1).stop() == 0
    waiting = Event("waits", event_type="shipped"), Event("waits", event_type="placed")
    others = stream_of(100, "placed")
    consumer.publish(*waiting, *others)
    consumer.wait_for_effects(*others)
    assert consumer.effects(*waiting) == []

    consumer.start(program, kinds=["shipped"], attempts=1)
    assert [effect.attempt for effect in consumer.wait_for_effects(*waiting)] == [1, 1]
    assert consumer.faults(consumer.published) == {}


@pytest.mark.parametrize("start", ["first", "new"])
def test_a_new_consumer_begins_where_it_says(consumer: Consumer, program: Program, start: str) -> None:
    earlier, later = Event("a"), Event("a")
    consumer.publish(earlier)
    consumer.start(program, start=start)
    consumer.publish(later)
    consumer.wait_for_effects(later)
    assert consumer.faults([earlier, later] if start == "first" else [later]) == {}


def test_a_broken_worker_does_not_use_up_attempts(consumer: Consumer, program: Program) -> None:
    consumer.start(program, attempts=3)
    broken = consumer.start(program, attempts=3, broken=True)
    wait_for("both workers to ask", lambda: consumer.asking_workers() == 2)
    consumer.publish(*stream_of(200, "plain"))
    consumer.wait_for_effects(*consumer.published)
    assert consumer.calls([broken])
    assert consumer.faults(consumer.published) == {}


def test_a_worker_that_wakes_up_after_its_event_was_given_away_commits_nothing(
    consumer: Consumer, program: Program
) -> None:
    frozen = consumer.start(program)
    gate = consumer.gate()
    events = Event("a", {"hold": str(gate)}), Event("a")
    consumer.publish(*events)
    consumer.wait_for_call(events[0])
    frozen.signal(signal.SIGSTOP)
    gate.touch()
    other = consumer.start(program)
    assert {effect.worker for effect in consumer.wait_for_effects(*events)} == {other.name}

    frozen.signal(signal.SIGCONT)
    assert other.stop() == 0
    consumer.publish(last := Event("a"))
    consumer.wait_for_effects(last)
    assert frozen.stop() == 0
    assert consumer.faults(consumer.published) == {}


def test_an_operator_corrects_a_dead_letter_and_its_aggregate_continues(consumer: Consumer) -> None:
    consumer.start(registered()[FIRST])
    events = Event("a", {"do": "reject"}), Event("a")
    consumer.publish(*events)
    number = str(consumer.wait_for_dead_letter(events[0]).number)
    (consumer.service.folder / "corrected.json").write_text("{}")
    which = number, "--consumer", consumer.name
    consumer.service.waljet("dead-letters", "edit", *which, "--payload", "corrected.json", "--reason", "a test")
    consumer.service.waljet("dead-letters", "retry", *which)
    consumer.wait_for_effects(*events)
    assert consumer.faults(events) == {}


@pytest.mark.parametrize("seconds", [8, pytest.param(120, marks=pytest.mark.long)])
def test_a_slow_handler_runs_once_and_holds_back_only_its_aggregate(consumer: Consumer, seconds: int) -> None:
    """Eight seconds are more than the dispatcher waits for a silent worker. The others overfill its window."""
    consumer.start(registered()[FIRST], timeout=3600, attempts=1)
    gate = consumer.gate()
    slow = Event("slow", {"sleep": seconds, "hold": str(gate)})
    others = [Event(f"a-{n % 200}", event_type="bulk") for n in range(seconds * 250)]
    consumer.publish(slow, *others)
    consumer.wait_for_effects(*others, patience=900)
    assert consumer.effects(slow) == []
    gate.touch()
    consumer.wait_for_effects(slow, patience=900)
    assert consumer.calls()[slow.id] == 1
    assert consumer.faults(consumer.published) == {}


@pytest.mark.long
@pytest.mark.parametrize("obstacle", ["running", "no worker"])
def test_others_pass_an_aggregate_with_50000_waiting_events(consumer: Consumer, obstacle: str) -> None:
    program, gate = registered()[FIRST], consumer.gate()
    assert consumer.start(program, kinds=["rare"]).stop() == 0
    consumer.start(program, timeout=30 if obstacle == "no worker" else 3600)
    head = Event("long", {"hold": str(gate)}, "rare" if obstacle == "no worker" else "plain")
    tail = [Event("long", event_type="bulk") for _ in range(50_000)]
    others = stream_of(500, "plain")
    consumer.publish(head, *tail, *others)
    consumer.wait_for_effects(*others, patience=900)
    assert consumer.effects(head, *tail) == []

    gate.touch()
    consumer.start(program, kinds=["rare"])
    consumer.wait_for_effects(tail[-1], patience=900)
    assert consumer.faults(consumer.published) == {}
