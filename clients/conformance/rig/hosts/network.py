"""Hosts in namespaces of Linux. Behind a proxy, a kernel still answers for a dead process. Here, nobody does.

    the test ── bridge ─┬─ host ── its processes
                        └─ host ── ...

Nothing else is connected to the bridge. The namespaces have no names, so any number of networks can exist at once.
"""

import contextlib
import ctypes
import functools
import os
import shutil
import subprocess
from collections.abc import Iterable, Iterator
from pathlib import Path

from ..real.processes import kill_at_once

SUBNET = "10.99.0.0/24"
OWN_ADDRESS, *ADDRESSES = (f"10.99.0.{number}" for number in range(1, 21))
NOBODYS_MAC = "02:00:00:00:00:ff"
# A host also has its own name, and its own shared memory, which a killed PostgreSQL would leave behind.
CLONE_FLAGS = {"net": 0x4000_0000, "uts": 0x0400_0000, "ipc": 0x0800_0000}
LIBC = ctypes.CDLL(None, use_errno=True)
IP = shutil.which("ip") or shutil.which("ip", path="/usr/sbin:/sbin")


@functools.cache
def why_unavailable() -> str | None:
    """Returns the reason to skip a test that needs hosts."""
    if os.geteuid() != 0:
        return "hosts in network namespaces need root"
    if not IP:
        return "hosts in network namespaces need the program ip (Debian: apt-get install iproute2)"
    try:
        with new_network() as network:
            network.host("trial")
    except OSError as error:
        return f"this machine allows no hosts in network namespaces: {error}"
    return None


@contextlib.contextmanager
def new_network() -> Iterator[Network]:
    """Meanwhile, this thread reaches only the hosts. So do the threads and processes that it starts."""
    with contextlib.closing(_Namespaces.new()) as hub, hub.entered(), contextlib.ExitStack() as cleanup:
        _ip("link add switch type bridge", *_configuration("switch", OWN_ADDRESS))
        yield Network(cleanup)


class Network:
    def __init__(self, cleanup: contextlib.ExitStack) -> None:
        self.hosts: list[Host] = []
        self._cleanup = cleanup

    def host(self, name: str) -> Host:
        host = Host(name, ADDRESSES[len(self.hosts)])
        self._cleanup.callback(host.vanish)
        self.hosts.append(host)
        return host

    def at(self, address: object) -> Host:
        return next(host for host in self.hosts if host.address == str(address))

    def cut(self, host: Host, others: Iterable[Host] | None = None) -> None:
        """Drops the packets between a host and some others, or all others. The test still reaches each of them."""
        peers = [peer for peer in (self.hosts if others is None else others) if peer is not host]
        host.lose_packets_to(peers)
        for peer in peers:
            peer.lose_packets_to([host])

    def heal(self) -> None:
        for host in self.hosts:
            host.lose_no_packets()


class Host:
    def __init__(self, name: str, address: str) -> None:
        self.name, self.address = name, address
        self._port = f"port{ADDRESSES.index(address)}"
        self._namespaces: _Namespaces | None = None
        self.boot()

    @property
    def is_up(self) -> bool:
        return self._namespaces is not None

    def entered(self) -> contextlib.AbstractContextManager[None]:
        """The processes and sockets that this thread creates meanwhile are on the host."""
        assert self._namespaces, f"{self.name} has vanished"
        return self._namespaces.entered()

    def boot(self) -> None:
        """It has its former address and no processes, and answers a packet of a former connection with a reset."""
        self._namespaces = _Namespaces.new()
        self._unreached: set[str] = set()
        _ip(
            f"link add {self._port} type veth peer name eth0 netns {self._namespaces.network}",
            f"link set {self._port} master switch up",
        )
        with self.entered():
            _check(LIBC.sethostname(self.name.encode(), len(self.name)))
            _ip(*_configuration("eth0", self.address))

    def vanish(self) -> None:
        """The link goes first, so that no peer learns of the end of the processes."""
        if not self._namespaces:
            return
        _ip(f"link delete {self._port}")
        kill_at_once(*self._namespaces.processes())
        self._namespaces.close()
        self._namespaces = None

    def lose_packets_to(self, peers: Iterable[Host]) -> None:
        """They go to a network card that does not exist. This needs no firewall, and the sender gets no error."""
        self._unreached |= {peer.address for peer in peers}
        self._configure([_neighbor("eth0", address, NOBODYS_MAC) for address in self._unreached])

    def lose_no_packets(self) -> None:
        self._configure([_neighbor("eth0", address, _mac(address)) for address in self._unreached])
        self._unreached.clear()

    def _configure(self, commands: list[str]) -> None:
        if commands and self.is_up:
            with self.entered():
                _ip(*commands)


class _Namespaces:
    """Keeps the present namespaces of this thread alive."""

    def __init__(self) -> None:
        self._files = {kind: os.open(f"/proc/thread-self/ns/{kind}", os.O_RDONLY) for kind in CLONE_FLAGS}
        self.network = Path(f"/proc/{os.getpid()}/fd/{self._files['net']}")

    @classmethod
    def new(cls) -> _Namespaces:
        # Entering the present ones shows that there is a way back.
        with contextlib.closing(cls()) as present, present.entered():
            _check(LIBC.unshare(sum(CLONE_FLAGS.values())))
            return cls()

    @contextlib.contextmanager
    def entered(self) -> Iterator[None]:
        with contextlib.closing(_Namespaces()) as former:
            self._enter()
            try:
                yield
            finally:
                former._enter()

    def processes(self) -> list[int]:
        found = []
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if (process / "ns/net").samefile(self.network) and int(process.name) != os.getpid():
                    found.append(int(process.name))
        return found

    def close(self) -> None:
        for file in self._files.values():
            os.close(file)

    def _enter(self) -> None:
        for file in self._files.values():
            _check(LIBC.setns(file, 0))


def _configuration(device: str, address: str) -> list[str]:
    # With ARP, a sender would learn within seconds that a host is gone. Behind a router, it does not.
    neighbors = [_neighbor(device, other, _mac(other)) for other in (OWN_ADDRESS, *ADDRESSES) if other != address]
    card = [f"link set {device} address {_mac(address)} up", f"address add {address}/24 dev {device}"]
    return ["link set lo up", *card, *neighbors]


def _neighbor(device: str, address: str, mac: str) -> str:
    return f"neighbor replace {address} dev {device} lladdr {mac} nud permanent"


def _mac(address: str) -> str:
    return "02:00:" + ":".join(f"{int(part):02x}" for part in address.split("."))


def _ip(*commands: str) -> None:
    result = subprocess.run([str(IP), "-batch", "-"], input="\n".join(commands), capture_output=True, text=True)
    if result.returncode != 0:
        raise OSError(f"ip has failed: {result.stderr.strip()}")


def _check(result: int) -> None:
    if result != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
