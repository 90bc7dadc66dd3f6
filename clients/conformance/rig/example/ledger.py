"""Which events the two services have published, and which of them have had their effects."""

import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from fnmatch import fnmatch
from typing import Any, NamedTuple

from ..comparison import differences
from ..process import wait_for
from .company import SERVICES, Company


@dataclass(frozen=True)
class Route:
    """The way of some events of `source` to a consumer or a target of `service`."""

    name: str
    source: str
    types: tuple[str, ...]
    service: str
    table: str | None
    """Where the consumer writes its effects. A target has none."""

    def takes(self, event: Event) -> bool:
        return any(fnmatch(event.type, pattern) for pattern in self.types)


ROUTES = (
    Route("packing", "orders", ("order.placed", "order.paid"), "shipping", "packing"),
    Route("billing", "orders", ("order.paid",), "orders", "invoice"),
    Route("acme", "orders", ("order.shipped",), "orders", None),
    Route("tracking", "shipping", ("shipment.*",), "orders", "tracking"),
    Route("labels", "shipping", ("shipment.packed",), "shipping", "label"),
    Route("carrier", "shipping", ("shipment.*",), "shipping", None),
)

OUTBOX = """SELECT id::text, aggregate_id, aggregate_type || '.' || split_part(event_type, '.', -1),
    extract(epoch FROM created_at)::float
FROM outbox ORDER BY seq"""


class Event(NamedTuple):
    id: str
    order_id: str
    type: str
    created_at: float


class Ledger:
    def __init__(self, company: Company) -> None:
        self._company = company
        self.events: dict[str, list[Event]] = {service: [] for service in SERVICES}
        self.effects: dict[Route, list[str]] = {route: [] for route in ROUTES}

    def read(self, services: tuple[str, ...] = SERVICES) -> None:
        """Reads the effects first. So if it has an effect, it also has the events that the handler has published."""
        for route in ROUTES:
            if route.service in services:
                self.effects[route] = self._effects_of(route)
        for service in services:
            self.events[service] = [Event(*row) for row in self._company.databases[service].sql(OUTBOX)]

    def waiting(self) -> Iterator[tuple[Route, Event]]:
        for route, effects in self.effects.items():
            done = set(effects)
            yield from ((route, e) for e in self.events[route.source] if route.takes(e) and e.id not in done)

    def settle(self) -> None:
        """Waits until every event has had its effects."""

        def is_settled() -> bool:
            self.read()
            return not any(self.waiting())

        try:
            wait_for("the effects of all events", is_settled)
        except AssertionError as error:
            error.add_note(f"these wait: {sorted({route.name for route, _ in self.waiting()})}")
            error.add_note(self._company.problems())
            raise

    def faults(self) -> dict[str, Any]:
        """Returns what is lost, duplicated or reordered, in a stream or behind it.

        After a failover, a stream can have events that their database has lost. Such an event needs no effect.
        """
        self.settle()
        faults = {}
        for service in SERVICES:
            stream, survivors = self.stream(service), {event.id: event for event in self.events[service]}
            aggregates = {id: event.order_id for id, event in survivors.items()}
            faults[service] = differences(aggregates, [event.id for event in stream if event.id in survivors])
            for route in (route for route in ROUTES if route.source == service):
                due = survivors.keys() | set(self.effects[route])
                expected = {event.id: event.order_id for event in stream if route.takes(event) and event.id in due}
                faults[route.name] = differences(expected, self.effects[route])
        return {where: what for where, what in faults.items() if what}

    def stream(self, service: str) -> list[Event]:
        """Returns the events of its stream, without the copies of replays."""
        last = json.loads(self._company.waljet(service, "tail --json --last 1 --count 1"))["sequence"]
        lines = self._company.waljet(service, f"tail --json --last {last} --count {last}").splitlines()
        return [_event(message) for message in map(json.loads, lines) if not message["replay"]]

    def _effects_of(self, route: Route) -> list[str]:
        if route.table:
            rows = self._company.databases[route.service].sql(f"SELECT event_id::text FROM {route.table} ORDER BY n")
            return [id for (id,) in rows]
        requests = (line.split() for line in self._company.receiver.out.read_text().splitlines())
        # A webhook arrives at least once, so only its first arrival counts.
        return list({id: None for path, id, type, *_ in requests if path == f"/{route.name}" and type != "waljet.test"})


def _event(message: Mapping[str, Any]) -> Event:
    event_type = f"{message['aggregate_type']}.{message['event_type'].rpartition('.')[2]}"
    return Event(message["id"], message["aggregate_id"], event_type, created_at=0)
