"""Each adapter on unusual inputs, at two sizes: the time from the commit of the events until their last effect.

`./bench --features` ends its table with these rows. The workers are those of the conformance suite, and Rust's is not
optimized. So compare only the rows of one adapter.
"""

import argparse
import time
from contextlib import ExitStack, closing
from dataclasses import dataclass

from rig.consumer import Consumer, Event
from rig.process import wait_for
from rig.programs import Program, registered
from rig.service import Service, Setup, running

from report import is_chosen, progress, table
from stage import start_delay

WARM_UP_EVENTS = 100


@dataclass(frozen=True)
class Input:
    name: str
    # The large size has ten times as many.
    events: int
    aggregates: int = 1000
    payload: int = 200
    is_far: bool = False


INPUTS = [
    Input("usual", 5000),
    Input("100 KB payloads", 500, payload=100_000),
    Input("one busy aggregate", 1000, aggregates=1),
    Input("5 ms from the worker to each server", 2000, is_far=True),
]


def delayed(service: Service, url: str, port: int, cleanup: ExitStack) -> str:
    """Returns the URL of a proxy for the server at this port."""
    _, own = start_delay(service.folder, port, "5ms", cleanup)
    return url.replace(f":{port}", f":{own}")


def seconds(consumer: Consumer, kind: Input, events: int) -> float:
    note, total = "x" * kind.payload, len(consumer.published) + events
    consumer.publish(*(Event(f"a-{n % kind.aggregates}", {"note": note}) for n in range(events)))
    began, query = time.monotonic(), "SELECT 1 FROM effect WHERE consumer = %s HAVING count(*) >= %s"
    wait_for(f"{total} effects", lambda: consumer.service.sql(query, [consumer.name, total]), 900)
    return time.monotonic() - began


def cells(service: Service, program: Program, kind: Input, options: argparse.Namespace) -> list[str]:
    sizes = [max(times * kind.events // options.shrink, 1) for times in (1, 10)]
    with ExitStack() as cleanup:
        consumer, variables = cleanup.enter_context(closing(Consumer(service, "bench"))), {}
        if kind.is_far:
            database, nats = service.url_for_workers(pooler=False), service.nats.url
            variables["DATABASE_URL"] = delayed(service, database, service.postgres.port, cleanup)
            variables["NATS_URL"] = delayed(service, nats, int(nats.rpartition(":")[2]), cleanup)
        consumer.start(program, kinds=["plain*"], concurrency=16, variables=variables)
        seconds(consumer, INPUTS[0], WARM_UP_EVENTS)
        took = [seconds(consumer, kind, events) for events in sizes]
        assert consumer.faults(consumer.published) == {}
    found = []
    for events, time_of_size, live in zip(sizes, took, options.live or (None, None), strict=True):
        found += [str(events), f"{time_of_size:.3f}", f"{events / time_of_size / live:.3f}" if live else "", ""]
    return [*found, f"{took[1] / took[0]:.1f}"]


def compare(options: argparse.Namespace) -> None:
    if not options.live:
        table(["path", *["events", "seconds", "share", "MiB"] * 2, "growth"], [])
    with running(Setup(durable=True)) as service:
        for name, program in registered().items():
            if not is_chosen(name, options.contestant):
                continue
            if obstacle := program.obstacle():
                progress(f"{name}: {obstacle}")
                continue
            for kind in INPUTS:
                row = [f"workers with {name}: {kind.name}", *cells(service, program, kind, options)]
                print(f"| {' | '.join(row)} |", flush=True)
