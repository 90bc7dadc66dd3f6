"""The steps of docs/reference/upgrades.md, for each way to run waljet."""

import contextlib
import itertools
import sys
from abc import ABC, abstractmethod
from pathlib import Path

import psycopg

from ..process import Process, free_port, wait_for
from ..releases import Release
from ..serve import Installation, Instance
from ..servers import Nats, answers, program

WORKER = sys.executable, str(Path(__file__).with_name("worker.py"))
PARTS = "--with", "dispatch,deliver"
QUOTA = 3


class Deployment(ABC):
    """Starts with a release. Each later process runs beside the one that it replaces."""

    def __init__(self, shop: Installation, release: Release, cleanup: contextlib.ExitStack) -> None:
        self.shop, self.release, self.quota = shop, release, str(QUOTA)
        self._cleanup, self._numbers = cleanup, itertools.count(1)
        self._install()

    @abstractmethod
    def _install(self) -> None: ...

    @abstractmethod
    def upgrade(self, release: Release) -> None: ...

    @abstractmethod
    def roll_back(self, release: Release) -> None: ...

    def nats_url(self) -> str:
        return self.shop.variables["NATS_URL"]

    def waljet(self, *arguments: str) -> None:
        """Runs a command of the present release, as the database's owner."""
        command = self._start("command", self.release.program, *arguments)
        assert command.wait() == 0, command.out.read_text() + command.log.read_text()

    def keep_working(self) -> None:
        """Waits until a new order and a new timer have taken effect, and the order has reached the target."""
        [(now,)] = self.shop.sql("SELECT now()")
        effects = f"effect JOIN outbox ON id = event_id WHERE created_at > '{now}'"
        for consumer, kind in ("billing", "order"), ("shipping", "order"), ("billing", "cart"), ("billing", "report"):
            self.shop.wait_for_rows(f"{effects} AND consumer = '{consumer}' AND aggregate_type = '{kind}'", 1)
        orders = set(self.shop.sql("SELECT aggregate, version FROM placed WHERE at > %s", [now]))
        wait_for("a new webhook", lambda: orders.intersection(self.shop.target.versions()))

    def _name(self, kind: str) -> Path:
        return self.shop.folder / f"{next(self._numbers)}-{kind}"

    def _start(self, kind: str, *command: str | Path, **variables: str) -> Process:
        process = Process(self._name(kind), command, variables=self.shop.variables | variables)
        self._cleanup.callback(process.kill)
        return process

    def _start_nats(self) -> None:
        nats = Nats(self.shop.folder, program("WALJET_NATS_SERVER"))
        self._cleanup.callback(nats.kill)
        self.shop.variables |= {"NATS_URL": nats.url, "WALJET_NATS__URL": nats.url}

    def _replace(self, former: Process) -> None:
        self.keep_working()
        assert former.stop() == 0, former.log.read_text()
        self.keep_working()


class Run(Deployment):
    """`waljet run` and the workers have roles of their own, with only what the first release has granted."""

    def _install(self) -> None:
        self._start_nats()
        has_slot = self.shop.sql("SHOW wal_level") == [("logical",)]
        self.shop.variables["WALJET_POSTGRES__SOURCE"] = "wal" if has_slot else "poll"
        self.shop.variables["WALJET_OUTBOX__TIMERS"] = "true"
        with psycopg.connect(self.shop.postgres.url()) as superuser:
            superuser.execute(f"CREATE ROLE service LOGIN; CREATE ROLE relay LOGIN {'REPLICATION' if has_slot else ''}")
        self.waljet("init", *PARTS, "--grant-to", "relay", "--producer", "service")
        self._relay, self._worker = self._start_relay(), self._start_worker()

    def upgrade(self, release: Release) -> None:
        self.release = release
        self.waljet("init")
        # The earlier relay and workers have to work on the new schema, before any successor can take over.
        self.keep_working()
        self._replace_relay()
        self._replace_worker()

    def roll_back(self, release: Release) -> None:
        self.release = release
        self._replace_worker()
        self._replace_relay()
        # The page does not ask for it, but a script for deployments runs it with each release.
        self.waljet("init")

    def _replace_relay(self) -> None:
        former, self._relay = self._relay, self._start_relay()
        self._replace(former)

    def _replace_worker(self) -> None:
        former, self._worker = self._worker, self._start_worker()
        self.shop.wait_for_rows("waljet.consumer_dispatch WHERE workers > 1", 1)
        self._replace(former)

    def _start_relay(self) -> Process:
        port, url = free_port(), self.shop.postgres.url("relay", "shop")
        variables = {"DATABASE_URL": url, "WALJET_ADMIN__LISTEN": f"127.0.0.1:{port}"}
        relay = self._start("run", self.release.program, "run", *PARTS, **variables)
        _wait_until_healthy(relay, port)
        return relay

    def _start_worker(self) -> Process:
        url, library = self.shop.postgres.url("service", "shop"), f"{self.release.clients}/python/src"
        return self._start("worker", *WORKER, self.quota, DATABASE_URL=url, PYTHONPATH=library)


class Serve(Deployment):
    """`waljet serve` with its built-in NATS server, as the database's owner."""

    def _install(self) -> None:
        self._serve = self._start_serve()

    def upgrade(self, release: Release) -> None:
        self.release = release
        former, self._serve = self._serve, self._start_serve()
        self._replace(former)

    def roll_back(self, release: Release) -> None:
        self.upgrade(release)

    def nats_url(self) -> str:
        return self.shop.variables.get("NATS_URL") or self._serve.nats_url()

    def _start_serve(self) -> Instance:
        variables = self.shop.variables | {"PYTHONPATH": f"{self.release.clients}/python/src"}
        serve = Instance(self._name("serve"), ["--", *WORKER, self.quota], variables, self.release.program)
        self._cleanup.callback(serve.kill)
        _wait_until_healthy(serve, serve.port)
        return serve


class ServeWithSharedNats(Serve):
    """Here, the workers of each release also get events from the dispatcher of the other one."""

    def _install(self) -> None:
        self._start_nats()
        super()._install()


def _wait_until_healthy(process: Process, port: int) -> None:
    process.wait_until("to pass its health check", lambda: answers(f"http://127.0.0.1:{port}/readyz?standby=ok"))
