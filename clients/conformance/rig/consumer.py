"""One consumer of a test, with its workers and a ledger of the events that it was sent."""

import itertools
import json
import uuid
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple

from .comparison import differences
from .process import PATIENCE, Process, wait_for
from .programs import Program, search_path
from .service import Service

# The kinds of events, each with the options of its handler and what a program needs for these.
HANDLERS: dict[str, tuple[dict[str, object], set[str]]] = {
    "plain*": ({}, set()),
    "hurried": ({"timeout": 1}, {"timeout"}),
    "mail": ({"transaction": False}, {"no-transaction"}),
    "hurried-mail": ({"transaction": False, "timeout": 1}, {"no-transaction", "timeout"}),
    "bulk": ({"batch": 20}, {"batch"}),
    "grouped": ({"group": 20}, {"group"}),
    "hurried-group": ({"group": 20, "timeout": 3}, {"group", "timeout"}),
    "typed": ({"typed": True}, {"typed"}),
}

_numbers = itertools.count(1)


@dataclass(frozen=True)
class Event:
    """`data` tells the handler what to do: see README.md."""

    aggregate_id: str
    data: Mapping[str, object] = field(default_factory=dict)
    event_type: str = "plain"
    tenant_id: str | None = None
    schema_version: int = 1
    headers: Mapping[str, str] = field(default_factory=dict)
    id: str = field(default_factory=lambda: str(uuid.uuid4()))

    def copy_for(self, consumer: Consumer) -> Event:
        """Returns the same event with an id that only this consumer has, since ids are unique in the outbox."""
        return replace(self, id=str(uuid.uuid5(uuid.UUID(self.id), consumer.name)))


class Effect(NamedTuple):
    event_id: str
    worker: str
    attempt: int
    batch: int
    seen: str | None
    transaction: str


class DeadLetter(NamedTuple):
    number: int
    attempts: int
    reason: str


