"""Measures workers beside job queues. `./bench --workers` starts it."""

import argparse
from pathlib import Path

import company
import deployment
import expiry
import growth
import handover
import idle
import inputs
import limits
import restart
import scaling
import shards
import snapshot
import steady
import sustained
import throughput
import traffic

PARTS = {
    "sustained": sustained.compare,
    "latency": steady.latency,
    "dispatcher": steady.dispatcher,
    "throughput": throughput.compare,
    "company": company.compare,
    "limits": limits.compare,
    "idle": idle.measure,
    "traffic": traffic.compare,
    "scaling": scaling.compare,
    "inputs": inputs.compare,
    "open-transaction": snapshot.measure,
    "growth": growth.check,
    "serve": deployment.measure,
    "handover": handover.measure,
    "restart": restart.measure,
    "expiry": expiry.measure,
    "shards": shards.compare,
}


def main() -> None:
    parser = argparse.ArgumentParser(prog="./bench --workers", description="Measures workers beside job queues.")
    parser.add_argument("--only", action="append", choices=PARTS, help="default: the first three")
    parser.add_argument("--contestant", action="append", metavar="REGEX", help="only rows with such a name")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--backlog", type=int, default=50_000, metavar="EVENTS")
    parser.add_argument("--shrink", type=int, default=1, metavar="N", help="shrinks the parts that take long")
    parser.add_argument("--group", type=int, metavar="EVENTS", help="an option for the handlers of company and limits")
    parser.add_argument("--seconds", type=float, default=60, help="for each row of sustained, idle and traffic")
    parser.add_argument("--rate", type=int, default=800, metavar="EVENTS", help="a second, beside the open transaction")
    parser.add_argument("--minutes", type=float, default=30, help="how long the transaction stays open")
    parser.add_argument("--effects", type=int, default=1_000_000, help="of each run of growth")
    parser.add_argument("--naptime", type=int, default=60, metavar="SECONDS", help="autovacuum_naptime for growth")
    parser.add_argument(
        "--history", type=int, nargs="+", default=[1000, 1_000_000], metavar="EVENTS", help="kept events for serve"
    )
    parser.add_argument("--kept", type=int, nargs="+", default=[100_000, 1_000_000], metavar="N", help="for expiry")
    parser.add_argument("--max-store", default="256MiB", metavar="SIZE", help="serve.max_store")
    parser.add_argument("--job", type=float, default=120, metavar="SECONDS", help="the long job of handover")
    parser.add_argument("--live", type=float, nargs=2, metavar="RATE", help="with these, inputs also prints shares")
    parser.add_argument("--plot", type=Path, metavar="FILE", help="draws sustained or throughput as SVG")
    options = parser.parse_args()
    for part in options.only or list(PARTS)[:3]:
        PARTS[part](options)


if __name__ == "__main__":
    main()
