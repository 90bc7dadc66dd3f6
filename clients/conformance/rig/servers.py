"""PostgreSQL, nats-server and PgBouncer. `./tools.sh --pairs` prints the variables that name their programs."""

import atexit
import contextlib
import functools
import json
import os
import shutil
import signal
import subprocess
import tempfile
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import psycopg
import pytest

from .process import LOGS, PATIENCE, Process, free_port, keep_logs, listens, server_user


def program(variable: str) -> Path:
    if variable not in os.environ:
        raise RuntimeError(f"{variable} is not set; ./test --clients sets it")
    return Path(os.environ[variable]).absolute()


@contextlib.contextmanager
def temporary_folder() -> Iterator[Path]:
    """A folder that the servers' user can enter. WALJET_KEEP=1 keeps it."""
    folder = Path(tempfile.mkdtemp(prefix="waljet-clients-"))
    folder.chmod(0o755)
    try:
        yield folder
    except Exception, pytest.fail.Exception:
        # The folder is gone when pytest makes its report.
        keep_logs(log for log in LOGS.copy() if log.is_relative_to(folder))
        raise
    finally:
        if os.environ.get("WALJET_KEEP"):
            print(f"kept: {folder}")
        else:
            shutil.rmtree(folder)


class Postgres:
    """A cluster that trusts every local role. Without `durable` it survives a crash of its processes only."""

    def __init__(
        self,
        folder: Path,
        binaries: Path,
        *more_settings: str,
        durable: bool = False,
        primary: str | None = None,
        from_template: bool = False,
        address: tuple[str, int] | None = None,
    ) -> None:
        """With the URL of a `primary`, it is a standby of that server.

        A copy of the template is much cheaper than initdb, but all copies have the same system identifier.
        """
        self.host, self.port = address or ("127.0.0.1", free_port())
        self.binaries = binaries
        data = folder / ("standby" if primary else "postgres")
        if primary:
            if not (tool := binaries / "pg_basebackup").exists():
                pytest.skip(f"this PostgreSQL has no {tool.name}")
            _create_cluster(data, tool, f"--dbname={primary}", "--checkpoint=fast", "--write-recovery-conf")
        elif from_template:
            subprocess.run(["cp", "-Rp", _template(binaries), data], check=True)
        else:
            _initdb(data, binaries)
        settings = [
            f"--port={self.port}",
            f"--listen_addresses={self.host}",
            "--unix_socket_directories=",
            "--wal_level=logical",
            "--max_connections=400",
            f"--fsync={durable}",
            *(f"--{setting}" for setting in more_settings),
        ]
        self._process = Process(data, [binaries / "postgres", "-D", data, *settings], user=server_user())
        self._process.wait_until("to accept connections", self._accepts)

    def url(self, role: str = "postgres", database: str = "postgres") -> str:
        return f"postgresql://{role}@{self.host}:{self.port}/{database}"

    def crash(self) -> None:
        """Ends all its processes without a checkpoint."""
        self._process.signal(signal.SIGQUIT)
        self._process.wait()

    def stop(self) -> None:
        """Ends its sessions, and waits until its standbys have all of its log."""
        self._process.signal(signal.SIGINT)
        self._process.wait()

    def start(self) -> None:
        self._process.start()
        self._process.wait_until("to accept connections", self._accepts)

    def _accepts(self) -> bool:
        with contextlib.suppress(psycopg.OperationalError), psycopg.connect(self.url()):
            return True
        return False


@functools.cache
def _template(binaries: Path) -> Path:
    cleanup = contextlib.ExitStack()
    atexit.register(cleanup.close)
    data = cleanup.enter_context(temporary_folder()) / "template"
    _initdb(data, binaries)
    return data


def _initdb(data: Path, binaries: Path) -> None:
    _create_cluster(data, binaries / "initdb", "--username=postgres", "--auth=trust", "--encoding=UTF8", "--no-locale")


def _create_cluster(data: Path, tool: Path, *options: str) -> None:
    data.mkdir(0o700)
    if user := server_user():
        os.chown(data, user.pw_uid, user.pw_gid)
    creation = Process(data.with_name(tool.name), [tool, *options, "--no-sync", f"--pgdata={data}"], user=user)
    assert creation.wait() == 0, creation.log.read_text()


class Nats:
    """One nats-server with JetStream, or a cluster."""

    def __init__(
        self,
        folder: Path,
        binary: Path,
        count: int = 1,
        config: Path | None = None,
        detour: Callable[[int], int] | None = None,
    ) -> None:
        """`detour` takes a server's port for routes, and returns that of a proxy, to which the others connect."""
        ports = [(free_port(), free_port(), free_port()) for _ in range(count)]
        addresses = [f"127.0.0.1:{detour(route) if detour else route}" for _, _, route in ports]
        routes = ",".join(f"nats://{address}" for address in addresses)
        self.url = ",".join(f"nats://127.0.0.1:{client}" for client, _, _ in ports)
        self.servers: list[Process] = []
        for number, (client, monitor, route) in enumerate(ports):
            name = folder / f"nats-{number}"
            options = f"-js -a 127.0.0.1 -p {client} -m {monitor} -n {name.name}".split()
            if config:
                options += ["--config", str(config)]
            if count > 1:
                options += f"--cluster_name test --cluster nats://127.0.0.1:{route} --routes {routes}".split()
            if detour:
                options += ["--cluster_advertise", addresses[number]]
            self.servers.append(Process(name, [binary, "-sd", name, *options]))
        self._monitors = [monitor for _, monitor, _ in ports]
        self.servers[0].wait_until("to be healthy", self.healthy)

    def healthy(self) -> bool:
        return all(answers(f"http://127.0.0.1:{port}/healthz") for port in self._monitors)

    def routes(self) -> list[dict[str, Any]]:
        """Returns what the servers report about their connections to each other."""
        reports = [body_of(f"http://127.0.0.1:{port}/routez", PATIENCE) for port in self._monitors]
        return [route for report in reports for route in json.loads(report or b"")["routes"]]

    def kill(self) -> None:
        for server in self.servers:
            server.kill()


class Pooler:
    """PgBouncer in transaction mode. Each transaction gets another connection to the server."""

    def __init__(self, folder: Path, postgres: Postgres, role: str, ignored: str = "extra_float_digits") -> None:
        port = free_port()
        self.url = f"postgresql://{role}@127.0.0.1:{port}/postgres"
        (folder / "roles").write_text(f'"{role}" ""\n')
        (folder / "pooler.ini").write_text(
            f"[databases]\n* = host=127.0.0.1 port={postgres.port}\n"
            f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\n"
            "auth_type = trust\nauth_file = roles\npool_mode = transaction\nserver_round_robin = 1\n"
            f"ignore_startup_parameters = {ignored}\n"
            "max_client_conn = 400\ndefault_pool_size = 40\nmin_pool_size = 3\nserver_login_retry = 1\n"
        )
        for name in ("roles", "pooler.ini"):
            (folder / name).chmod(0o644)
        self.process = Process(folder / "pooler", [program("WALJET_PGBOUNCER"), "pooler.ini"], user=server_user())
        self.process.wait_until("to listen", lambda: listens(port))


def answers(url: str) -> bool:
    return body_of(url, timeout=2) is not None


def body_of(url: str, timeout: float) -> bytes | None:
    """Returns None unless the request succeeds."""
    without_proxy = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with contextlib.suppress(OSError):
        try:
            with without_proxy.open(url, timeout=timeout) as response:
                return bytes(response.read())
        except urllib.error.HTTPError as refusal:
            # It holds the response, and newer versions of Python warn if that stays open.
            refusal.close()
    return None
