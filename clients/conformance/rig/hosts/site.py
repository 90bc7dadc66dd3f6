"""The shop of the year, with each program on its own host, and TLS to each server.

`waljet run` has three NATS servers and two hosts with workers. `waljet serve` has both on its own machines.
"""

import contextlib
import ssl
import sys
from pathlib import Path

import pytest

from ..process import Process, wait_for
from ..programs import CLIENTS
from ..real.site import PARTS, Site, in_new_folder
from ..serve import MASTER_KEY, Target
from ..servers import answers, program
from ..year.shop import HERE as YEAR
from ..year.writers import PAUSE
from . import certificates, network
from .brokers import Brokers
from .certificates import Certificates
from .database import Database
from .network import SUBNET, Host, new_network

ADMIN_PORT = 9464
# The page on failovers asks for the first two. With the others, the cleanup takes its locks.
SETTINGS_OF_RUN = {
    "WALJET_POSTGRES__ON_GAP": "catch-up",
    "WALJET_NATS__REPLICAS": "3",
    "WALJET_RETENTION__MODE": "delete",
}
SETTINGS_OF_SERVE = {"WALJET_RETENTION__KEEP": "20s"}
INDEXES = "CREATE INDEX ON effect (event); CREATE INDEX ON event (number)"
READER_OF_SLOT = "SELECT active_pid FROM pg_replication_slots WHERE slot_name = 'waljet'"
OWNER_OF_LEASE = "SELECT owner_pid FROM waljet.checkpoint"


def hosted_site(mode: str, source: str) -> contextlib.AbstractContextManager[HostedSite]:
    if reason := network.why_unavailable() or certificates.why_unavailable():
        pytest.skip(reason)
    return in_new_folder(f"hosts-{mode}-{source}", lambda folder, cleanup: HostedSite(folder, cleanup, mode, source))


