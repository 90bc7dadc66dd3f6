"""PostgreSQL with an asynchronous standby, each on its own host. All their timeouts have the defaults."""

import contextlib
from pathlib import Path

from ..real import tools
from ..real.site import CREATE_DATABASE
from ..year.cluster import Cluster
from .certificates import Certificates
from .network import OWN_ADDRESS, SUBNET, Host, Network

PORT = 5432
# Only the test itself and the standby may connect without TLS.
ACCESS = f"""
host all all {OWN_ADDRESS}/32 trust
host all,replication postgres {SUBNET} trust
hostssl all all {SUBNET} trust
"""
SETTINGS = """
listen_addresses = '*'
log_line_prefix = '%m [%p] %h %a: '
dynamic_shared_memory_type = sysv
wal_keep_size = 64MB
ssl = on
"""


class Server(Cluster):
    def __init__(self, host: Host, folder: Path, cleanup: contextlib.ExitStack) -> None:
        super().__init__(folder, tools.postgres_with("pg_basebackup"), cleanup)
        self.host = host

    def start(self, port: int, *settings: str) -> None:
        with self.host.entered():
            super().start(port, *settings)

    def url(self, role: str = "postgres", database: str = "postgres") -> str:
        return f"postgresql://{role}@{self.host.address}:{PORT}/{database}?sslmode=disable"


class Database:
    """It has no standby at first. The role `shop` owns the database `shop`."""

    def __init__(
        self, network: Network, folder: Path, cleanup: contextlib.ExitStack, tls: Certificates, wal_level: str
    ) -> None:
        self._folder, self._cleanup = folder, cleanup
        self.hosts = [network.host("postgres-1"), network.host("postgres-2")]
        addresses = ",".join(f"{host.address}:{PORT}" for host in self.hosts)
        self.url = f"postgresql://shop@{addresses}/shop?sslmode=verify-full&sslrootcert={tls.authority}"
        self.primary = Server(self.hosts[0], folder, cleanup)
        self.primary.create(wal_level)
        (self.primary.data / "pg_hba.conf").write_text(ACCESS)
        with (self.primary.data / "postgresql.conf").open("a") as file:
            file.write(f"{SETTINGS}ssl_cert_file = '{tls.server}'\nssl_key_file = '{tls.key}'\n")
        self.primary.start(PORT)
        self.primary.sql(*CREATE_DATABASE)

    def add_standby(self) -> None:
        [host] = [host for host in self.hosts if host is not self.primary.host]
        if not host.is_up:
            host.boot()
        self.standby = Server(host, self._folder, self._cleanup)
        options = "--checkpoint=fast --wal-method=fetch --no-sync --no-manifest --no-verify-checksums"
        self.standby.run(
            "pg_basebackup", *options.split(), f"--dbname={self.primary.url()}", f"--pgdata={self.standby.data}"
        )
        self.standby.start_as_standby(PORT, self.primary)

    def fail_over(self) -> None:
        """The primary's machine vanishes. Returns when the standby accepts writes."""
        self.primary.host.vanish()
        self.primary.remove()
        self.standby.sql("SELECT pg_promote(wait => false)")
        self.standby.wait_until("to be promoted", "NOT pg_is_in_recovery()")
        self.primary = self.standby
