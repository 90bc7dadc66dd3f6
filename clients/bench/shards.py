"""One, two and four shards on a cluster of three NATS servers, as in docs/reference/limits.md#shards.

Each shard gets the same load, whatever their number. All share the cores of one machine, so the result is the CPU time
for an event, and not a rate.
"""

import argparse
import asyncio
import contextlib
import ctypes
import os
import time
from collections import Counter
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import nats
import psycopg
from nats.js.api import AckPolicy, ConsumerConfig
from nats.js.errors import ServiceUnavailableError
from rig.comparison import differences
from rig.process import LIBC, PATIENCE, Process, free_port, wait_for
from rig.real import stream
from rig.servers import Nats, Postgres, program, temporary_folder

from report import progress, ratio_cells, table
from stage import EFFECT, HERE, PUBLISH, Sample, exact_cpu_seconds, start_delay

SHARDS = (1, 2, 4)
SERVERS = 3
ROUND_TRIP = "1ms"
AGGREGATES = 1000

LONGEST_PAUSE = """
SELECT extract(epoch FROM max(pause)) FROM (
    SELECT at - lag(at) OVER (ORDER BY at) AS pause FROM effect, pg_xact_commit_timestamp(xmin) at WHERE number >= %s
) pauses"""


@dataclass(frozen=True)
class Load:
    """What each shard commits in a round."""

    name: str
    transactions: int
    events_in_each: int
    # Seconds from one transaction to the next.
    interval: float


FULL = Load("full", transactions=80, events_in_each=100, interval=0)
LIGHT = Load("light", transactions=60, events_in_each=10, interval=0.05)


