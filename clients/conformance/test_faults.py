"""All adapters work for one consumer, while workers, dispatchers and servers are killed and frozen."""

import os
import random
import signal
import time
from collections import Counter
from contextlib import closing
from dataclasses import dataclass

import pytest
from rig.consumer import Consumer, Event
from rig.process import Process, wait_for
from rig.programs import available
from rig.service import Service, Setup, running

AGGREGATES = 200
ATTEMPTS = 5
BLOCKED = "a-0"

# In seconds: longer than the dispatcher waits for a worker, and than another dispatcher waits for the owner.
WORKER_FREEZE = 8
DISPATCHER_FREEZE = 13


@dataclass(frozen=True)
class Plan:
    replicas: int
    events: int
    faults: dict[str, int]


SHORT = Plan(
    replicas=1,
    events=2_000,
    faults={"kill_worker": 6, "freeze_worker": 2, "kill_owner": 1, "freeze_owner": 1, "database": 1, "broker": 1},
)
LONG = Plan(
    replicas=3,
    events=10_000,
    faults={"kill_worker": 30, "freeze_worker": 10, "kill_owner": 5, "freeze_owner": 5, "database": 2, "broker": 2},
)
SETUPS = {
    "newest": Setup(),
    "pooler": Setup(pooler=True),
    "oldest": Setup(oldest=True),
    "cluster": Setup(brokers=3),
}


def test_each_event_takes_effect_once_and_in_order_under_faults(consumer: Consumer) -> None:
    play(consumer, SHORT)


@pytest.mark.long
@pytest.mark.parametrize("setup", SETUPS)
def test_so_do_10000_events_with_three_replicas_of_each_adapter(setup: str) -> None:
    with running(SETUPS[setup]) as service, closing(Consumer(service, setup)) as consumer:
        play(consumer, LONG)


def play(consumer: Consumer, plan: Plan) -> None:
    seed = int(os.environ.get("WALJET_SEED") or random.randrange(10**9))
    print(f"WALJET_SEED={seed}")
    dice = random.Random(seed)
    programs = available(long=plan is LONG)
    for program in programs * plan.replicas:
        consumer.start(program, attempts=ATTEMPTS, concurrency=2, wait=not consumer.workers)
    wait_until_all_work(consumer)
    warm_up = len(consumer.published)
    consumer.publish(always_fails := Event(BLOCKED, {"do": "fail"}))

    faults = Faults(consumer, dice)
    schedule = list(Counter(plan.faults).elements())
    dice.shuffle(schedule)
    for step, fault in enumerate(schedule):
        count = plan.events * (step + 1) // len(schedule) - plan.events * step // len(schedule)
        before = len(consumer.effects())
        consumer.publish(*(random_event(dice) for _ in range(count)))
        # Each fault comes in the middle of work.
        faults.wait_for_effects(before + dice.randint(count // 4, count // 2))
        getattr(faults, fault)()
    wait_for("the last thaw", faults.thaw_those_due)

    expected = [event for event in consumer.published if event.aggregate_id != BLOCKED]
    consumer.wait_for_effects(*expected, patience=600)
    assert consumer.wait_for_dead_letter(always_fails).attempts == ATTEMPTS
    for process in (*consumer.service.dispatchers, consumer.service.relay, *consumer.workers):
        assert process.exit_code is None, process.log.read_text()[-3000:]
    # A worker that is still starting has no handler for the signal yet.
    assert {worker.stop() for worker in consumer.workers} <= {0, -signal.SIGTERM}
    assert consumer.faults(expected) == {}
    calls = consumer.calls()
    harmless = [event for event in expected if event.event_type in ("plain", "mail") and "do" not in event.data]
    interrupted = sum(calls[event.id] > 1 for event in harmless)
    assert interrupted, "no fault has met a running handler"
    grouped = consumer.effects(*(event for event in expected if event.event_type == "grouped"))
    transactions = len({effect.transaction for effect in grouped})
    assert transactions < len(grouped), "no events have formed a group"
    print(f"{len(consumer.published) - warm_up - 1} events, {len(consumer.workers)} workers, {plan.faults}:")
    print(f"0 lost, duplicated or reordered; faults made {interrupted} handlers run again")
    print(f"{len(grouped)} events of the handler with groups took {transactions} transactions")


def wait_until_all_work(consumer: Consumer) -> None:
    def all_work() -> bool:
        if len(consumer.effects()) == len(consumer.published):
            consumer.publish(*(Event(f"warm-{n}", {"sleep": 0.2}) for n in range(2 * len(consumer.workers))))
        return len({effect.worker for effect in consumer.effects()}) == len(consumer.workers)

    wait_for("an effect of each worker", all_work, patience=300)


def random_event(dice: random.Random) -> Event:
    kind = dice.choices(["plain", "bulk", "grouped", "mail"], [4, 2, 3, 1])[0]
    data: dict[str, object] = {"answer": True, "sleep": round(dice.uniform(0, 0.1), 3)}
    if dice.random() < 0.02:
        data |= {"do": "fail" if kind == "mail" else dice.choice(["fail", "swallow"]), "times": 1}
    return Event(f"a-{dice.randrange(AGGREGATES)}", data, kind)


class Faults:
    def __init__(self, consumer: Consumer, dice: random.Random) -> None:
        self.consumer, self.dice = consumer, dice
        self.service: Service = consumer.service
        self.frozen: dict[Process, float] = {}

    def kill_worker(self) -> None:
        self._restart(self._worker())

    def freeze_worker(self) -> None:
        self._freeze(self._worker(), WORKER_FREEZE)

    def kill_owner(self) -> None:
        self._restart(self.consumer.owner())

    def freeze_owner(self) -> None:
        self._freeze(self.consumer.owner(), DISPATCHER_FREEZE)

    def database(self) -> None:
        self.service.crash_database()

    def broker(self) -> None:
        self._restart(self.dice.choice(self.service.nats.servers))
        wait_for("the broker to be healthy", self.service.nats.healthy)

    def wait_for_effects(self, count: int) -> None:
        def reached() -> bool:
            self.thaw_those_due()
            return len(self.consumer.effects()) >= count

        wait_for(f"{count} effects", reached)

    def thaw_those_due(self) -> bool:
        """Returns whether nothing is frozen any more."""
        for process in [process for process, until in self.frozen.items() if until <= time.monotonic()]:
            process.signal(signal.SIGCONT)
            del self.frozen[process]
        return not self.frozen

    def _worker(self) -> Process:
        return self.dice.choice([worker for worker in self.consumer.workers if worker not in self.frozen])

    def _restart(self, process: Process) -> None:
        assert process.exit_code is None, process.log.read_text()[-3000:]
        self.frozen.pop(process, None)
        process.kill()
        process.start()

    def _freeze(self, process: Process, seconds: float) -> None:
        process.signal(signal.SIGSTOP)
        self.frozen[process] = time.monotonic() + seconds
