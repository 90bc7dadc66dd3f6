"""Limits, outages and backlogs at their real size, with two workers and a dispatcher that is killed once.

Times depend on the machine. So the tests print them beside their goals, and assert only the rest.
"""

import os
import time
from collections.abc import Iterator
from typing import Any

import pytest
from rig.consumer import Event
from rig.process import wait_for
from rig.provider import Call, Provider, providing
from rig.trial import Trial, new_trial

pytestmark = pytest.mark.long

OUTAGE = float(os.environ.get("WALJET_OUTAGE_SECONDS", 600))
SCALE = float(os.environ.get("WALJET_BACKLOG_SCALE", 1))

MAIL = ["mail"], ["mail"]
BOTH = ["first", "second"], ["first", "second"]

# The kinds of each worker, and the options of both.
OBSTACLES: dict[str, tuple[tuple[list[str], ...], dict[str, Any]]] = {
    "slow": (BOTH, {}),
    "slow-in-its-own-worker": ((["first"], ["second"]), {}),
    "limited": (BOTH, {"limits": {"first": {"rate": "10/s"}}}),
    "tenant": (BOTH, {"fair": True}),
}

COUNT_STORED_EVENTS = """
CREATE TABLE stored (event_id text);
CREATE FUNCTION note_stored() RETURNS trigger LANGUAGE plpgsql
    AS 'BEGIN INSERT INTO public.stored VALUES (NEW.event_id); RETURN NULL; END';
CREATE TRIGGER note_stored AFTER INSERT ON waljet.consumer_event FOR EACH ROW EXECUTE FUNCTION note_stored()"""


@pytest.fixture
def trial() -> Iterator[Trial]:
    with new_trial() as trial:
        yield trial


@pytest.fixture
def provider() -> Iterator[Provider]:
    with providing() as provider:
        yield provider


def mails(count: int, aggregates: int, provider: Provider) -> list[Event]:
    return [Event(f"a-{n % aggregates}", {"provider": provider.port, "answer": True}, "mail") for n in range(count)]


def answer_after(seconds: float) -> str:
    time.sleep(seconds)
    return "ok"


def test_a_provider_that_takes_eleven_calls_a_second_refuses_none(trial: Trial, provider: Provider) -> None:
    def calls_in_the_second_of(last: Call) -> int:
        return sum(last.began - 1 < call.began <= last.began for call in provider.calls)

    provider.answer = lambda call: "ok" if calls_in_the_second_of(call) <= 11 else "fail"
    trial.deploy(*MAIL, limits={"mail": {"rate": "10/s"}})
    began = time.monotonic()
    trial.publish(events := mails(300, 100, provider))
    trial.wait_for_effects(100)
    trial.kill_dispatcher()
    trial.wait_for_effects(len(events))
    print(f"300 events took {time.monotonic() - began:.1f} s (goal: 30 s, plus the takeover, plus a tenth)")
    print(f"{len(provider.calls)} calls, at most {max(map(calls_in_the_second_of, provider.calls))} in a second")
    assert {call.answer for call in provider.calls} == {"ok"}
    trial.finish(events)


def test_never_more_than_four_calls_run_at_once(trial: Trial, provider: Provider) -> None:
    """The first calls outlast the takeover, so the new dispatcher has to count them."""
    provider.answer = lambda call: answer_after(15 if call in provider.calls[:4] else 0.5)
    trial.deploy(*MAIL, limits={"mail": {"max_running": 4}})
    trial.publish(events := mails(240, 80, provider))
    wait_for("four calls", lambda: len(provider.calls) >= 4)
    trial.kill_dispatcher()
    trial.finish(events)
    assert max(provider.seconds_by_running_calls()) == 4
    del provider.calls[:4]
    seconds = provider.seconds_by_running_calls()
    print(f"afterwards, four calls ran for {seconds[4] / sum(seconds.values()):.0%} of the time (goal: nearly always)")


def test_a_provider_that_is_down_gets_few_calls_and_then_all_events(trial: Trial, provider: Provider) -> None:
    provider.answer = lambda call: "fail"
    trial.deploy(*MAIL)
    trial.publish(events := mails(2000, 1000, provider))
    time.sleep(OUTAGE / 2)
    trial.kill_dispatcher()
    time.sleep(OUTAGE / 2)
    assert [handler["hindrance"] for handler in trial.consumer.report()["handlers"]] == ["down"]
    provider.answer = lambda call: "ok"
    returned, calls = time.monotonic(), len(provider.calls)
    print(f"{calls} calls in an outage of {OUTAGE:.0f} s (goal: at most 200)")
    trial.wait_for_effects(1)
    print(f"work resumed {time.monotonic() - returned:.1f} s after its end (goal: 15 s)")
    trial.wait_for_effects(len(events))
    print(f"all {len(events)} events were done after {time.monotonic() - returned:.1f} s")
    assert calls <= 200
    trial.finish(events)