class Shard:
    """A database server with its relay, stream, dispatcher and worker."""

    def __init__(self, folder: Path, nats_url: str, cleanup: contextlib.ExitStack) -> None:
        folder.mkdir()
        folder.chmod(0o755)
        self.folder, self.stream, self.nats_url, self.committed = folder, folder.name.upper(), nats_url, 0
        postgres = Postgres(folder, program("WALJET_PG_BIN"), "track_commit_timestamp=on", durable=True)
        cleanup.callback(postgres.crash)
        self.producer = cleanup.enter_context(psycopg.connect(postgres.url(), autocommit=True))
        self.observer = cleanup.enter_context(psycopg.connect(postgres.url(), autocommit=True))
        self.observer.execute(EFFECT.encode())
        variables = {
            "DATABASE_URL": postgres.url(),
            "NATS_URL": nats_url,
            "WALJET_NATS__URL": nats_url,
            "WALJET_NATS__STREAM": self.stream,
            "WALJET_NATS__REPLICAS": str(SERVERS),
            "WALJET_ROUTE__SUBJECT": folder.name + ".{aggregate_type}.{event_type}",
            "WALJET_ADMIN__LISTEN": f"127.0.0.1:{free_port()}",
            "WALJET_DISPATCH__LISTEN": f"127.0.0.1:{free_port()}",
        }

        def start(name: str, *command: str | Path) -> Process:
            process = Process(folder / name, command, variables=variables)
            cleanup.callback(process.kill)
            return process

        waljet = program("WALJET_PROGRAM")
        init = start("init", waljet, "init", "--with", "dispatch")
        assert init.wait() == 0, init.log.read_text()
        self.processes = [
            start("relay", waljet, "run"),
            start("dispatcher", waljet, "dispatch"),
            start("worker", HERE / "go/shard/shard", self.stream),
        ]

    def sql(self, query: str, *values: object) -> list[tuple[Any, ...]]:
        return self.observer.execute(query.encode(), values).fetchall()

    def commit(self, events: int) -> None:
        self.producer.execute(PUBLISH.encode(), [self.committed, self.committed + events - 1, AGGREGATES])
        self.committed += events

    def has_all_effects(self) -> bool:
        for process in self.processes:
            assert process.exit_code is None, f"the {process.name} has ended:\n{process.log.read_text()[-3000:]}"
        # The first count is cheap, and the second is exact.
        counts = "coalesce(max(n), 0)", "count(DISTINCT number)"
        return all(self.sql(f"SELECT {count} FROM effect")[0][0] >= self.committed for count in counts)

    def cpu_seconds_of_parts(self) -> dict[str, float]:
        """Leaves out the observer's session."""
        first = (self.folder / "postgres/postmaster.pid").read_text().split()[0]
        # These fields are the times of the first process, and those of its children that have ended.
        ticks = Path(f"/proc/{first}/stat").read_text().rpartition(")")[2].split()[11:15]
        backends = self.sql("SELECT pid, backend_type FROM pg_stat_activity WHERE pid <> pg_backend_pid()")
        used = {pid: exact_cpu_seconds(pid) for pid, _ in backends}
        inserts = used.pop(self.producer.info.backend_pid)
        walsender = sum(used.pop(pid) for pid, kind in backends if kind == "walsender")
        rest = sum(used.values()) + sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")
        ours = {process.name: cpu_seconds_of_threads(process.pid) for process in self.processes}
        return {"inserts": inserts, "walsender": walsender, "rest of PostgreSQL": rest} | ours

    def check(self) -> None:
        """The stream has to have the order of the commits, and the effects that of each aggregate."""
        rows = self.sql("SELECT id::text, payload ->> 'number', aggregate_id FROM outbox ORDER BY seq")
        assert len(rows) == self.committed
        stored = asyncio.run(self._stored_ids(stream.info(self.nats_url, self.stream).state.messages))
        faults = differences({id: self.stream for id, _, _ in rows}, stored)
        assert not faults, f"stream {self.stream}: {faults}"
        effects = [number for (number,) in self.sql("SELECT number::text FROM effect ORDER BY n")]
        faults = differences({number: aggregate for _, number, aggregate in rows}, effects)
        assert not faults, f"the effects of {self.stream}: {faults}"

    async def _stored_ids(self, count: int) -> list[str]:
        async with await nats.connect(self.nats_url.split(",")) as client:
            config = ConsumerConfig(ack_policy=AckPolicy.NONE, headers_only=True, inactive_threshold=PATIENCE)
            reader = await client.jetstream(timeout=PATIENCE).pull_subscribe("", stream=self.stream, config=config)
            ids: list[str] = []
            async with asyncio.timeout(PATIENCE):
                while len(ids) < count:
                    try:
                        messages = await reader.fetch(min(count - len(ids), 2000), PATIENCE)
                        ids += [(message.headers or {})["Nats-Msg-Id"] for message in messages]
                    except ServiceUnavailableError:
                        # Our server may not know yet which of the others has the new consumer.
                        progress(f"nobody answers for the reader of {self.stream}, after {len(ids)} messages")
                        await asyncio.sleep(0.5)
            return ids


def cpu_seconds_of_threads(pid: int) -> float:
    """Reads the CPU clock of a process. Steps of 10 ms are too coarse for the relay."""
    clock = ctypes.c_int()
    assert LIBC.clock_getcpuclockid(pid, ctypes.byref(clock)) == 0, f"process {pid} has ended"
    return time.clock_gettime(clock.value)


