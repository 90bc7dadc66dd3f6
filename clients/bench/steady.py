"""What is measured while events come at a steady rate, or not at all."""

import argparse
import statistics
import time

from rig.process import wait_for
from rig.usage import cpu_seconds, peak_mebibytes

from report import progress, table
from stage import COMMANDS, Stage, stage

RATE = 200

# The server's own clock says when each of the two transactions committed. An event that fails on purpose does not
# count: with 1 % of them, the 99th percentile would be the pause before a retry.
LATENCIES = """
SELECT percentile_cont(ARRAY[0.5, 0.99]) WITHIN GROUP (ORDER BY
    extract(epoch FROM pg_xact_commit_timestamp(effect.xmin) - pg_xact_commit_timestamp(outbox.xmin)) * 1000)
FROM effect JOIN outbox ON (payload -> 'number')::integer = number
WHERE number >= %s AND payload -> 'fails' IS DISTINCT FROM 'true'"""


def produce(stage: Stage, seconds: float, rate: int = RATE, together: int = 1) -> None:
    """Commits `together` events at a time, whether or not the workers keep up."""
    began = time.monotonic()
    for number in range(together, int(seconds * rate) + 1, together):
        stage.publish(together)
        time.sleep(max(0, began + number / rate - time.monotonic()))


def wait_for_effects(stage: Stage) -> None:
    wait_for("the effects", lambda: stage.effects() >= stage.published)


def latency(options: argparse.Namespace) -> None:
    kinds = {"single": "", "group": ", groups of 20"}
    rounds: dict[tuple[str, str], list[list[float]]] = {(language, kind): [] for language in COMMANDS for kind in kinds}
    with stage(0, settings=("track_commit_timestamp=on",)) as quiet:
        for number in range(1, options.rounds + 1):
            for (language, kind), percentiles in rounds.items():
                progress(f"round {number}: latency in {language}{kinds[kind]}")
                # All turns have the same consumer. A new one would first process the events of the earlier turns.
                worker = quiet.start(language, kind, "bench")
                produce(quiet, 1)
                wait_for_effects(quiet)
                first = quiet.published
                produce(quiet, 5 / options.shrink)
                wait_for_effects(quiet)
                worker.stop()
                percentiles.append(quiet.service.sql(LATENCIES, [first])[0][0])
        quiet.check_order()
    rows = (
        [language + kinds[kind], *(f"{statistics.median(of):.1f}" for of in zip(*ms, strict=True))]
        for (language, kind), ms in rounds.items()
    )
    table([f"from commit to commit at {RATE} events a second", "median, ms", "99 %, ms"], rows)


def dispatcher(_: argparse.Namespace) -> None:
    """Each consumer has a backlog at first, so that it holds as many events in memory as it may."""
    consumers, events, idle = 20, 3000, 10
    progress(f"{consumers} consumers with 200 workers")
    with stage(events) as crowded, crowded.contest("Node", "crowd") as [workers]:
        workers.wait_until("to have all effects", lambda: crowded.effects() >= consumers * events)
        time.sleep(3)
        pid = crowded.dispatcher.pid
        before = cpu_seconds(pid)
        time.sleep(idle)
        row = ["20 consumers, 200 workers", f"{peak_mebibytes(pid):.0f}", f"{(cpu_seconds(pid) - before) / idle:.1%}"]
    table(["the dispatcher with", "peak memory, MiB", "of a core when idle"], [row])
