"""Two servers that Patroni manages, with etcd, and with HAProxy in front of them."""

import contextlib
import json
import os
import re
import signal
import time
from http.client import HTTPConnection
from pathlib import Path

import psycopg

from ..pages import block_of
from ..process import PATIENCE, Process, free_port, server_user, wait_for
from ..servers import answers, body_of
from . import tools
from .processes import administer, kill_at_once, make_home
from .site import CREATE_DATABASE, FAILOVER_PAGE, Site

LOOP_WAIT = 2
# The shortest lease that Patroni allows saves time. Nothing here concerns slots: those settings come from the page.
BOOTSTRAP = {
    "initdb": [{"encoding": "UTF8"}, "no-locale", "data-checksums"],
    "dcs": {
        "ttl": 20,
        "loop_wait": LOOP_WAIT,
        "retry_timeout": 9,
        "maximum_lag_on_failover": 2**30,
        "postgresql": {"use_pg_rewind": True, "parameters": {"wal_level": "logical"}},
    },
}
SLOTS_BEHIND = """
    SELECT slot_name FROM pg_replication_slots WHERE coalesce(confirmed_flush_lsn, restart_lsn, '0/0') < %s::pg_lsn"""


class Member:
    def __init__(self, site: Site, name: str, etcd: str) -> None:
        self.name, self.port, self.api = name, free_port(), free_port()
        home = make_home(site.folder / name)
        self.config, self._data = home / "patroni.yml", home / "data"
        settings = {
            "scope": "shop",
            "name": name,
            "etcd3": {"host": etcd},
            "restapi": _address(self.api),
            "watchdog": {"mode": "off"},
            "bootstrap": BOOTSTRAP,
            "postgresql": {
                **_address(self.port),
                "data_dir": str(self._data),
                "bin_dir": str(tools.postgres_with("pg_basebackup", "pg_rewind", "pg_controldata", "pg_isready")),
                "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "replicator"}},
                "basebackup": {"checkpoint": "fast"},
                "parameters": {"unix_socket_directories": "", "shared_buffers": "16MB", "jit": "off"},
            },
        }
        self.config.write_text(json.dumps(settings))
        command = [tools.patroni("patroni"), self.config]
        self.process = Process(home, command, variables={"HOME": str(home)}, folder=home, user=server_user())
        site.cleanup.callback(self.crash)

    def has_role(self, role: str) -> bool:
        return answers(f"http://127.0.0.1:{self.api}/{role}")

    def sql(self, statement: str, *values: object) -> list[psycopg.rows.TupleRow]:
        with psycopg.connect(f"postgresql://postgres@127.0.0.1:{self.port}/postgres", autocommit=True) as connection:
            cursor = connection.execute(statement.encode(), values or None)
            return cursor.fetchall() if cursor.description else []

    def crash(self) -> None:
        if self.process.exit_code is None:
            kill_at_once(self.process.pid)
            self.process.wait()
        # Patroni detaches PostgreSQL from itself. After a crash, the number in this file can be another process's.
        with contextlib.suppress(OSError):
            postmaster = abs(int((self._data / "postmaster.pid").read_text().split()[0]))
            if Path(f"/proc/{postmaster}/cwd").samefile(self._data):
                # Unlike SIGKILL, this leaves no shared memory behind. It writes no checkpoint either.
                os.kill(postmaster, signal.SIGQUIT)
                wait_for("PostgreSQL to end", lambda: not Path(f"/proc/{postmaster}/cwd").exists())


