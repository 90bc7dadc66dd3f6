"""Effects a second from a backlog: beside job queues, and when the load grows."""

import argparse
import itertools
import math
import statistics
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass

from report import Bar, is_chosen, progress, ratio_cells, svg, table
from stage import Sample, Stage, stage


@dataclass(frozen=True)
class Entry:
    language: str
    contestant: str
    label: str
    is_ordered: bool = False
    # Times the usual backlog, aggregates and processes.
    backlog: int = 1
    aggregates: int = 1
    processes: int = 1
    # The share of the backlog that a queue gets. It is filled for each turn, which can take longer than the turn.
    share: float = 1
    # Whether `waljet serve` is there in the place of relay, dispatcher and NATS.
    has_serve: bool = False

    @property
    def setting(self) -> tuple[int, int, bool]:
        """Entries with the same setting share their servers."""
        return self.backlog, self.aggregates, self.has_serve

    @property
    def name(self) -> str:
        return f"{self.language}: {self.label}"

    @property
    def kind(self) -> str:
        return "limit" if "alone" in self.contestant else "ours" if "waljet" in self.label else "other"

    def is_compared_with(self, other: Entry) -> bool:
        """Compares waljet with each queue, with the effect alone, and with itself without failures or `serve`."""
        if self.kind != "ours" or self.language != other.language or other.has_serve:
            return False
        if self.contestant == "group-failing":
            return other.contestant == "group"
        if other.kind == "limit":
            return self.contestant.endswith("-async") == other.contestant.endswith("-async")
        return other.kind == "other" or (self.has_serve and self.contestant == other.contestant)


QUEUES = [
    Entry("Node", "alone", "the effect alone"),
    Entry("Node", "single", "waljet", is_ordered=True),
    # Groups and batches would reach the end of the usual backlog.
    Entry("Node", "group", "waljet, groups of 20", is_ordered=True, backlog=3),
    Entry("Node", "group-failing", "waljet, groups of 20, 1 % fail once", is_ordered=True, backlog=3),
    Entry("Node", "batch", "waljet, batches of 100", is_ordered=True, backlog=10),
    Entry("Node", "single", "waljet serve", is_ordered=True, has_serve=True),
    Entry("Node", "group", "waljet serve, groups of 20", is_ordered=True, backlog=3, has_serve=True),
    Entry("Node", "graphile", "Graphile Worker", share=0.4),
    Entry("Node", "graphile-tuned", "Graphile Worker, with a local queue"),
    Entry("Node", "graphile-ordered", "Graphile Worker, in order", share=0.4),
    Entry("Node", "pg-boss", "pg-boss, once", share=0.4),
    Entry("Node", "pg-boss-at-least-once", "pg-boss, at least once"),
    Entry("Node", "pg-boss-group", "pg-boss, groups of 20"),
    Entry("Node", "pg-boss-batch", "pg-boss, batches of 100", backlog=3),
    Entry("Node", "bullmq", "BullMQ", share=0.4),
    Entry("Node", "bullmq-tuned", "BullMQ, in its fastest setting", share=0.4),
    Entry("Python", "alone", "the effect alone, def"),
    Entry("Python", "single", "waljet, def", is_ordered=True),
    Entry("Python", "group", "waljet, def, groups of 20", is_ordered=True, backlog=3),
    Entry("Python", "group-failing", "waljet, def, groups of 20, 1 % fail once", is_ordered=True, backlog=3),
    Entry("Python", "alone-async", "the effect alone, async def"),
    Entry("Python", "single-async", "waljet, async def", is_ordered=True),
    Entry("Python", "group-async", "waljet, async def, groups of 20", is_ordered=True, backlog=3),
    Entry("Python", "batch", "waljet, batches of 100", is_ordered=True, backlog=10),
    Entry("Python", "single-async", "waljet serve, async def", is_ordered=True, has_serve=True),
    Entry("Python", "pgqueuer", "PgQueuer"),
    Entry("Go", "alone", "the effect alone"),
    Entry("Go", "single", "waljet", is_ordered=True),
    Entry("Go", "group", "waljet, groups of 20", is_ordered=True, backlog=3),
    Entry("Go", "group-failing", "waljet, groups of 20, 1 % fail once", is_ordered=True, backlog=3),
    Entry("Go", "batch", "waljet, batches of 100", is_ordered=True, backlog=10),
    Entry("Go", "single", "waljet serve", is_ordered=True, has_serve=True),
    Entry("Go", "river-once", "River, once", share=0.4),
    Entry("Go", "river", "River, at least once"),
]
GROWTH = [
    Entry("Node", "single", "waljet, ten times the backlog", is_ordered=True, backlog=10),
    Entry("Node", "single", "waljet, ten times the aggregates", is_ordered=True, aggregates=10),
    Entry("Node", "single", "waljet, ten processes", is_ordered=True, processes=10),
    Entry("Node", "alone", "the effect alone, ten processes", processes=10),
]


