"""A server whose backups and WAL pgBackRest keeps."""

import shlex

import pytest

from ..process import free_port
from ..servers import program
from ..year.cluster import Cluster
from . import tools
from .processes import administer, make_home
from .site import CREATE_DATABASE, Site

CONFIG = """
[global]
repo1-path={home}/repository
repo1-retention-full=2
lock-path={home}
log-path={home}
spool-path={home}
compress-type=none
start-fast=y

[shop]
pg1-path={data}
pg1-port={port}
pg1-socket-path={home}
pg1-user=postgres
"""


class BackedUp:
    def __init__(self, site: Site) -> None:
        self._home, self._port = make_home(site.folder / "pgbackrest"), free_port()
        self._program = tools.from_system("pgbackrest", "pgbackrest")
        self.cluster = Cluster(site.folder, program("WALJET_OLD_PG_BIN"), site.cleanup)
        self.cluster.create("logical")
        if int((self.cluster.data / "PG_VERSION").read_text()) > 15:
            pytest.skip("the pgBackRest of Debian 12 knows PostgreSQL only up to 15")
        config = self._home / "pgbackrest.conf"
        config.write_text(CONFIG.format(home=self._home, data=self.cluster.data, port=self._port))
        self._command = [str(self._program), f"--config={config}", "--stanza=shop"]
        self._start()
        self.cluster.sql(*CREATE_DATABASE)
        self.pgbackrest("stanza-create")

    def pgbackrest(self, *arguments: str) -> None:
        administer(self._home, *self._command, *arguments)

    def restore(self, point: str) -> None:
        # This waits until the archive has all WAL up to now.
        self.pgbackrest("check")
        self.cluster.crash()
        target = "--type=name", f"--target={point}", "--target-action=promote"
        self.pgbackrest("restore", "--delta", f"--cmd={self._program}", *target)
        self._start()

    def _start(self) -> None:
        archive = f"archive_command={shlex.join(self._command)} archive-push %p"
        self.cluster.start(self._port, "archive_mode=on", archive, f"unix_socket_directories={self._home}")
        self.cluster.wait_until("to end its recovery", "NOT pg_is_in_recovery()")
