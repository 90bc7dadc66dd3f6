"""Servers with a backlog, on which one contestant after the other runs."""

import contextlib
import itertools
import os
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import psycopg
from rig.process import Process, free_port, listens, wait_for
from rig.serve import Instance
from rig.servers import program
from rig.service import Service, Setup, running
from rig.usage import cpu_seconds

from report import progress

HERE = Path(__file__).resolve().parent
COMMANDS = {
    "Node": ["node", "contestant.ts"],
    "Python": [os.environ.get("PYTHON_OF_CONTESTANTS", sys.executable), "-B", "contestant.py"],
    "Go": ["go/contestant"],
}

# Seconds. A new process needs the first ones for its connections and its compiler.
WARM_UP = 1.5
WINDOW = 3.0
SETTLING = 0.3
# On a fast machine, the warm-up and the window end earlier: at these shares of the backlog.
WARM_SHARE, LAST_SHARE = 0.3, 0.85
# Seconds between two counts of the effects.
POLL = 0.05

EFFECT = "CREATE TABLE effect (n bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, aggregate text, number integer)"

# Payloads of 200 bytes. Event n belongs to aggregate n % aggregates.
PUBLISH = """
INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
SELECT 'order', aggregate, 'created', jsonb_build_object('aggregate', aggregate, 'number', n, 'note', repeat('x', 150))
FROM generate_series(%s::integer, %s::integer) n, format('order-%%s', n %% %s) aggregate"""

# Counts the effects that do not follow the one before in their aggregate, and so also lost and repeated ones.
OUT_OF_TURN = """
SELECT count(*) FROM (SELECT number - lag(number) OVER (PARTITION BY aggregate ORDER BY n) AS step FROM effect) steps
WHERE step <> %s"""

_runs = itertools.count(1)


@dataclass(frozen=True)
class Sample:
    """Effects a second, and for each part the microseconds of CPU for one effect."""

    rate: float
    cpu: dict[str, float]
    # Bytes of WAL for one effect. They are counted only where no events are published meanwhile.
    wal: float | None = None

    @classmethod
    def of(cls, effects: int, seconds: float, cpu_before: dict[str, float], cpu_after: dict[str, float]) -> Sample:
        cpu = {part: (cpu_after[part] - cpu_before[part]) / max(effects, 1) * 1e6 for part in cpu_before}
        return cls(effects / seconds, cpu)


def start_delay(folder: Path, server: int, round_trip: str, cleanup: contextlib.ExitStack) -> tuple[Process, int]:
    """Starts a proxy that delays the traffic to the port `server`, and returns it with its own port."""
    port = free_port()
    proxy = Process(folder / f"delay-{port}", [HERE / "go/delay/delay", str(port), str(server), round_trip])
    cleanup.callback(proxy.kill)
    proxy.wait_until("to listen", lambda: listens(port))
    return proxy, port