def compare(options: argparse.Namespace) -> None:
    samples: dict[Entry, list[Sample]] = {
        entry: [] for entry in QUEUES + GROWTH if is_chosen(entry.name, options.contestant)
    }
    queues = [entry for entry in QUEUES if entry in samples]
    with ExitStack() as cleanup:
        stages = {}
        for setting in sorted({entry.setting for entry in samples}):
            backlog, aggregates, has_serve = setting
            size = (backlog * options.backlog, aggregates * 1000)
            progress("preparing {:,} events of {:,} aggregates".format(*size))
            stages[setting] = cleanup.enter_context(stage(*size, has_serve=has_serve))
        for number in range(1, options.rounds + 1):
            for entry, rounds in samples.items():
                rounds.append(run(stages[entry.setting], entry))
                progress(f"round {number}: {entry.name}: {rounds[-1].rate:,.0f}")
    print_samples({entry.name: rounds for entry, rounds in samples.items()})
    print_ratios({entry: [sample.rate for sample in samples[entry]] for entry in queues})
    if options.plot:
        groups: dict[str, list[Bar]] = {}
        for entry in queues:
            bar = (entry.label, entry.kind, *spread(samples[entry]))
            groups.setdefault(f"{entry.language}: effects per second", []).append(bar)
        options.plot.write_text(svg(groups))


def print_ratios(rates: Mapping[Entry, Sequence[float]]) -> None:
    """Takes each ratio within a round, because the machine's speed changes from one round to the next."""
    rows = []
    for ours, other in itertools.product(rates, rates):
        if ours.is_compared_with(other):
            ratios = [rate / theirs for rate, theirs in zip(rates[ours], rates[other], strict=True)]
            rows.append([ours.name, other.label, *ratio_cells(ratios)])
    if rows:
        table(["the rate of", "against", "ratio", "rounds"], rows)


def run(stage: Stage, entry: Entry) -> Sample:
    events = int(stage.published * entry.share)
    with stage.contest(entry.language, entry.contestant, entry.processes, JOBS=str(events)) as workers:
        sample = stage.measure(workers, limit=math.inf if entry.kind == "limit" else events)
        if entry.is_ordered:
            stage.check_order()
    return sample


def spread(rounds: Sequence[Sample]) -> tuple[float, float, float]:
    rates = [sample.rate for sample in rounds]
    return min(rates), statistics.median(rates), max(rates)


def print_samples(
    samples: Mapping[str, Sequence[Sample]], parts: Sequence[str] = ("worker", "PostgreSQL", "dispatcher", "NATS")
) -> None:
    head, rows = ["", "effects a second", "rounds", f"µs of CPU for one: {parts[0]}", *parts[1:]], []
    has_wal = all(sample.wal is not None for rounds in samples.values() for sample in rounds)
    for name, rounds in samples.items():
        least, median, most = spread(rounds)
        costs = [statistics.median(sample.cpu[part] for sample in rounds) for part in parts]
        if has_wal:
            costs.append(statistics.median(sample.wal or 0 for sample in rounds))
        rows.append([name, f"{median:,.0f}", f"{least:,.0f} to {most:,.0f}", *(f"{cost:,.0f}" for cost in costs)])
    table([*head, "bytes of WAL for one"] if has_wal else head, rows)
