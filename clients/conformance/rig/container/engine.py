"""A private container engine: Podman behind the `docker` command, in namespaces that end with the tests."""

import contextlib
import json
import os
import socket
import subprocess
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from ..hosts.network import OWN_ADDRESS, new_network
from ..process import LOGS, Process
from ..programs import CLIENTS
from ..servers import program

ROOT = CLIENTS.parent
PROJECT = "shop"
SOCKET = "/run/podman.sock"
COMMAND_TIMEOUT = 900
HEALTH_CHECK_INTERVAL = 2

CONTAINERS_CONF = """
[containers]
cgroups = "disabled"
log_driver = "k8s-file"
default_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]
http_proxy = false
[network]
network_backend = "netavark"
network_config_dir = "{directory}/networks"
[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
lock_type = "file"
pull_policy = "never"
helper_binaries_dir = ["{directory}/bin", "/usr/lib/podman", "/usr/libexec/podman"]
runtime = "crun"
[engine.runtimes]
crun = ["{directory}/bin/crun-without-cgroups"]
"""
STORAGE_CONF = """
[storage]
driver = "overlay"
graphroot = "{directory}/storage"
runroot = "/run/containers/storage"
"""
REGISTRIES_CONF = """
unqualified-search-registries = ["docker.io"]
[[registry]]
location = "docker.io"
blocked = true
"""
# Unless its MAC address is set explicitly, a bridge takes the lowest one among its ports. A container that starts or
# stops could then cut the others off from their gateway until their ARP entries expire.
NETAVARK_WRAPPER = """
/usr/lib/podman/netavark "$@"
ip -brief link show type bridge | while read -r name _ address _; do ip link set "$name" address "$address"; done
"""
# The unpacked packages appear in /usr, and everything that Podman writes stays in the temporary directory.
START_SCRIPT = """
mount -t overlay overlay -o "ro,lowerdir=$WALJET_PODMAN/usr:/usr" /usr
mount -t overlay overlay -o "ro,lowerdir=$PWD/etc:/etc" /etc
for path in /run /sys/fs/cgroup; do mount -t tmpfs tmpfs $path; done
for path in /var/lib /var/tmp; do mkdir -p .$path && mount --bind .$path $path; done
mkdir cache work && mount -t overlay overlay -o "lowerdir=/var/cache,upperdir=$PWD/cache,workdir=$PWD/work" /var/cache
podman system service --time 0 "$DOCKER_HOST" &
wait
"""


