"""A cluster of three NATS servers, each on its own host."""

import ssl
from pathlib import Path

from ..process import Process, wait_for
from ..real import stream
from ..servers import answers, program
from .certificates import Certificates
from .network import Host, Network

CLIENT_PORT, ROUTE_PORT, MONITOR_PORT = 4222, 6222, 8222


class Brokers:
    def __init__(self, network: Network, folder: Path, tls: Certificates) -> None:
        self.hosts = [network.host(f"nats-{number}") for number in (1, 2, 3)]
        self.url = ",".join(f"tls://{host.address}:{CLIENT_PORT}" for host in self.hosts)
        self._trust = ssl.create_default_context(cafile=tls.authority)
        self.processes = {host: self._start(host, folder / host.name, tls) for host in self.hosts}

    def wait_until_healthy(self) -> None:
        urls = [f"http://{host.address}:{MONITOR_PORT}/healthz" for host in self.hosts]
        wait_for("the NATS servers to be healthy", lambda: all(map(answers, urls)))

    def leader(self) -> Host:
        """Returns the host of the stream's leader, once both other replicas are current."""

        def find() -> Host | None:
            cluster = stream.info(self.url, tls=self._trust).cluster
            if not cluster or [replica.current for replica in cluster.replicas or []] != [True, True]:
                return None
            return next((host for host in self.hosts if host.name == cluster.leader), None)

        return wait_for("three current replicas", find)

    def ids(self, after: int) -> dict[int, str | None]:
        return stream.ids(self.url, after=after, tls=self._trust)

    def _start(self, host: Host, store: Path, tls: Certificates) -> Process:
        routes = ",".join(f"nats://{peer.address}:{ROUTE_PORT}" for peer in self.hosts)
        options = f"-js -n {host.name} -a {host.address} -p {CLIENT_PORT} -m {MONITOR_PORT}".split()
        options += f"--cluster_name test --cluster nats://{host.address}:{ROUTE_PORT} --routes {routes}".split()
        options += ["--tls", f"--tlscert={tls.server}", f"--tlskey={tls.key}"]
        with host.entered():
            return Process(store, [program("WALJET_NATS_SERVER"), "-sd", store, *options])