class Site:
    """The cluster and its shards."""

    def __init__(self, shards: int, shrink: int, cleanup: contextlib.ExitStack) -> None:
        folder, self._shrink = cleanup.enter_context(temporary_folder()), shrink

        def delayed(target: int) -> int:
            _, port = start_delay(folder, target, ROUND_TRIP, cleanup)
            self._proxies.add(port)
            return port

        self._proxies: set[int] = set()
        self.nats = Nats(folder, program("WALJET_NATS_SERVER"), SERVERS, detour=delayed)
        cleanup.callback(self.nats.kill)
        self.shards = [Shard(folder / f"shard{n}", self.nats.url, cleanup) for n in range(shards)]

    def check_routes(self) -> None:
        """Servers tell each other their addresses, and so could find a way around the proxies."""
        ports = [route["port"] for route in self.nats.routes()]
        # Both ends list a route, and the one that has connected shows the proxy's port.
        assert 0 < len(ports) == 2 * sum(port in self._proxies for port in ports), "a route has no delay"

    def commit(self, load: Load) -> None:
        began = time.monotonic()
        for turn, shard in enumerate(self.shards * max(load.transactions // self._shrink, 1)):
            time.sleep(max(0, began + turn * load.interval / len(self.shards) - time.monotonic()))
            shard.commit(load.events_in_each)

    def committed(self) -> int:
        return sum(shard.committed for shard in self.shards)

    def wait_for_effects(self) -> None:
        for shard in self.shards:
            wait_for(f"the effects of {shard.stream}", shard.has_all_effects)

    def measure(self, load: Load) -> Sample:
        """Counts from the first commit to the last effect."""
        before, used, began = self.committed(), self.cpu_seconds_of_parts(), time.monotonic()
        self.commit(load)
        self.wait_for_effects()
        return Sample.of(self.committed() - before, time.monotonic() - began, used, self.cpu_seconds_of_parts())

    def cpu_seconds_of_parts(self) -> dict[str, float]:
        used = [shard.cpu_seconds_of_parts() for shard in self.shards]
        servers = sum(cpu_seconds_of_threads(server.pid) for server in self.nats.servers)
        return {part: sum(one[part] for one in used) for part in used[0]} | {"NATS": servers}

    def kill_leader(self) -> float:
        """Kills the server that leads the most streams, under load. Returns a shard's longest time without effects."""
        clusters = [stream.info(self.nats.url, shard.stream).cluster for shard in self.shards]
        [(name, _)] = Counter(cluster.leader for cluster in clusters if cluster).most_common(1)
        [leader] = [server for server in self.nats.servers if server.name == name]
        first = self.shards[0].committed
        self.commit(replace(LIGHT, transactions=10))
        self.wait_for_effects()
        self.commit(replace(FULL, transactions=20))
        leader.kill()
        self.commit(LIGHT)
        self.wait_for_effects()
        leader.start()
        leader.wait_until("to catch up", self.nats.healthy)
        return max(float(shard.sql(LONGEST_PAUSE, first)[0][0]) for shard in self.shards)


def cells(rounds: list[Sample], of_one_shard: list[Sample]) -> list[str]:
    """Shows the round with the median sum, so that its parts add up."""

    def total(sample: Sample) -> float:
        return sum(sample.cpu.values())

    shown = sorted(rounds, key=total)[len(rounds) // 2]
    figures = [f"{figure:,.0f}" for figure in (shown.rate, *shown.cpu.values(), total(shown))]
    return figures + ratio_cells([total(many) / total(one) for many, one in zip(rounds, of_one_shard, strict=True)])


def compare(options: argparse.Namespace) -> None:
    with contextlib.ExitStack() as cleanup:
        sites = {count: Site(count, options.shrink, cleanup) for count in SHARDS}
        for site in sites.values():
            warm_up = site.measure(replace(FULL, transactions=20))
            site.check_routes()
        rows = []
        for load in FULL, LIGHT:
            # The sites take turns, because a machine's speed changes from one minute to the next.
            rounds = [{count: site.measure(load) for count, site in sites.items()} for _ in range(options.rounds)]
            samples = {count: [one[count] for one in rounds] for count in sites}
            rows += [[load.name, str(count), *cells(samples[count], samples[1])] for count in sites]
        table(["load", "shards", "events a second", *warm_up.cpu, "sum in µs", "against one shard", "range"], rows)

        rows = []
        for count, site in sites.items():
            progress(f"killing a leader; shards: {count}")
            pause = site.kill_leader()
            for shard in site.shards:
                shard.check()
            rows.append([str(count), f"{site.committed():,}", f"{pause:.1f} s"])
        table(["shards", "events, all stored and processed once and in order", "longest pause after the kill"], rows)
