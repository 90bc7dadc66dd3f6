"""Builds our image, and runs the Compose files and the pods: `./test --long containers`.

After each incident, the stream must hold every committed event once, and nothing else. The engine is Podman, and the
base images are stand-ins (`rig/container`).
"""

import contextlib
import re
import secrets
import shlex
import socket
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import psycopg
import pytest
from rig.container.engine import PROJECT, ROOT, ContainerEngine, private_engine
from rig.container.files import check_out_as_on_windows, compose_services, config_map, pod_templates
from rig.container.images import build_stand_ins
from rig.container.pods import nats_credentials, run_options
from rig.hosts.network import OWN_ADDRESS, why_unavailable
from rig.pages import block_of
from rig.process import PATIENCE, Process, listens, wait_for
from rig.real import stream
from rig.servers import answers, program

pytestmark = pytest.mark.long

RECOVERY_PAGE = "../docs/reference/recovery.md"
RELAY_EXAMPLE = ROOT / "examples/relay"
DATABASE_URL = "postgres://postgres:postgres@127.0.0.1:5432/postgres"
NATS_URL = "nats://127.0.0.1:4222"
# A service that ignores its stop signal is killed after this many seconds, which its exit code then shows.
STOP_TIMEOUT = 60
KILLED, TERMINATED = 137, 143
GAP = 4


class EventLedger:
    """Commits events, and compares the outbox with the stream."""

    def __init__(self) -> None:
        self.of_lost_databases: list[str] = []

    def commit(self) -> None:
        with connect() as database:
            for _ in range(5):
                database.execute(
                    "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)"
                    " SELECT 'order', 'test', 'placed', to_jsonb(n) FROM generate_series(1, 10) n"
                )

    def committed(self, condition: str = "true") -> list[str]:
        with connect() as database:
            return [id for (id,) in database.execute(f"SELECT id::text FROM outbox WHERE {condition} ORDER BY seq")]

    def compare(self, incident: str) -> None:
        """Commits more events first, to show that the relay still works. The demo's producer may write meanwhile."""
        self.commit()
        expected = {*self.of_lost_databases, *self.committed()}
        wait_for("NATS", partial(answers, "http://127.0.0.1:8222/healthz"))
        wait_for(f"the events after {incident}", lambda: expected <= set(stream.ids(NATS_URL).values()))
        stored = [id for id in stream.ids(NATS_URL).values() if id]
        assert len(stored) == len(set(stored)), f"duplicates after {incident}"
        assert set(stored) <= {*self.of_lost_databases, *self.committed()}, f"unknown events after {incident}"
        in_order = self.committed("aggregate_id = 'test'")
        assert [id for id in stored if id in in_order] == in_order, f"wrong order after {incident}"
        print(f"after {incident}: {len(stored)} events, each stored once")


class ComposeProject:
    def __init__(self, engine: ContainerEngine, directory: Path = ROOT, options: str = "", **variables: str) -> None:
        self.engine, self._directory, self._options, self._variables = engine, directory, options, variables

    def shell(self, script: str, code: int = 0) -> str:
        # With Podman, Compose would replace unchanged containers, and stop them without a grace period.
        script = script.replace(" up ", " up --no-recreate ").replace(" stop ", f" stop --timeout {STOP_TIMEOUT} ")
        with self.engine.running_health_checks():
            return self.engine.run(script, cwd=self._directory, code=code, **self._variables)

    def compose(self, arguments: str, code: int = 0) -> str:
        return self.shell(f"docker compose {self._options} {arguments}", code)

    def stop(self, services: str = "") -> None:
        """Ctrl-C does the same."""
        self.compose(f"stop {services}")
        exit_codes = {name: one["State"]["ExitCode"] for name, one in self.engine.containers().items()}
        assert KILLED not in exit_codes.values(), exit_codes

    def reboot(self) -> None:
        """Like Docker, this ignores `depends_on`. The servers start last, which is the harder order."""
        running = {name: one for name, one in self.engine.containers().items() if one["State"]["Running"]}
        self.engine.run(f"podman stop --time {STOP_TIMEOUT} {' '.join(one['Id'] for one in running.values())}")
        for name in sorted(running, key=lambda name: name in ("postgres", "nats")):
            assert running[name]["HostConfig"]["RestartPolicy"]["Name"] in ("always", "unless-stopped"), name
            self.engine.run(f"podman start {running[name]['Id']}")

    def lose_volume(self, server: str) -> None:
        self.stop()
        self.compose(f"rm --force {server}")
        self.engine.run(f"docker volume rm {PROJECT}_{server}")


def connect() -> psycopg.Connection[tuple[str]]:
    def attempt() -> psycopg.Connection[tuple[str]] | None:
        with contextlib.suppress(psycopg.OperationalError):
            return psycopg.Connection[tuple[str]].connect(DATABASE_URL, autocommit=True, connect_timeout=5)
        return None

    return wait_for("PostgreSQL", attempt)