class HostedSite(Site):
    def __init__(self, folder: Path, cleanup: contextlib.ExitStack, mode: str, source: str) -> None:
        self.network, self._tls = cleanup.enter_context(new_network()), Certificates(folder)
        self.customer, self.laptop = self.network.host("customer"), self.network.host("laptop")
        super().__init__(folder, cleanup, mode, _SecureTarget(self.customer, self._tls))
        self.has_slot = source == "slot"
        self.database = Database(self.network, folder, cleanup, self._tls, "logical" if self.has_slot else "replica")
        self.instances = [self.network.host("waljet-1"), self.network.host("waljet-2")]
        self.services: dict[Host, Process] = {}
        """The process that each host starts when it boots."""
        self.read_ids: dict[int, str | None] = {}
        """What was read of the stream so far."""

    def open(self, pause_of_writers: float = PAUSE) -> None:
        self.sql((YEAR / "ledger.sql").read_text() + INDEXES)
        waljet, worker = str(program("WALJET_PROGRAM")), [sys.executable, str(YEAR / "worker.py")]
        if self.is_serve:
            commands = {host: [waljet, "serve", "--", *worker] for host in self.instances}
        else:
            self.brokers = Brokers(self.network, self.folder, self._tls)
            for host, process in self.brokers.processes.items():
                self.services[host] = process
                self.cleanup.callback(process.kill)
            self.brokers.wait_until_healthy()
            self.waljet("init", *PARTS)
            commands = {host: [waljet, "run", *PARTS] for host in self.instances}
            commands |= {self.network.host(name): worker for name in ("worker-1", "worker-2")}
        self.services |= {host: self.start_on(host, host.name, *command) for host, command in commands.items()}
        self.processes = list(self.services.values())
        self._open(pause_of_writers)

    def start_on(self, host: Host, name: str, *command: str | Path, **more: str) -> Process:
        home = self.folder / host.name
        home.mkdir(exist_ok=True)
        with host.entered():
            process = Process(self.folder / name, command, variables=self._variables(home) | more, folder=home)
        self.cleanup.callback(process.kill)
        return process

    def start_command(self, *arguments: str, on: Host | None = None) -> Process:
        name = f"{arguments[0]}-{next(self._numbers)}"
        return self.start_on(on or self.laptop, name, program("WALJET_PROGRAM"), *arguments)

    def restart(self, host: Host) -> None:
        """For a host that has vanished, or whose process was stopped."""
        if not host.is_up:
            host.boot()
        if service := self.services.get(host):
            service.wait()
            with host.entered():
                service.start()

    def leader(self) -> Host:
        return wait_for(
            "a relay to lead", lambda: self.host_of(READER_OF_SLOT) if self.has_slot else self._lease_owner()
        )

    def _lease_owner(self) -> Host | None:
        # After an outage, a delayed renewal can arrive on the owner's old connection. That looks like a pooler, so the
        # lease no longer names a session. Its owner is then the instance that is ready.
        if self.sql("SELECT 1 FROM waljet.checkpoint WHERE owner IS NOT NULL AND owner_pid IS NULL"):
            return next((host for host in self.instances if host.is_up and self.is_ready(host)), None)
        return self.host_of(OWNER_OF_LEASE)

    def host_of(self, pids: str) -> Host | None:
        """Returns the host of the first session whose pid a query returns."""
        clients = self.sql(f"SELECT client_addr FROM pg_stat_activity WHERE pid IN ({pids})")
        return self.network.at(clients[0][0]) if clients else None

    def is_ready(self, instance: Host, query: str = "") -> bool:
        return answers(f"http://{instance.address}:{ADMIN_PORT}/readyz{query}")

    def wait_until_ready(self) -> None:
        """One instance works, and the other one could take over."""

        def is_ready() -> bool:
            self.check_running()
            can_lead = all(self.is_ready(host, "?standby=ok") for host in self.instances)
            return can_lead and any(map(self.is_ready, self.instances))

        wait_for("a ready instance and its standby", is_ready)

    def stored_ids(self) -> dict[int, str | None]:
        """Leaves out the copies of replays."""
        self.read_ids |= self.brokers.ids(after=len(self.read_ids))
        return {sequence: id for sequence, id in self.read_ids.items() if ":replay:" not in str(id)}

    def _url_of_primary(self) -> str:
        # The writers must notice a vanished primary, too.
        limits = "connect_timeout=30&keepalives_idle=1&keepalives_interval=1&tcp_user_timeout=5000"
        return f"{self.database.primary.url('shop', 'shop')}&{limits}"

    def _start(self, name: str, *command: str | Path, **more: str) -> Process:
        return self.start_on(self.laptop, name, *command, **more)

    def _variables(self, home: Path) -> dict[str, str]:
        settings = SETTINGS_OF_SERVE if self.is_serve else SETTINGS_OF_RUN | {"NATS_URL": self.brokers.url}
        source = {} if self.has_slot else {"WALJET_POSTGRES__SOURCE": "poll"}
        common = {
            "DATABASE_URL": self.database.url,
            "HOSTNAME": home.name,
            "PATH": f"{program('WALJET_NATS_SERVER').parent}:/usr/bin:/bin",
            "PYTHONPATH": str(CLIENTS / "python/src"),
            "SSL_CERT_FILE": str(self._tls.authority),
            "TMPDIR": str(home),
            "WALJET_ADMIN__LISTEN": f"0.0.0.0:{ADMIN_PORT}",
            "WALJET_DELIVER__MASTER_KEY": MASTER_KEY,
            "WALJET_DELIVER__ALLOW_NETWORKS": SUBNET,
        }
        return settings | source | common


class _SecureTarget(Target):
    def __init__(self, host: Host, tls: Certificates) -> None:
        self._host, self._context = host, ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._context.load_cert_chain(tls.server, tls.key)
        with host.entered():
            super().__init__()
        self.url = f"https://{host.address}/"

    def server_bind(self) -> None:
        # A client that vanishes in its handshake must not block the thread that accepts connections.
        self.socket = self._context.wrap_socket(self.socket, server_side=True, do_handshake_on_connect=False)
        self.server_port = 443
        self.socket.bind((self._host.address, self.server_port))
