"""The installation: its present cluster and address, its `waljet serve`, its writers and a customer's endpoint."""

import contextlib
import itertools
import random
import sys
from datetime import UTC, datetime
from pathlib import Path

import psycopg

from ..process import Process, free_port
from ..releases import Release
from ..serve import MASTER_KEY, Instance, Target
from ..servers import program
from .cluster import Cluster
from .writers import Writers

HERE = Path(__file__).parent
# The files of nats-server take 5 MiB. The rest has room for about 30 events, of which a start fills in five.
TINY_STORE = "5192KiB"


class Shop:
    keeps_lost_commits = False

    def __init__(
        self, folder: Path, cleanup: contextlib.ExitStack, release: Release, postgres: Path, source: str, seed: int
    ) -> None:
        self._folder, self._cleanup, self._numbers = folder, cleanup, itertools.count(1)
        self.release, self.has_slot, self.chance = release, source == "slot", random.Random(seed)
        # Any three seeds in a row also try the default, with each source.
        self._has_tiny_store = (seed + self.has_slot) % 3 != 2
        self.newcomers: dict[str, str] = {}
        """The consumers that were added later, with their option `start`."""
        self.old_snapshots: list[Cluster] = []
        self.change_address()
        # They end after the clusters, so that none of them waits for a lock or a standby.
        self.writers = cleanup.enter_context(contextlib.closing(Writers(self.url, seed)))
        self.target = cleanup.enter_context(Target())
        cleanup.callback(self.target.shutdown)
        self.cluster = self.new_cluster(postgres)
        self.cluster.start(self.ports[0])
        self.add_role(self.cluster)
        self.cluster.sql("CREATE DATABASE shop OWNER shop")
        with self.connect() as connection:
            connection.execute((HERE / "ledger.sql").read_bytes())
            self.start_serve()
            self.serve.wait_until("to lead", self.serve.leads)
            connection.execute("INSERT INTO waljet.public_event_type VALUES ('order.*')")
            target = "INSERT INTO waljet.target (name, url, events) VALUES ('acme', %s, '{order.*}')"
            connection.execute(target, [self.target.url])

    def note(self, text: str) -> None:
        """The time is that of waljet's logs."""
        line = f"{datetime.now(UTC).time().isoformat('milliseconds')} {text}"
        print(line)
        with (self._folder / "incidents.txt").open("a") as file:
            print(line, file=file)

    def draw(self, *choices: str) -> str:
        choice = self.chance.choice(choices)
        self.note(f"    {choice}")
        return choice

    def change_address(self) -> None:
        """An address has two ports: one for the primary, and one for a standby."""
        self.ports = free_port(), free_port()

    def url(self) -> str:
        hosts = ",".join(f"127.0.0.1:{port}" for port in self.ports)
        return f"postgresql://shop@{hosts}/shop?target_session_attrs=read-write"

    def connect(self) -> psycopg.Connection:
        return psycopg.connect(self.url(), autocommit=True)

    def new_cluster(self, binaries: Path) -> Cluster:
        cluster = Cluster(self._folder, binaries, self._cleanup)
        cluster.create("logical" if self.has_slot else "replica")
        return cluster

    def add_role(self, cluster: Cluster) -> None:
        cluster.sql(f"CREATE ROLE shop LOGIN {'REPLICATION' if self.has_slot else ''}")

    def continue_with(self, cluster: Cluster) -> None:
        self.cluster.remove()
        self.cluster = cluster

    def start_serve(self) -> None:
        newcomers = [f"{name}={start}" for name, start in self.newcomers.items()]
        arguments = ["--", sys.executable, str(HERE / "worker.py"), *newcomers]
        name = self._folder / f"serve-{next(self._numbers)}"
        self.serve = Instance(name, arguments, self._variables(), self.release.program)
        self._cleanup.callback(self.serve.kill)
        self.note(f"    {self.serve.name} starts")

    def check_running(self) -> None:
        assert self.serve.exit_code is None, f"{self.serve.name} has ended with {self.serve.exit_code}"

    def waljet(self, *arguments: str) -> None:
        name = self._folder / f"command-{next(self._numbers)}"
        command = Process(name, [self.release.program, *arguments], variables=self._variables())
        assert command.wait() == 0, command.log.read_text()

    def _variables(self) -> dict[str, str]:
        knows_limit = self.release.program == program("WALJET_PROGRAM")
        store = {"WALJET_SERVE__MAX_STORE": TINY_STORE} if self._has_tiny_store and knows_limit else {}
        return store | {
            "DATABASE_URL": self.url(),
            "PATH": f"{program('WALJET_NATS_SERVER').parent}:/usr/bin:/bin",
            "PYTHONPATH": str(self.release.clients / "python/src"),
            "WALJET_RETENTION__KEEP": "2s",
            "WALJET_RETENTION__INTERVAL": "1s",
            "WALJET_DELIVER__MASTER_KEY": MASTER_KEY,
            "WALJET_DELIVER__ALLOW_HTTP": "true",
            "WALJET_DELIVER__ALLOW_NETWORKS": "127.0.0.0/8",
        }
