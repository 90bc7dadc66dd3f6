"""The steps that incidents share, and what is recorded of an incident."""

import time
from dataclasses import dataclass

from ..process import PATIENCE, wait_for
from .network import Host
from .site import HostedSite

VANISHES, IS_CUT_OFF = "vanishes", "is cut off"
PENDING = "SELECT FROM pending WHERE number BETWEEN %(last)s - 500 AND %(last)s AND NOT is_disputed LIMIT 1"
# waljet can ask for keepalives only after its first query has shown that there is no pooler. A session whose host has
# vanished before that stays, but it is idle and holds no lock.
SESSIONS = """SELECT pid, application_name, state, query FROM pg_stat_activity WHERE client_addr = %s
    AND NOT (state = 'idle' AND (query = '' OR query ^@ $$SELECT pg_catalog.current_setting('server_version_num')$$))"""


@dataclass
class Scene:
    site: HostedSite
    fate: str
    began: float = 0.0
    until_effects: float | None = None
    until_webhook: float | None = None
    until_sessions_end: float | None = None
    action: str | None = None
    """What a person has had to do."""

    def begin(self, what: str) -> None:
        """The seconds count from here."""
        self.began = time.monotonic()
        self.site.note(f"    {what}")

    def lose(self, host: Host) -> None:
        self.begin(f"{host.name} {self.fate}")
        if self.fate == VANISHES:
            host.vanish()
        else:
            self.site.network.cut(host)

    def wait_for_flow(self) -> None:
        """Waits until a new event and those before it have taken effect, and its webhook has arrived."""
        requests = self.site.target.requests
        earlier, id = len(requests), self.site.publish()
        with self.site.connect() as connection:
            [(last,)] = connection.execute("SELECT number FROM event WHERE id = %s", [id])

            def flows() -> bool:
                if not self.until_effects and not connection.execute(PENDING, {"last": last}).rowcount:
                    self.until_effects = self._passed("events take effect")
                if not self.until_webhook and any(id.encode() in body for _, body in requests[earlier:]):
                    self.until_webhook = self._passed("webhooks arrive")
                return bool(self.until_effects and self.until_webhook)

            # This one wait covers a timeout, a takeover, a catch-up and the backlog.
            wait_for("events to flow", flows, 2 * PATIENCE)

    def wait_for_end_of_sessions(self, host: Host) -> None:
        with self.site.connect() as connection:
            what = f"PostgreSQL to end the sessions of {host.name}"
            try:
                wait_for(what, lambda: not connection.execute(SESSIONS, [host.address]).rowcount)
            finally:
                for session in connection.execute(SESSIONS, [host.address]):
                    self.site.note(f"    this session stays: {session}")
        self.until_sessions_end = self._passed(f"{host.name} has no sessions")

    def bring_back(self, host: Host) -> None:
        self.site.network.heal()
        if not host.is_up:
            # Its new kernel would end them, but a replacement in a cloud has another address.
            if host in self.site.instances:
                self.wait_for_end_of_sessions(host)
            self.site.restart(host)
        self.site.note(f"    {host.name} is back")

    def _passed(self, what: str) -> float:
        seconds = time.monotonic() - self.began
        self.site.note(f"    {what} after {seconds:.1f} s")
        return seconds