class Stage:
    def __init__(self, service: Service, aggregates: int) -> None:
        self.service, self.aggregates = service, aggregates
        self.relay, self.dispatcher = service.relay, service.dispatchers[0]
        self.database_url, self.nats_url = service.postgres.url(), service.nats.url
        self.nats_pid = service.nats.servers[0].pid
        self.proxy: Process | None = None
        self.published = 0
        service.dispatchers[1].kill()
        service.sql(f"DROP TABLE effect; {EFFECT}")

    def delay_database(self, cleanup: contextlib.ExitStack, round_trip: str) -> None:
        """Puts a proxy between the database and all processes but the benchmark's own."""
        direct = self.service.postgres.port
        self.proxy, port = start_delay(self.service.folder, direct, round_trip, cleanup)
        self.database_url = self.database_url.replace(f":{direct}/", f":{port}/")
        self.relay.stop()
        self.dispatcher.stop()
        self.relay, _ = self.service.start("far-relay", "run", WALJET_POSTGRES__URL=self.database_url)
        self.dispatcher, _ = self.service.start("far-dispatcher", "dispatch", WALJET_POSTGRES__URL=self.database_url)

    def change_to_serve(self, cleanup: contextlib.ExitStack) -> None:
        """Replaces the installation with a new one of `waljet serve`. All of its CPU counts as the dispatcher's."""
        self.relay.stop()
        self.dispatcher.stop()
        self.service.nats.kill()
        self.service.sql("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots")
        self.service.sql("DROP PUBLICATION waljet; DROP SCHEMA waljet CASCADE; DROP TABLE outbox")
        variables = {"DATABASE_URL": self.database_url, "PATH": str(program("WALJET_NATS_SERVER").parent)}
        self.dispatcher = serve = Instance(self.service.folder / "serve", [], variables)
        cleanup.callback(serve.stop)
        serve.wait_until("to lead", serve.leads)
        self.nats_url = serve.nats_url()
        [self.nats_pid] = serve.processes("nats-server")

    def hold_snapshot(self, cleanup: contextlib.ExitStack) -> None:
        """From now on, VACUUM removes nothing."""
        reader = cleanup.enter_context(psycopg.connect(self.service.postgres.url(), autocommit=True))
        reader.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT pg_current_snapshot()")

    def publish(self, events: int) -> None:
        """In transactions of at most 10,000."""
        for _ in range(0, events, 10_000):
            count = min(events, 10_000)
            self.service.sql(PUBLISH, [self.published, self.published + count - 1, self.aggregates])
            self.published, events = self.published + count, events - count

    def add_backlog(self, events: int) -> None:
        """Returns when the stream has it, and the database has nothing left to do for it."""
        self.publish(events)
        [(end,)] = self.service.sql("SELECT pg_current_wal_lsn()")
        query = "SELECT 1 FROM pg_replication_slots WHERE confirmed_flush_lsn >= %s"
        wait_for("the relay to store the backlog", lambda: self.service.sql(query, [end]))
        self.service.sql("VACUUM ANALYZE outbox")
        self.service.sql("CHECKPOINT")

    def effects(self) -> int:
        """It is fast at any size, but also counts the rows that were rolled back."""
        return int(self.service.sql("SELECT coalesce(max(n), 0) FROM effect")[0][0])

    def committed_effects(self, after: int, up_to: int) -> int:
        return int(self.service.sql("SELECT count(*) FROM effect WHERE n > %s AND n <= %s", [after, up_to])[0][0])

    def wal_bytes(self) -> int:
        return int(self.service.sql("SELECT pg_current_wal_insert_lsn() - '0/0'")[0][0])

    def start(self, language: str, contestant: str, consumer: str, **variables: str) -> Process:
        return self.start_command(contestant, [*COMMANDS[language], contestant, consumer], **variables)

    def start_command(self, name: str, command: list[str], **variables: str) -> Process:
        variables |= {"DATABASE_URL": self.database_url, "NATS_URL": self.nats_url}
        return Process(self.service.folder / f"{name}-{next(_runs)}", command, variables=variables, folder=HERE)

    @contextlib.contextmanager
    def contest(self, language: str, contestant: str, processes: int = 1, **variables: str) -> Iterator[list[Process]]:
        """Runs a contestant from the first event, and leaves nothing of it behind."""
        consumer = f"bench-{next(_runs)}"
        workers = [self.start(language, contestant, consumer, **variables) for _ in range(processes)]
        try:
            yield workers
        except AssertionError as error:
            # The logs are removed with the servers.
            for process in workers[0], self.dispatcher:
                error.add_note(f"{process.name}:\n{process.log.read_text()[-3000:]}")
            raise
        finally:
            for worker in workers:
                worker.kill()
        # A killed worker's last transaction may still run. Locking the tables in its order avoids a deadlock.
        self.service.sql(
            "DELETE FROM waljet.consumer_declaration; TRUNCATE waljet.consumer_done, effect RESTART IDENTITY;"
            "DROP SCHEMA IF EXISTS graphile_worker, pgboss, pgqueuer, river, bullmq CASCADE"
        )

    def measure(self, workers: list[Process], *, limit: float) -> Sample:
        """Measures a part of a backlog, which ends after `limit` effects."""
        before = self.effects()
        workers[0].wait_until("to have an effect", lambda: self.effects() > before)
        self.let_run(WARM_UP * len(workers) ** 0.5, up_to=before + (limit - before) * WARM_SHARE)
        used = self.cpu_seconds_of_parts(workers)
        began, first, wal = time.monotonic(), self.effects(), self.wal_bytes()
        self.let_run(WINDOW, up_to=before + (limit - before) * LAST_SHARE)
        now_used = self.cpu_seconds_of_parts(workers)
        seconds, last, written = time.monotonic() - began, self.effects(), self.wal_bytes() - wal
        assert last < limit, f"the backlog of {limit} events is too small here: raise --backlog"
        if seconds < WINDOW:
            progress(f"the backlog has lasted for only {seconds:.1f} of {WINDOW:g} s; --backlog raises it")
        # Some of the rows up to the last one are in transactions that are still open.
        time.sleep(SETTLING)
        effects = self.committed_effects(first, last)
        return replace(Sample.of(effects, seconds, used, now_used), wal=written / max(effects, 1))

    def let_run(self, seconds: float, *, up_to: float) -> None:
        """Returns after that time, or as soon as there are so many effects."""
        end = time.monotonic() + seconds
        while time.monotonic() < end and self.effects() < up_to:
            time.sleep(POLL)

    def check_order(self) -> None:
        [(wrong,)] = self.service.sql(OUT_OF_TURN, [self.aggregates])
        assert wrong == 0, f"{wrong} effects are lost, repeated or out of order"

    def cpu_seconds_of_parts(self, workers: list[Process]) -> dict[str, float]:
        return {
            "worker": sum(cpu_seconds(worker.pid) for worker in workers),
            "PostgreSQL": self.cpu_seconds_of_postgres(),
            "dispatcher": cpu_seconds(self.dispatcher.pid),
            "NATS": cpu_seconds(self.nats_pid),
            "relay": cpu_seconds(self.relay.pid),
        } | ({"proxy": cpu_seconds(self.proxy.pid)} if self.proxy else {})

    def cpu_seconds_of_postgres(self) -> float:
        backends = [pid for (pid,) in self.service.sql("SELECT pid FROM pg_stat_activity")]
        return cpu_seconds_of_cluster(self.service.folder, backends)


def cpu_seconds_of_cluster(folder: Path, backends: list[int]) -> float:
    """Includes the processes that have ended, such as those of autovacuum."""
    first = (folder / "postgres/postmaster.pid").read_text().split()[0]
    # These fields are the times of the first process, and those of its children that have ended.
    ticks = Path(f"/proc/{first}/stat").read_text().rpartition(")")[2].split()[11:15]
    return sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK") + sum(map(exact_cpu_seconds, backends))


def exact_cpu_seconds(pid: int) -> float:
    """Needs a process with one thread. The usual steps of 10 ms are too coarse for a thousand idle sessions."""
    try:
        return int(Path(f"/proc/{pid}/schedstat").read_text().split()[0]) / 1e9
    except OSError:
        return cpu_seconds(pid)


@contextlib.contextmanager
def stage(
    backlog: int, aggregates: int = 1000, settings: tuple[str, ...] = (), *, has_serve: bool = False
) -> Iterator[Stage]:
    with running(Setup(durable=True, settings=settings)) as service, contextlib.ExitStack() as cleanup:
        made = Stage(service, aggregates)
        if has_serve:
            made.change_to_serve(cleanup)
        if backlog:
            made.add_backlog(backlog)
        yield made
