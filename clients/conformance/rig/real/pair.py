"""A primary and a standby that copies the slot, which an administrator manages with the SQL of the page."""

import re

from ..pages import block_of
from ..process import free_port, wait_for
from ..year.cluster import Cluster
from . import tools
from .site import CREATE_DATABASE, FAILOVER_PAGE, Site

PHYSICAL_SLOT = "the_standbys_slot"


class Pair:
    def __init__(self, site: Site) -> None:
        self.primary = Cluster(site.folder, tools.postgres_with("pg_basebackup"), site.cleanup)
        self.primary.create("logical")
        self.primary.start(free_port())
        self.primary.sql(*CREATE_DATABASE)
        self.standby = self.primary.base_backup()
        self._start_standby(free_port())
        self.primary.sql("SELECT pg_drop_replication_slot('backup')")
        self.url = f"postgresql://shop@127.0.0.1:{self.primary.port},127.0.0.1:{self.standby.port}/shop"

    def prepare(self) -> None:
        settings = block_of(FAILOVER_PAGE, "sync_replication_slots", "sql").split("-- on the primary")
        for server, part in zip((self.standby, self.primary), settings, strict=True):
            server.sql(*re.findall(r"^[A-Z].*;", part, re.MULTILINE))

        def is_prepared() -> bool:
            # PostgreSQL would do this only every 15 s.
            self.primary.sql("SELECT pg_log_standby_snapshot()")
            return self.standby.sql(block_of(FAILOVER_PAGE, "invalidation_reason", "sql")) == [(True,)]

        wait_for("the copy of the slot", is_prepared)
        [(now,)] = self.primary.sql("SELECT pg_current_wal_lsn()")
        self.standby.wait_until("to advance its copy", f"confirmed_flush_lsn >= '{now}' FROM pg_replication_slots")

    def switch_over(self) -> None:
        self.primary.stop()
        self.primary, self.standby = self.standby, self.primary
        self.primary.sql("SELECT pg_promote()")
        self._start_standby(self.standby.port)

    def clean_up_former_primary(self) -> None:
        self.standby.sql(block_of(FAILOVER_PAGE, "pg_drop_replication_slot", "sql"))
        self.standby.sql("ALTER SYSTEM RESET synchronized_standby_slots")

    def _start_standby(self, port: int) -> None:
        self.primary.sql(f"SELECT pg_create_physical_replication_slot('{PHYSICAL_SLOT}', true)")
        (self.standby.data / "standby.signal").touch()
        self.standby.start(port, f"primary_conninfo={self.primary.url()}", f"primary_slot_name={PHYSICAL_SLOT}")
        self.primary.wait_until("to stream", "state = 'streaming' FROM pg_stat_replication WHERE usename = 'postgres'")
