"""The health checks of the deployment files, each beside the processes that its file can start. It needs no Docker."""

import contextlib
import itertools
import json
import re
import signal
import socket
from collections.abc import Iterator
from functools import partial

import pytest
from rig.process import PATIENCE, Process, free_port
from rig.programs import CLIENTS
from rig.serve import Installation, installed
from rig.servers import Nats, answers, program

DEFAULT_PORTS = {"admin": "9464", "deliver": "9465", "dispatch": "9466"}

_numbers = itertools.count(1)


def read(file: str) -> str:
    return (CLIENTS.parent / file).read_text()


class Container(Process):
    """A process with the variables of the image. Free ports stand in for those of a network of its own."""

    def __init__(self, shop: Installation, command: str, **variables: str) -> None:
        self.folder = shop.folder / f"container-{next(_numbers)}"
        self.folder.mkdir()
        self.ports = {port: free_port() for port in DEFAULT_PORTS.values()}
        defaults = [f'{part}.listen = "{self.address(port)}"' for part, port in DEFAULT_PORTS.items()]
        (self.folder / "waljet.toml").write_text("\n".join(defaults))
        given = dict(re.findall(r"(?m)^ENV (\w+)=(\S+)", read("Dockerfile"))) | variables
        self.open_ports = {name: value.split(":")[1] for name, value in given.items() if value.startswith("0.0.0.0:")}
        self.variables = shop.variables | given | {name: self.address(port) for name, port in self.open_ports.items()}
        self.variables["TMPDIR"] = str(self.folder)
        line = [str(program("WALJET_PROGRAM")), *command.split()]
        super().__init__(self.folder, line, variables=self.variables, folder=self.folder)

    def address(self, port: str) -> str:
        return f"127.0.0.1:{self.ports[port]}"

    def wait_for_route(self, port: str, path: str) -> None:
        self.wait_until(f"to answer {path}", partial(answers, f"http://{self.address(port)}{path}"))

    def passes(self, file: str) -> bool:
        """Runs the health check of a Dockerfile or a compose file."""
        [arguments] = re.findall(r'(?:HEALTHCHECK|test:) .*waljet", (.*)\]', read(file))
        line = [program("WALJET_PROGRAM"), *json.loads(f"[{arguments}]")]
        check = Process(self.folder / "check", line, variables=self.variables)
        assert check.wait() in (0, 3), check.log.read_text()
        return check.exit_code == 0

    def wait_for_check(self, file: str) -> None:
        self.wait_until(f"to pass the check of {file}", partial(self.passes, file))

    def close(self) -> None:
        self.signal(signal.SIGCONT)
        self.stop()


@pytest.fixture(scope="module")
def shop() -> Iterator[Installation]:
    with installed(has_slot=True) as shop, contextlib.ExitStack() as cleanup:
        nats = Nats(shop.folder, program("WALJET_NATS_SERVER"))
        cleanup.callback(nats.kill)
        shop.variables["NATS_URL"] = nats.url
        shop.waljet("init", "--with", "dispatch,deliver")
        yield shop


@contextlib.contextmanager
def active_and_standby(shop: Installation, command: str, port: str, **variables: str) -> Iterator[list[Container]]:
    with contextlib.closing(Container(shop, command, **variables)) as active:
        active.wait_for_route(port, "/readyz")
        with contextlib.closing(Container(shop, command, **variables)) as standby:
            standby.wait_for_route(port, "/readyz?standby=ok")
            yield [active, standby]


@pytest.mark.parametrize(
    ("command", "port"),
    [("run", "9464"), ("run --with dispatch,deliver", "9464"), ("dispatch", "9466"), ("deliver", "9465")],
)
def test_the_check_of_the_image_fits_each_process(shop: Installation, command: str, port: str) -> None:
    with active_and_standby(shop, command, port) as containers:
        for container in containers:
            container.wait_for_check("Dockerfile")
    assert not containers[0].passes("Dockerfile")


def test_the_checks_of_both_images_fit_serve() -> None:
    files = "Dockerfile", "examples/serve/Dockerfile"
    with installed(has_slot=False) as shop:
        with active_and_standby(shop, "serve", "9464") as containers:
            for container, file in itertools.product(containers, files):
                container.wait_for_check(file)
        assert not any(map(containers[0].passes, files))


def test_the_check_of_the_image_needs_no_settings_of_servers(shop: Installation) -> None:
    """It lacks them if the process has them from a flag, such as `--config`."""
    with contextlib.closing(Container(shop, "dispatch")) as container:
        container.variables = {}
        container.wait_for_check("Dockerfile")


def test_a_dispatcher_in_the_same_network_does_not_answer_for_a_relay_that_hangs(shop: Installation) -> None:
    with contextlib.closing(Container(shop, "run")) as relay:
        address = relay.address("9466")
        with contextlib.closing(Container(shop, "dispatch", WALJET_DISPATCH__LISTEN=address)):
            relay.wait_for_route("9466", "/livez")
            relay.wait_for_check("docker-compose.yml")
            relay.signal(signal.SIGSTOP)
            assert not relay.passes("Dockerfile")


@pytest.mark.parametrize("name", ["waljet", "dispatch", "deliver"])
def test_the_probes_of_a_manifest_fit_both_replicas(shop: Installation, name: str) -> None:
    manifest = read(f"deploy/kubernetes/{name}.yaml")
    [command] = re.findall(r"args: \[(\w+)", manifest) or re.findall(r'(?m)^CMD \["(\w+)', read("Dockerfile"))
    variables = dict(re.findall(r"name: (\w+__LISTEN)\s+value: (\S+)", manifest))
    [(port_name, port)] = re.findall(r"name: (\w+)\s+containerPort: (\d+)", manifest)
    paths = re.findall(rf"path: (\S+)\s+port: {port_name}\n", manifest)
    assert len(paths) == manifest.count("Probe:") > 0
    with active_and_standby(shop, command, port, **variables) as containers:
        for container, path in itertools.product(containers, paths):
            assert port in container.open_ports.values(), "the kubelet asks from outside of the container"
            container.wait_for_route(port, path)


def test_each_process_of_a_unit_with_a_watchdog_reports_to_systemd(shop: Installation) -> None:
    files = [*CLIENTS.parent.glob("deploy/systemd/*.service"), *CLIENTS.parent.glob("examples/*/*.service")]
    units = [file.read_text() for file in files if re.search("Type=notify|WatchdogSec", file.read_text())]
    # This includes the commands that the comments of a unit suggest.
    commands = re.findall(r"(?m)ExecStart=\S+ (.*?)(?: --config \S+)?$", "".join(units))
    assert commands
    for command in commands:
        with contextlib.ExitStack() as cleanup:
            for route in "/readyz", "/readyz?standby=ok":
                systemd = cleanup.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
                systemd.bind(str(shop.folder / f"notify-{next(_numbers)}"))
                process = Container(shop, command, NOTIFY_SOCKET=systemd.getsockname(), WATCHDOG_USEC="1000000")
                cleanup.callback(process.close)
                process.wait_for_route("9464", route)
                assert {"READY=1", "WATCHDOG=1"} <= set(next_report(systemd).splitlines())


def next_report(systemd: socket.socket) -> str:
    """Skips the reports from the start of the process."""
    with contextlib.suppress(BlockingIOError):
        while True:
            systemd.recv(4096, socket.MSG_DONTWAIT)
    systemd.settimeout(PATIENCE)
    return systemd.recv(4096).decode()