def commands_in_header(file: Path) -> list[list[str]]:
    """Returns each block of commands in the comment at the top of a Compose file."""
    blocks = re.findall(r"(?m)(?:^#   \S.*\n)+", file.read_text())
    return [block.replace("#   ", "").splitlines() for block in blocks]


@pytest.fixture(scope="module")
def engine_with_images() -> Iterator[ContainerEngine]:
    if reason := why_unavailable():
        pytest.skip(f"containers run in a private network, and {reason}")
    with private_engine() as engine:
        build_stand_ins(engine)
        engine.run("docker build -t waljet .")
        yield engine


@pytest.fixture
def engine(engine_with_images: ContainerEngine) -> Iterator[ContainerEngine]:
    yield engine_with_images
    engine_with_images.remove_containers()


@pytest.fixture
def own_servers(engine: ContainerEngine) -> dict[str, str]:
    """Starts a user's servers outside of Compose, and returns the URLs at which containers reach them."""
    for name in "postgres", "nats":
        service = compose_services()[f"docker-compose.yml:{name}"]
        command = f"{service['image']} {shlex.join(service['command'])}"
        engine.run(f"docker run -d --name {name} --network host -e POSTGRES_PASSWORD=postgres {command}")
    connect().close()
    wait_for("NATS", partial(listens, 4222))
    urls = {"DATABASE_URL": DATABASE_URL, "NATS_URL": NATS_URL}
    return {name: url.replace("127.0.0.1", OWN_ADDRESS) for name, url in urls.items()}


def test_the_image_builds_from_a_windows_clone(engine: ContainerEngine) -> None:
    clone = check_out_as_on_windows(engine.directory / "windows")
    engine.run("docker build -t from-windows .", cwd=clone)
    assert engine.run("docker run --rm --read-only from-windows version").startswith("waljet ")


def test_compose_runs_the_servers_for_a_relay_on_the_host(engine: ContainerEngine, tmp_path: Path) -> None:
    [up, *exports, _, _], _ = commands_in_header(ROOT / "docker-compose.yml")
    variables = dict(re.findall(r"(\w+)=(\S+)", " ".join(exports)))
    project, events = ComposeProject(engine), EventLedger()

    def waljet(*arguments: str) -> Process:
        return Process(tmp_path / arguments[0], [program("WALJET_PROGRAM"), *arguments], variables=variables)

    project.shell(up)
    assert waljet("init").wait() == 0
    relay = waljet("run")
    try:
        events.compare("the start")

        events.commit()
        project.stop()
        project.shell(up)
        events.compare("a stop")

        events.commit()
        project.compose("kill")
        project.shell(up)
        events.compare("a kill")

        events.commit()
        project.reboot()
        events.compare("a reboot")

        project.lose_volume("nats")
        project.shell(up)
        events.commit()
        relay.stop()
        assert waljet("repair", "--yes").wait() == 0
        relay.start()
        events.compare("the loss of the nats volume")

        events.of_lost_databases = events.committed()
        project.lose_volume("postgres")
        project.shell(up)
        relay.stop()
        assert waljet("init").wait() == GAP
        # init has stopped before the slot. Without one, these events would be part of the accepted gap.
        assert waljet("slot", "create").wait() == 0
        events.commit()
        relay.start()
        assert relay.wait() == GAP
        assert waljet("repair", "--yes", "--accept-gap").wait() == 0
        relay.start()
        events.compare("the loss of the postgres volume")
    finally:
        relay.kill()


def test_compose_runs_the_demo(engine: ContainerEngine) -> None:
    project, events = ComposeProject(engine, options="--profile demo"), EventLedger()
    up, repair = "up -d --wait", block_of(RECOVERY_PAGE, "--profile demo run", "sh")

    def logs(service: str) -> str:
        return engine.run(f"podman logs {PROJECT}-{service}-1 2>&1", code=None)

    def compare(incident: str) -> None:
        earlier = set(events.committed())
        produced = partial(events.committed, "aggregate_id <> 'test'")
        newest = wait_for("the producer", lambda: set(produced()) - earlier).pop()
        events.compare(incident)
        wait_for("the consumer", lambda: newest in logs("consumer"))

    assert '{"total": 99.5}' in project.shell(block_of("../docs/relay/quickstart.md", "--profile demo up", "sh"))
    project.compose(up)
    compare("the start")

    events.commit()
    project.stop()
    project.compose(up)
    compare("a stop")

    events.commit()
    project.compose("kill")
    project.compose(up)
    compare("a kill")

    events.commit()
    project.reboot()
    compare("a reboot")

    project.lose_volume("nats")
    project.compose("up -d")
    wait_for("the relay to stop", lambda: "stream-went-back" in logs("relay"))
    project.shell(repair)
    compare("the loss of the nats volume")

    project.stop("producer")
    events.compare("a stop of the producer")
    events.of_lost_databases = events.committed()
    project.lose_volume("postgres")
    project.compose("up -d", code=1)
    assert "stream-not-of-this-database" in logs("init")
    project.shell(repair.replace("--yes", "--yes --accept-gap"))
    compare("the loss of the postgres volume")

    project.compose(f"down -v --timeout {STOP_TIMEOUT}")
    assert engine.run("docker ps --all --quiet; docker volume ls --quiet") == ""