def test_a_thousand_events_that_always_fail_do_not_hide_good_ones(trial: Trial) -> None:
    trial.deploy(*BOTH)
    trial.publish([Event(f"bad-{n}", {"do": "fail"}, "first") for n in range(1000)])
    wait_for("the first failures", lambda: trial.consumer.calls().total() >= 10)
    trial.kill_dispatcher()
    began = time.monotonic()
    trial.publish(good := [Event(f"good-{n % 50}", event_type="first") for n in range(100)])
    trial.wait_for_effects(1)
    first = time.monotonic() - began
    trial.wait_for_effects(len(good))
    print(f"the good events took effect after {first:.1f} to {time.monotonic() - began:.1f} s (goal: 30 s)")
    trial.finish(good)


@pytest.mark.parametrize("obstacle", OBSTACLES)
@pytest.mark.parametrize("size", [20_000, 200_000])
def test_a_backlog_does_not_hold_back_another_type_or_tenant(
    trial: Trial, provider: Provider, size: int, obstacle: str
) -> None:
    size, (workers, options) = round(size * SCALE), OBSTACLES[obstacle]
    provider.answer = lambda call: answer_after(1)
    trial.deploy(*workers, **options)
    slow = {} if obstacle == "limited" else {"provider": provider.port}
    trial.publish([Event(f"a-{n % (size // 4)}", slow, "first", tenant_id="large") for n in range(size)])

    def seconds_until_another_starts() -> float:
        kind, tenant = ("first", "small") if obstacle == "tenant" else ("second", "large")
        began = time.monotonic()
        trial.consumer.publish(other := Event("other", event_type=kind, tenant_id=tenant))
        trial.consumer.wait_for_effects(other, patience=900)
        return time.monotonic() - began

    print(f"behind {size} events, another one started after {seconds_until_another_starts():.1f} s (goal: 10 s)")
    trial.kill_dispatcher()
    print(f"after the takeover, another one started after {seconds_until_another_starts():.1f} s")
    assert trial.effects() < size, "the other events have waited for the backlog"

    provider.answer = lambda call: "ok"
    if obstacle == "limited":
        trial.deploy(*workers)
    began = time.monotonic()
    trial.wait_for_effects(size + 2)
    print(f"without the obstacle, the rest took {time.monotonic() - began:.0f} s")
    trial.finish(trial.consumer.published)


@pytest.mark.parametrize("size", [10_000, 50_000, 200_000])
def test_10000_tenants_have_limits_of_their_own(trial: Trial, size: int) -> None:
    """The events of a tenant come one after the other, so its limit holds most of them back."""
    size, tenants = round(size * SCALE), round(10_000 * SCALE)
    trial.deploy(*BOTH, limits={"first": {"rate": "5/s", "max_running": 1, "per": "tenant"}})
    names = [f"tenant-{n * tenants // size}" for n in range(size)]
    events = [Event(f"{name}-{n % 2}", event_type="first", tenant_id=name) for n, name in enumerate(names)]
    work_off(trial, events)
    trial.finish(events)


@pytest.mark.parametrize(
    ("kinds", "size", "aggregates", "seconds"),
    [
        (["first"], 20_000, 1000, 0),
        (["first", "second"], 10_000, 1000, 0.05),
        (["first", "second"], 10_000, 10_000, 0.05),
        # These handlers are slow only on a busy machine.
        (["first", "second"], 20_000, 1000, 0),
    ],
)
def test_a_plain_backlog_stays_in_the_stream(
    trial: Trial, kinds: list[str], size: int, aggregates: int, seconds: float
) -> None:
    trial.service.sql(COUNT_STORED_EVENTS)
    trial.deploy(*BOTH)
    events = [Event(f"a-{n % aggregates}", {"sleep": seconds}, kinds[n % 3 % len(kinds)]) for n in range(size)]
    work_off(trial, events)
    trial.finish(events)
    assert trial.service.sql("SELECT count(*) FROM stored") == [(0,)]


def work_off(trial: Trial, events: list[Event]) -> None:
    began = time.monotonic()
    trial.publish(events)
    trial.wait_for_effects(len(events) // 3)
    trial.kill_dispatcher()
    trial.wait_for_effects(len(events))
    seconds, cpu = time.monotonic() - began, trial.dispatcher_cpu_seconds()
    print(f"{len(events)} events took {seconds:.1f} s with the takeover, which is {len(events) / seconds:.0f} a second")
    print(f"the dispatchers used {cpu / len(events) * 1e6:.0f} µs of CPU for each (goal: no more with more events)")