class Consumer:
    """Its name is also the aggregate type of its events, so the tests can share one stream."""

    def __init__(self, service: Service, label: str) -> None:
        self.service, self.name = service, f"{label}-{next(_numbers)}"
        self.workers: list[Process] = []
        self.published: list[Event] = []

    def start(
        self,
        program: Program,
        *,
        kinds: Iterable[str] = HANDLERS,
        limits: Mapping[str, Mapping[str, object]] | None = None,
        pooler: bool = False,
        broken: bool = False,
        wait: bool = True,
        variables: Mapping[str, str] | None = None,
        **options: object,
    ) -> Process:
        """Starts a worker, and waits until the consumer is declared with its types. `limits` is for some kinds."""
        name = f"{self.name}-{program.name}-{len(self.workers)}"
        handlers = {
            f"{self.name}.{kind}": {**more, **(limits or {}).get(kind, {})}
            for kind in kinds
            for more, needs in [HANDLERS.get(kind, ({}, set()))]
            if not needs & program.lacks
        }
        settings = {
            "PATH": search_path(),
            "DATABASE_URL": self.service.url_for_workers(pooler=pooler),
            "NATS_URL": self.service.nats.url,
            "WORKER_CONSUMER": self.name,
            "WORKER_NAME": name,
            "WORKER_OPTIONS": json.dumps({"concurrency": 4, "start": "new"} | options),
            "WORKER_HANDLERS": json.dumps([{"on": pattern} | more for pattern, more in handlers.items()]),
        } | ({"WORKER_BROKEN": "1"} if broken else {})
        settings |= variables or {}
        worker = Process(self.service.folder / name, program.command, variables=settings, folder=program.folder)
        self.workers.append(worker)
        if wait:
            worker.wait_until("to declare its types", lambda: self.types() >= handlers.keys())
        return worker

    def publish(self, *events: Event) -> None:
        """In one transaction."""
        # First, since a handler may call the test's provider at once.
        self.published += events
        self.service.sql(
            """INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type, payload, headers, tenant_id,
                   schema_version)
               SELECT id, %s, aggregate_id, event_type, data, headers, tenant_id, schema_version
               FROM json_to_recordset(%s) AS (id uuid, aggregate_id text, event_type text, data jsonb, headers jsonb,
                   tenant_id text, schema_version integer)""",
            [self.name, json.dumps([asdict(event) for event in events])],
        )

    def publish_ready(self, *events: Event) -> None:
        """Lets the events of each aggregate become ready at once, so that they can share a task."""
        gate, marker = self.gate(), Event(f"marker-{next(_numbers)}")
        aggregates = {event.aggregate_id for event in events}
        self.publish(*(Event(aggregate, {"hold": str(gate)}) for aggregate in aggregates), *events, marker)
        self.wait_for_effects(marker)
        gate.touch()

    def gate(self) -> Path:
        """Returns a path for `hold`. The handler continues when the test touches it."""
        return self.service.folder / f"gate-{next(_numbers)}"

    def effects(self, *events: Event) -> list[Effect]:
        """Returns those of these events, or all, in their order."""
        query = "SELECT event_id, worker, attempt, batch, seen, xmin::text FROM effect WHERE consumer = %s ORDER BY n"
        rows = self.service.sql(query, [self.name])
        ids = {event.id for event in events}
        return [Effect(*row) for row in rows if not ids or row[0] in ids]

    def calls(self, workers: Sequence[Process] = ()) -> Counter[str]:
        """Returns how often a handler was called for each event id."""
        lines = (line.split() for worker in workers or self.workers for line in worker.out.read_text().splitlines())
        return Counter(words[1] for words in lines if len(words) == 3 and words[0] == "call")

    def wait_for_call(self, event: Event) -> None:
        wait_for(f"a call for {event}", lambda: self.calls()[event.id])

    def wait_for_effects(self, *events: Event, patience: float = PATIENCE) -> list[Effect]:
        def complete() -> list[Effect] | None:
            effects = self.effects(*events)
            return effects if len({effect.event_id for effect in effects}) == len(events) else None

        return wait_for(f"the effects of {len(events)} events of {self.name}", complete, patience)

    def wait_for_dead_letter(self, event: Event) -> DeadLetter:
        query = "SELECT number, attempts, reason FROM waljet.consumer_event WHERE event_id = %s AND dead"
        return DeadLetter(*wait_for(f"a dead letter for {event}", lambda: self.service.sql(query, [event.id]))[0])

    def asking_workers(self) -> int | None:
        """Returns how many workers ask for events, as the dispatcher last wrote it down."""
        query = "SELECT workers FROM waljet.consumer_dispatch JOIN waljet.consumer ON id = consumer WHERE name = %s"
        return next((count for (count,) in self.service.sql(query, [self.name])), None)

    def report(self) -> dict[str, Any]:
        """Returns what the dispatcher last wrote down about the handlers."""
        query = "SELECT report FROM waljet.consumer_dispatch JOIN waljet.consumer ON id = consumer WHERE name = %s"
        return next((report or {} for (report,) in self.service.sql(query, [self.name])), {})

    def owner(self) -> Process:
        """Returns the dispatcher that serves this consumer."""
        [(owner,)] = self.service.sql("SELECT owner FROM waljet.consumer WHERE name = %s", [self.name])
        owners = [process for process in self.service.dispatchers if f":{process.pid}" in (owner or "")]
        # One that was just started has another pid than the row says.
        return (owners or self.service.dispatchers)[0]

    def open_transactions(self) -> list[int]:
        """Returns the backends in which a worker of any consumer is between two statements of a transaction."""
        query = "SELECT pid FROM pg_stat_activity WHERE usename = 'worker' AND state = 'idle in transaction'"
        return [pid for (pid,) in self.service.sql(query)]

    def faults(self, expected: Sequence[Event]) -> dict[str, Any]:
        """Compares all effects with these events. The result is empty if each has one, in its aggregate's order."""
        found = [effect.event_id for effect in self.effects()]
        return differences({event.id: event.aggregate_id for event in expected}, found)

    def close(self) -> None:
        for worker in self.workers:
            worker.kill()
        # Otherwise the dispatchers would read the events of all later tests for it. `waljet consumers remove` would
        # wait until the killed workers are forgotten.
        self.service.sql("DELETE FROM waljet.consumer_declaration WHERE name = %s", [self.name])

    def types(self) -> set[str]:
        rows = self.service.sql("SELECT pattern FROM waljet.consumer_type WHERE name = %s", [self.name])
        return {pattern for (pattern,) in rows}
