"""The shapes of load: which events come, and which workers take them. Each event has exactly one handler."""

import itertools
import random
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace


@dataclass(frozen=True)
class Event:
    type: str
    aggregate: str
    tenant: str | None = None
    # The events of an aggregate are in order for each consumer, but not between consumers.
    consumer: int = 0
    fails: bool = False
    is_timer: bool = False


@dataclass(frozen=True)
class Handler:
    """Its options, like those of a worker, have the names of the library for TypeScript."""

    types: Sequence[str]
    options: Mapping[str, object] = field(default_factory=dict)


@dataclass(frozen=True)
class Worker:
    consumer: str
    handlers: Sequence[Handler]
    options: Mapping[str, object]
    # Otherwise it only declares its consumer.
    runs: bool = True


@dataclass(frozen=True)
class Shape:
    workers: Sequence[Worker]
    # Returns the same endless sequence each time.
    events: Callable[[], Iterator[Event]]
    connections: int
    # The number of timers that are not due during the benchmark.
    waiting_timers: int = 0

    def in_groups(self, size: int) -> Shape:
        """Handlers with a limit stay as they are, because they cannot have groups."""

        def grouped(handlers: Sequence[Handler]) -> list[Handler]:
            return [replace(handler, options=handler.options or {"group": size}) for handler in handlers]

        return replace(self, workers=[replace(worker, handlers=grouped(worker.handlers)) for worker in self.workers])


AGGREGATES = 1000


def plain(workers: int = 1, concurrency: int = 16) -> Shape:
    """One consumer, one type, one handler and no tenant."""
    worker = Worker("bench", [Handler(["order.created"])], {"concurrency": concurrency})

    def events() -> Iterator[Event]:
        return (Event("order.created", f"order-{n % AGGREGATES}") for n in itertools.count())

    return Shape([worker] * workers, events, workers * concurrency)


def many_types(count: int) -> Shape:
    """One handler for `*` takes them all."""
    return _with_types(count, [Handler(["*"])])


def many_handlers(count: int) -> Shape:
    """Each has one type."""
    return _with_types(count, [Handler([f"order.step{n}"]) for n in range(count)])


def _with_types(count: int, handlers: Sequence[Handler]) -> Shape:
    usual = plain()

    def events() -> Iterator[Event]:
        chance = random.Random(0)
        return (replace(event, type=f"order.step{chance.randrange(count)}") for event in usual.events())

    return replace(usual, workers=[replace(usual.workers[0], handlers=handlers)], events=events)


def many_tenants(count: int) -> Shape:
    """Each has one aggregate. They take turns, since otherwise the dispatcher would hardly look at a tenant."""
    usual = plain()
    [worker] = usual.workers

    def events() -> Iterator[Event]:
        return (Event("order.created", f"order-{n % count}", f"tenant-{n % count}") for n in itertools.count())

    return replace(usual, workers=[replace(worker, options={**worker.options, "fair": True})], events=events)


def many_consumers(count: int, *, have_workers: bool) -> Shape:
    """Only the first has a handler for the events that come, and it always has a worker."""
    usual = plain()
    others = [Worker(f"other-{n}", [Handler([f"other.step{n}"])], {}, have_workers) for n in range(1, count)]
    return replace(usual, workers=[*usual.workers, *others])


CONSUMERS, CONCURRENCY, HANDLERS, TENANTS = 5, 8, 50, 5000
KINDS, STEPS = 10, 20
TYPES = [f"kind{kind}.step{step}" for kind in range(KINDS) for step in range(STEPS)]
AGGREGATES_OF_A_KIND_AND_TENANT = 20
HOT_AGGREGATES = 5
# Shares of all events.
HOT, TIMERS, FAILURES = 0.1, 0.02, 0.01

# For the first handlers of each consumer. A handler gets 2 % of the events, and the largest tenant 11 % of those. So
# these limits often make an event wait for a moment, but each would allow 20,000 effects a second or half of a worker.
LIMITS: list[dict[str, object]] = [{"rate": "400/s"}, {"maxRunning": 4}, {"rate": "100/s", "per": "tenant"}]


def company() -> Shape:
    """Type n has handler n % 50, which is in consumer n % 5. So the events of an aggregate go to all consumers."""
    workers = []
    for consumer in range(CONSUMERS):
        numbers, limits = range(consumer, HANDLERS, CONSUMERS), iter(LIMITS)
        handlers = [Handler(TYPES[number::HANDLERS], next(limits, {})) for number in numbers]
        workers.append(Worker(f"service-{consumer}", handlers, {"concurrency": CONCURRENCY, "fair": consumer == 0}))
    return Shape(workers, _company_events, CONSUMERS * CONCURRENCY, waiting_timers=10_000)


def _company_events() -> Iterator[Event]:
    chance = random.Random(0)
    # The tenant of rank n has 1/n of the events of the largest.
    sizes = list(itertools.accumulate(1 / rank for rank in range(1, TENANTS + 1)))
    for number in itertools.count():
        [tenant] = chance.choices(range(TENANTS), cum_weights=sizes)
        kind, own_id = chance.randrange(KINDS), str(chance.randrange(AGGREGATES_OF_A_KIND_AND_TENANT))
        role = chance.random()
        is_timer = role < TIMERS
        if is_timer:
            # Later events overtake a timer, so it has an aggregate of its own.
            own_id = f"reminder-{number}"
        elif role < TIMERS + HOT:
            kind = chance.randrange(HOT_AGGREGATES)
            # The largest tenant has enough load already.
            tenant, own_id = kind + 1, "hot"
        index = kind * STEPS + chance.randrange(STEPS)
        aggregate, fails = f"{tenant}-{kind}-{own_id}", chance.random() < FAILURES
        yield Event(TYPES[index], aggregate, f"tenant-{tenant}", index % CONSUMERS, fails, is_timer)
