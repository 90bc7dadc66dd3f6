"""Measures how work grows with the number of workers. It needs the same variables as the tests."""

import argparse
import statistics
import time
from contextlib import closing

from rig.consumer import Consumer, Event
from rig.process import wait_for
from rig.programs import Program, registered
from rig.service import Service, Setup, running


def rate(service: Service, program: Program, workers: int, options: argparse.Namespace) -> float:
    """Returns effects a second for the middle of a backlog, so that neither start nor end counts."""
    with closing(Consumer(service, "bench")) as consumer:
        for _ in range(workers):
            consumer.start(program, concurrency=options.concurrency)
        wait_for("all workers to ask", lambda: consumer.asking_workers() == workers)
        total = options.events * workers
        data = {"sleep": options.sleep} if options.sleep else {}
        consumer.publish(*(Event(f"a-{n % 1000}", data) for n in range(total)))

        def reach(goal: int) -> tuple[int, float]:
            query = "SELECT count(*) FROM effect WHERE consumer = %s HAVING count(*) >= %s"
            [(count,)] = wait_for(f"{goal} effects", lambda: service.sql(query, [consumer.name, goal]), 900)
            return count, time.monotonic()

        (first, began), (last, ended) = reach(total // 10), reach(total * 8 // 10)
        reach(total)
        assert consumer.faults(consumer.published) == {}
        return (last - first) / (ended - began)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("adapters", nargs="*", default=list(registered()))
    parser.add_argument("--sleep", type=float, default=0.02, help="seconds in each handler")
    parser.add_argument("--concurrency", type=int, default=2)
    parser.add_argument("--events", type=int, default=600, help="for each worker")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()

    print("| adapter | effects a second, one worker | four workers | ratio |\n| --- | --- | --- | --- |")
    with running(Setup(durable=True)) as service:
        for program in map(registered().__getitem__, options.adapters):
            if obstacle := program.obstacle():
                print(f"| {program.name} | {obstacle} | | |")
                continue
            rounds = [[rate(service, program, n, options) for n in (1, 4)] for _ in range(options.rounds)]
            one, four = map(statistics.median, zip(*rounds, strict=True))
            print(f"| {program.name} | {one:.0f} | {four:.0f} | {four / one:.2f} |", flush=True)


if __name__ == "__main__":
    main()
