"""A copy of the example on local servers. Each container becomes a process, with its command and its variables."""

import contextlib
import itertools
import json
import os
import re
import secrets
import shlex
import shutil
import subprocess
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from ..process import PATIENCE, Process, environment, free_port
from ..programs import CLIENTS, search_path
from ..servers import Nats, answers, body_of, program, temporary_folder
from .compose import containers
from .database import Database, Standby

EXAMPLE = CLIENTS.with_name("examples") / "two-services"
SERVICES = ("orders", "shipping")
MADE_BY_USERS = shutil.ignore_patterns("node_modules", "webhooks.key", "shipping.js")

# Seconds after which a person would take a page for broken.
PATIENCE_WITH_A_PAGE = 10


class Company:
    def __init__(self, folder: Path, brokers: int, standby: Standby, cleanup: contextlib.ExitStack) -> None:
        self.folder = shutil.copytree(EXAMPLE, folder / "example", ignore=MADE_BY_USERS)
        self._logs, self._numbers, self._cleanup = folder, itertools.count(1), cleanup
        self.nats = Nats(folder, program("WALJET_NATS_SERVER"), brokers, self.folder / "nats/nats.conf")
        cleanup.callback(self.nats.kill)
        self.databases = {service: self._start_database(service, standby) for service in SERVICES}
        self.receiver_address, self._brokers = f"127.0.0.1:{free_port()}", brokers
        for file in self.folder / "docker-compose.yml", self.folder / "README.md", *self.folder.glob("*/waljet.toml"):
            file.write_text(self._with_local_addresses(file))
        self._containers = containers(self.folder / "docker-compose.yml")
        for service in SERVICES:
            (self.folder / service / "webhooks.key").write_text(secrets.token_hex(32))
        self.pages = {service: f"127.0.0.1:{free_port()}" for service in SERVICES}
        """The address of the page of each service's newest process of waljet."""
        self.receiver = self.start("receiver")
        _compile_shipping(self.folder / "shipping")

    def start(self, container: str, *command: str | Path, **variables: str) -> Process:
        """Starts the container's own command, or another one in it."""
        name = self._logs / f"{container}-{next(self._numbers)}"
        variables = self._variables_of(container) | variables
        command = command or self.command_of(container)
        process = Process(name, command, variables=variables, folder=self._folder_of(container))
        self._cleanup.callback(process.kill)
        return process

    def run(self, container: str, *command: str | Path, code: int = 0, **variables: str) -> str:
        """Like `start`, but waits for the end, which has to have this exit code. Returns the output, or the error."""
        result = subprocess.run(
            command or self.command_of(container),
            env=environment() | self._variables_of(container) | variables,
            cwd=self._folder_of(container),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=PATIENCE,
        )
        both = f"{container}: {shlex.join(map(str, result.args))}:\n{result.stdout}{result.stderr}"
        assert result.returncode == code and "permission denied" not in both, both
        return result.stdout + result.stderr if code else result.stdout

    def waljet(self, service: str, arguments: str, code: int = 0) -> str:
        """Runs a command of an operator, with the role and the user of the service's process."""
        return self.run(f"{service}-waljet", "waljet", *shlex.split(arguments), code=code)

    def start_waljet(self, service: str, **variables: str) -> Process:
        """Starts a process with a page of its own, and waits until it works or stands by."""
        page = f"127.0.0.1:{free_port()}"
        process = self.start(f"{service}-waljet", WALJET_ADMIN__LISTEN=page, **variables)
        process.wait_until("to be ready", lambda: answers(f"http://{page}/readyz?standby=ok"))
        self.pages[service] = page
        return process

    def page(self, service: str) -> Mapping[str, Any] | None:
        """Returns what the status page shows, unless it does not answer."""
        body = body_of(f"http://{self.pages[service]}/overview", PATIENCE_WITH_A_PAGE)
        return json.loads(body) if body else None

    def problems(self) -> str:
        """For the message of a test that fails."""
        return "\n".join(f"the page of {name}: {(self.page(name) or {}).get('problems')}" for name in SERVICES)

    def command_of(self, container: str) -> tuple[str, ...]:
        entry_point = ["waljet"] if container.endswith(("-init", "-waljet")) else []
        return *entry_point, *self._containers[container].command

    def _folder_of(self, container: str) -> Path:
        return self.folder / container.partition("-")[0]

    def _variables_of(self, container: str) -> dict[str, str]:
        variables = {
            "PATH": f"{program('WALJET_PROGRAM').parent}{os.pathsep}{search_path()}",
            "PYTHONPATH": str(CLIENTS / "python/src"),
        }
        if page := self.pages.get(container.partition("-")[0]):
            variables |= {"WALJET_ADMIN__LISTEN": page, "WALJET_NATS__REPLICAS": str(self._brokers)}
        return variables | self._containers[container].variables

    def _start_database(self, service: str, standby: Standby) -> Database:
        container = containers(self.folder / "docker-compose.yml")[f"{service}-db"]
        name, settings = container.variables["POSTGRES_DB"], container.command[2::2]
        database = Database(self._logs / f"{service}-db", name, settings, standby, self._cleanup)
        database.sql((self.folder / service / "schema.sql").read_text())
        return database

    def _with_local_addresses(self, file: Path) -> str:
        text = file.read_text().replace("receiver:8099", self.receiver_address)
        text = re.sub(r"allow_networks = .*", 'allow_networks = ["127.0.0.1/32"]', text)
        for service, database in self.databases.items():
            text = text.replace(f"{service}-db:5432", database.hosts if file.suffix == ".toml" else database.address)
        return text.replace("nats://nats:4222", self.nats.url)


def _compile_shipping(folder: Path) -> None:
    """Stands for `npm install` and `tsc`. The packages are those of the library's tests, in the same versions."""
    tools = CLIENTS / "typescript"
    wanted, installed = (json.loads((where / "package.json").read_text()) for where in (folder, tools))
    assert (wanted["dependencies"] | wanted["devDependencies"]).items() <= installed["devDependencies"].items()
    (folder / "node_modules").mkdir()
    (folder / "node_modules/waljet").symlink_to(tools)
    for package in "pg", "@types":
        (folder / "node_modules" / package).symlink_to(tools / "node_modules" / package)
    subprocess.run([tools / "node_modules/.bin/tsc"], cwd=folder, check=True)


@contextlib.contextmanager
def founded(*, brokers: int = 1, standby: Standby = Standby.NONE) -> Iterator[Company]:
    """Only the servers and the receiver of webhooks run."""
    with temporary_folder() as folder, contextlib.ExitStack() as cleanup:
        yield Company(folder, brokers, standby, cleanup)