class ContainerEngine:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._transcript = directory / "commands.log"
        LOGS.add(self._transcript)
        self._variables = {
            "PATH": f"{directory}/bin:/usr/sbin:/usr/bin:/sbin:/bin",
            "HOME": str(directory),
            "DOCKER_HOST": f"unix://{SOCKET}",
            "DOCKER_BUILDKIT": "0",
            "COMPOSE_BAKE": "false",
            "COMPOSE_PROJECT_NAME": PROJECT,
            # Podman's own format has no health checks.
            "BUILDAH_FORMAT": "docker",
        }
        self._write_configuration()
        # When the first process of a PID namespace exits, the kernel kills every container in it.
        unshare = ["unshare", "--mount", "--pid", "--mount-proc", "--kill-child"]
        variables = [f"{name}={value}" for name, value in self._variables.items()]
        variables.append(f"WALJET_PODMAN={program('WALJET_PODMAN')}")
        self._service = Process(directory / "podman", [*unshare, "env", "-i", *variables, "sh", "-ec", START_SCRIPT])
        self._service.wait_until("to listen", Path(f"/proc/{self._service.pid}/root{SOCKET}").exists)

    def close(self) -> None:
        self._service.kill()

    def run(self, script: str, *, cwd: Path = ROOT, code: int | None = 0, **variables: str) -> str:
        """Runs shell commands, and returns their standard output. With `code=None`, they may fail."""
        namespaces = f"/proc/{self._service.pid}/ns"
        enter = ["nsenter", f"--mount={namespaces}/mnt", f"--pid={namespaces}/pid_for_children"]
        result = subprocess.run(
            [*enter, "env", "-C", str(cwd), "sh", "-ec", script],
            env=self._variables | variables,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=COMMAND_TIMEOUT,
        )
        report = f"$ {script}\n{result.stdout}{result.stderr}"
        if code is not None:
            with self._transcript.open("a") as transcript:
                transcript.write(report)
            self._register_logs()
            assert result.returncode == code, f"exit code {result.returncode}: {report}"
        return result.stdout

    def containers(self) -> dict[str, dict[str, Any]]:
        """Returns what `docker inspect` reports about each container of a Compose service, by service."""
        inspected = json.loads(self.run("podman ps --all --quiet | xargs podman inspect", code=None))
        services = {(one["Config"]["Labels"] or {}).get("com.docker.compose.service"): one for one in inspected}
        return {name: container for name, container in services.items() if name}

    def remove_containers(self) -> None:
        """Removes everything but the images."""
        self.run("podman rm --all --force --time 0; podman volume prune --force; podman network prune --force")

    @contextlib.contextmanager
    def running_health_checks(self) -> Iterator[None]:
        """Podman leaves the timers of health checks to systemd, which does not run here."""
        done = threading.Event()

        def check() -> None:
            pending = "podman ps --quiet --filter health=starting --filter health=unhealthy"
            while not done.wait(HEALTH_CHECK_INTERVAL):
                self.run(f"{pending} | xargs -r -n 1 podman healthcheck run", code=None)

        thread = threading.Thread(target=check)
        thread.start()
        try:
            yield
        finally:
            done.set()
            thread.join()

    def _register_logs(self) -> None:
        """The report of a failed test includes the containers' logs, each of which needs a name of its own."""
        for log in self.directory.glob("storage/overlay-containers/*/userdata/ctr.log"):
            link = self.directory / f"container-{log.parents[1].name[:12]}.log"
            if link not in LOGS:
                link.symlink_to(log)
                LOGS.add(link)

    def _write_configuration(self) -> None:
        podman, compose = program("WALJET_PODMAN"), program("WALJET_COMPOSE")
        files = {
            "etc/containers/containers.conf": CONTAINERS_CONF.format(directory=self.directory),
            "etc/containers/storage.conf": STORAGE_CONF.format(directory=self.directory),
            "etc/containers/registries.conf": REGISTRIES_CONF,
            "etc/containers/policy.json": (podman / "etc/containers/policy.json").read_text(),
            # If there were only a loopback resolver, Podman would add public ones.
            "etc/resolv.conf": f"nameserver {OWN_ADDRESS}\n",
        }
        for name, text in files.items():
            (self.directory / name).parent.mkdir(parents=True, exist_ok=True)
            (self.directory / name).write_text(text)
        scripts = {
            "docker": f'[ "$1" = compose ] || exec podman "$@"\nshift\nexec "{compose}" "$@"',
            "crun-without-cgroups": 'exec /usr/bin/crun --cgroup-manager=disabled "$@"',
            "netavark": NETAVARK_WRAPPER,
            "iptables": 'exec /usr/sbin/iptables-nft "$@"',
            "ip6tables": 'exec /usr/sbin/ip6tables-nft "$@"',
        }
        for name, script in scripts.items():
            write_script(self.directory / "bin" / name, script)


def write_script(file: Path, script: str) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(f"#!/bin/sh\nset -e\n{script}\n")
    file.chmod(0o755)


@contextlib.contextmanager
def private_engine() -> Iterator[ContainerEngine]:
    """While it runs, this thread is in the engine's network namespace, and so reaches the published ports."""
    # Any other TMPDIR could be below one of the directories that the engine replaces.
    parent = "/dev/shm" if tempfile.gettempdir() == "/dev/shm" else "/tmp"
    with (
        tempfile.TemporaryDirectory(prefix="waljet-containers-", dir=parent, ignore_cleanup_errors=True) as directory,
        new_network(),
        _empty_resolver(),
        contextlib.closing(ContainerEngine(Path(directory))) as engine,
    ):
        os.chmod(directory, 0o755)
        yield engine


@contextlib.contextmanager
def _empty_resolver() -> Iterator[None]:
    """Refuses each query, as a stand-in for the host's resolver.

    Podman 4.3 lists it in each container after its own, and musl asks both at once. NXDOMAIN could win that race.
    """
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as server:
        server.bind((OWN_ADDRESS, 53))

        def respond() -> None:
            while True:
                query, client = server.recvfrom(4096)
                if not query:
                    return
                with contextlib.suppress(OSError):
                    server.sendto(query[:2] + b"\x81\x85" + query[4:], client)

        thread = threading.Thread(target=respond)
        thread.start()
        try:
            yield
        finally:
            server.sendto(b"", server.getsockname())
            thread.join()