class Patroni:
    def __init__(self, site: Site) -> None:
        self._site = site
        etcd = _start_etcd(site)
        self.primary = Member(site, "db1", etcd)
        self.primary.process.wait_until("to lead", lambda: self.primary.has_role("primary"))
        for statement in CREATE_DATABASE:
            self.primary.sql(statement)
        self.standby = Member(site, "db2", etcd)
        self.url = f"postgresql://shop@{_start_haproxy(site, self.primary, self.standby)}/shop"
        self._wait_for_proxy()

    def edit_config(self, key: str) -> None:
        """Applies the block of the page that has this key."""
        self._apply(key, block_of(FAILOVER_PAGE, key, "yaml"))

    def require_synchronous_standby(self) -> None:
        self._apply("strict", "synchronous_mode: true\nsynchronous_mode_strict: true\n")
        self.wait_for_standby_names(self.standby.name)

    def wait_for_standby_names(self, names: str) -> None:
        wait_for(f"the standbys {names}", lambda: self.primary.sql("SHOW synchronous_standby_names") == [(names,)])

    def _apply(self, name: str, settings: str) -> None:
        file = self._site.folder / f"{name}.yml"
        file.write_text(settings)
        command = tools.patroni("patronictl"), "--config-file", self.primary.config
        administer(self._site.folder / "patronictl", *command, "edit-config", "--apply", file, "--force")

    def switchover(self) -> None:
        """Sends the request of `patronictl switchover`, whose start would take most of the rush."""
        with contextlib.closing(HTTPConnection("127.0.0.1", self.primary.api, timeout=PATIENCE)) as api:
            with self._site.writers.rush(10):
                api.request("POST", "/switchover", json.dumps({"leader": self.primary.name}))
                wait_for("the primary to step down", lambda: not self.primary.has_role("primary"))
            self._site.note(f"    Patroni: {api.getresponse().read().decode()}")
        self._follow_promotion()

    def switchover_during_a_deployment(self) -> None:
        with self._site.stopped():
            self.switchover()
            # Patroni gets some turns in which it would drop an idle slot that it does not know.
            time.sleep(3 * LOOP_WAIT)

    def failover(self) -> None:
        with self._site.writers.rush(10):
            self.primary.crash()
        self._follow_promotion()
        self.standby.process.start()

    def failover_to_a_lagging_standby(self) -> None:
        """The lost commits include an event with its effect, and the firing of a timer that the standby has."""
        with self._site.writers.rush(10):
            timer = self._site.publish("reminder.due", delay="2 s")
            [(sender,)] = self.primary.sql("SELECT pid FROM pg_stat_replication WHERE usename = 'replicator'")
            os.kill(sender, signal.SIGSTOP)
        doomed = self._site.publish()
        for id in timer, doomed:
            self._site.wait_for_effect(id)
        self.failover()
        assert not self._site.sql("SELECT 1 FROM event WHERE id = %s", doomed), "the standby has not lagged"

    def check_slots(self) -> None:
        """Waits until the standby has rejoined with a copy of the slot, and each slot of both servers has advanced."""
        [(now,)] = self.primary.sql("SELECT pg_current_wal_lsn()")

        def have_advanced() -> bool:
            time.sleep(1)
            with contextlib.suppress(psycopg.OperationalError):
                has_copy = self.standby.sql("SELECT 1 FROM pg_replication_slots WHERE slot_name = 'waljet'")
                return bool(has_copy) and not any(one.sql(SLOTS_BEHIND, now) for one in (self.primary, self.standby))
            return False

        def is_streaming() -> bool:
            cluster = json.loads(body_of(f"http://127.0.0.1:{self.primary.api}/cluster", timeout=5) or "{}")
            return any(member["state"] == "streaming" for member in cluster.get("members", []))

        wait_for("all slots of both servers to advance", have_advanced)
        wait_for("Patroni to know the standby", is_streaming)

    def check_report(self) -> None:
        """With the names of both hosts, `waljet check` sees Patroni's copy, and takes it for no unread slot."""
        url = f"postgresql://shop@127.0.0.1:{self.standby.port},127.0.0.1:{self.primary.port}/shop"
        _, report = self._site.try_waljet("check", DATABASE_URL=url)
        assert re.search(r"^ok .*Patroni", report, re.MULTILINE) and "nobody reads" not in report, report

    def _follow_promotion(self) -> None:
        self.primary, self.standby = self.standby, self.primary
        self.primary.process.wait_until("to be promoted", lambda: self.primary.has_role("primary"))
        self._wait_for_proxy()
        self._site.note(f"    {self.primary.name} is the primary")

    def _wait_for_proxy(self) -> None:
        """HAProxy takes turns among the servers that it believes to be up, so one connection shows too little."""

        def leads_to_primary() -> bool:
            with contextlib.suppress(psycopg.OperationalError), psycopg.connect(self.url) as connection:
                found = connection.execute("SELECT inet_server_port(), pg_is_in_recovery()").fetchone()
                return found == (self.primary.port, False)
            return False

        wait_for("HAProxy to follow", lambda: all(leads_to_primary() for _ in range(4)))


def _address(port: int) -> dict[str, str]:
    return dict.fromkeys(["listen", "connect_address"], f"127.0.0.1:{port}")


def _start_etcd(site: Site) -> str:
    clients, peers = f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}"
    options = [f"--{name}-client-urls=http://{clients}" for name in ("listen", "advertise")]
    options += [f"--{name}-peer-urls=http://{peers}" for name in ("listen", "initial-advertise")]
    options += [f"--initial-cluster=default=http://{peers}"]
    etcd = Process(site.folder / "etcd", [tools.from_system("etcd-server", "etcd"), *options])
    site.cleanup.callback(etcd.kill)
    etcd.wait_until("to be healthy", lambda: answers(f"http://{clients}/health"))
    return clients


def _start_haproxy(site: Site, *members: Member) -> str:
    address, config = f"127.0.0.1:{free_port()}", block_of(FAILOVER_PAGE, "listen", "haproxy")
    ours = {f"{one.name}:5432 check port 8008": f"127.0.0.1:{one.port} check port {one.api}" for one in members}
    for of_page, of_test in ({"bind :5000": f"bind {address}"} | ours).items():
        assert of_page in config, f"the page no longer has {of_page}"
        config = config.replace(of_page, of_test)
    (site.folder / "haproxy.cfg").write_text(f"global\n    maxconn 200\n{config}")
    haproxy = Process(site.folder / "haproxy", [tools.from_system("haproxy", "haproxy"), "-f", "haproxy.cfg"])
    site.cleanup.callback(haproxy.kill)
    return address