def test_compose_runs_only_the_relay(engine: ContainerEngine, own_servers: dict[str, str]) -> None:
    start, repair = ("\n".join(block) for block in commands_in_header(RELAY_EXAMPLE / "docker-compose.yml"))
    project, events = ComposeProject(engine, RELAY_EXAMPLE, **own_servers), EventLedger()
    project.shell(start)
    events.compare("the start")

    project.stop()
    events.commit()
    project.compose("up -d --wait")
    events.compare("a stop")

    events.commit()
    project.compose("kill")
    events.commit()
    project.compose("up -d --wait")
    events.compare("a kill")

    events.commit()
    project.reboot()
    events.compare("a reboot")

    engine.run("docker exec nats sh -c 'rm -r /data/*'; docker restart --time 0 nats")
    events.commit()
    project.shell(repair)
    events.compare("the loss of the NATS store")
    engine.run(f"docker exec {PROJECT}-relay-1 /usr/bin/waljet verify")


def test_a_one_off_command_stops_while_it_waits_for_a_server(engine: ContainerEngine) -> None:
    with socket.create_server((OWN_ADDRESS, 0)) as silent_server:
        silent_server.settimeout(PATIENCE)
        address = f"{OWN_ADDRESS}:{silent_server.getsockname()[1]}"
        database_url = f"postgres://postgres@{address}/postgres?connect_timeout=600"
        project = ComposeProject(engine, RELAY_EXAMPLE, DATABASE_URL=database_url, NATS_URL=f"nats://{address}")
        project.compose("run -d --name one-off relay init")
        with silent_server.accept()[0]:
            assert (
                engine.run(f"docker stop --time {STOP_TIMEOUT} one-off >&2; docker wait one-off") == f"{TERMINATED}\n"
            )


@pytest.mark.parametrize("with_webhooks", [False, True], ids=["without-webhooks", "with-webhooks"])
def test_check_passes_in_each_pod(engine: ContainerEngine, own_servers: dict[str, str], with_webhooks: bool) -> None:
    with connect() as database:
        database.execute("CREATE ROLE waljet LOGIN REPLICATION PASSWORD 'secret'")
    parts = "dispatch,deliver" if with_webhooks else "dispatch"
    servers = "-e DATABASE_URL -e NATS_URL"
    engine.run(
        f"docker run --rm {servers} waljet init --with {parts} --grant-to waljet", cwd=ROOT, code=0, **own_servers
    )

    # These servers have no certificates.
    configuration = config_map(with_webhooks=with_webhooks).replace("tls://nats.example", f"nats://{OWN_ADDRESS}")
    configuration = re.sub(r'db\.example[^"]*', f"{OWN_ADDRESS}:5432/postgres", configuration)
    objects = {
        "configmap/waljet": {"waljet.toml": configuration},
        "secret/waljet": {"postgres-password": "secret", "nats.creds": nats_credentials()},
    }
    if with_webhooks:
        objects["secret/waljet-webhooks"] = {"webhooks.key": secrets.token_hex(32)}
    pods = [pod for pod in pod_templates() if with_webhooks or pod.name != "waljet-deliver"]
    options = {pod.name: run_options(pod, objects, engine.directory / parts.replace(",", "-")) for pod in pods}
    arguments = {pod.name: shlex.join(pod.container.get("args", [])) for pod in pods}
    deployments, jobs = ([pod for pod in pods if pod.is_job == is_job] for is_job in (False, True))

    for pod in deployments:
        [port], probe = pod.container["ports"], pod.container["readinessProbe"]["httpGet"]
        engine.run(f"podman run -d --name {pod.name} {options[pod.name]} waljet {arguments[pod.name]}")
        address = engine.run(f"podman inspect --format '{{{{.NetworkSettings.IPAddress}}}}' {pod.name}").strip()
        wait_for(pod.name, partial(answers, f"http://{address}:{port['containerPort']}{probe['path']}"))
    EventLedger().compare("the start")
    for pod in deployments:
        engine.run(f"podman exec {pod.name} /usr/bin/waljet check")
    for pod in jobs:
        engine.run(f"podman run --rm {options[pod.name]} waljet check")
        engine.run(f"podman run --rm {options[pod.name]} waljet {arguments[pod.name]}")
