"""The page on installing: nats-server, and the libraries. A git URL gives the last commit, not the working tree."""

import contextlib
import json
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest
from rig.go import GIT_SETTINGS, Module
from rig.process import Process, environment, free_port
from rig.programs import CLIENTS, UNAVAILABLE, UV
from rig.servers import Postgres, program, temporary_folder
from rig.terminal import Terminal

ROOT = CLIENTS.parent
PAGE = (ROOT / "docs/reference/install.md").read_text()
SOURCES = {"CLONE": str(ROOT), "REPO": f"file://localhost{ROOT}"}

each_source = pytest.mark.parametrize("source", SOURCES)


@pytest.fixture(scope="module")
def postgres() -> Iterator[Postgres]:
    with temporary_folder() as folder:
        postgres = Postgres(folder, program("WALJET_PG_BIN"), "wal_level=replica", from_template=True)
        yield postgres
        postgres.crash()


@pytest.fixture
def variables(postgres: Postgres, tmp_path: Path) -> dict[str, str]:
    """They name an empty database."""
    with psycopg.connect(postgres.url(), autocommit=True) as connection:
        connection.execute(f"CREATE DATABASE {tmp_path.name}".encode())
    return {"DATABASE_URL": postgres.url(database=tmp_path.name), "WALJET_ADMIN__LISTEN": "off"}


@pytest.mark.parametrize("command", ["dev", "serve"])
def test_nats_server_comes_from_the_package_then_from_the_system_and_else_a_hint_installs_it(
    command: str, variables: dict[str, str], tmp_path: Path
) -> None:
    waljet = tmp_path / "package/bin/waljet"
    waljet.parent.mkdir(parents=True)
    shutil.copy(program("WALJET_PROGRAM"), waljet)
    options = [f"--nats-port={free_port()}"] if command == "dev" else []
    variables |= {"PATH": str(tmp_path / "usr/bin"), "WALJET_LOG__FORMAT": "text"}

    def failure() -> str:
        process = Process(tmp_path / command, [waljet, command, *options], variables=variables)
        assert process.wait() == 1
        return process.log.read_text().rpartition("error: ")[2]

    assert re.search(r"^hint: .* run: (sudo )?(apt-get|apk|brew|curl) .*nats-server$", failure(), re.MULTILINE)
    # Each place comes before those that have a server already.
    for place in "usr/sbin", "usr/bin", "package/bin", "package/libexec/waljet":
        server = tmp_path / place / "nats-server"
        server.parent.mkdir(parents=True, exist_ok=True)
        server.write_text(f"#!/bin/sh\necho started from {place} >&2\n")
        server.chmod(0o755)
        assert f"started from {place}" in failure()
    # It is large, and pytest keeps the folders of its last runs.
    waljet.unlink()


def test_the_manifest_for_git_urls_repeats_that_of_the_library() -> None:
    top, library = (json.loads((folder / "package.json").read_text()) for folder in (ROOT, CLIENTS / "typescript"))
    assert top["devDependencies"].items() <= library["devDependencies"].items()
    for key in (top.keys() | library.keys()) - {"//", "keywords", "scripts", "devDependencies"}:
        assert top.get(key) == library.get(key), f"copy {key} from clients/typescript/package.json to package.json"


def test_docker_is_given_the_library_that_the_image_of_a_service_installs() -> None:
    [library] = re.findall(r"COPY --from=sources (\w\S+)", (ROOT / "examples/serve/Dockerfile").read_text())
    assert f"!{library}" in (ROOT / ".dockerignore").read_text().splitlines()


def command_of(installer: str, source: str) -> str:
    [command] = [line for line in PAGE.splitlines() if line.startswith(f"{installer} ") and source in line]
    return command


def run(folder: Path, *commands: str) -> None:
    subprocess.run(["sh", "-ec", "\n".join(commands)], cwd=folder, env=environment() | SOURCES, check=True)


@pytest.mark.long
@each_source
@pytest.mark.parametrize("installer", ["pip", "uv"])
def test_one_command_installs_the_library_for_python(installer: str, source: str, tmp_path: Path) -> None:
    project = [f"'{sys.executable}' -m venv .venv", ". .venv/bin/activate"]
    if installer == "uv":
        # Like pip, it then trusts the authorities of this machine.
        project += [f"pip install {UV}", "export UV_SYSTEM_CERTS=1", "uv init --bare --name shop"]
    run(tmp_path, *project, command_of(installer, source), "python -c 'import waljet.psycopg; waljet.schema()'")


@pytest.mark.long
@each_source
@pytest.mark.usefixtures("node")
def test_one_command_installs_the_library_for_node(source: str, variables: dict[str, str], tmp_path: Path) -> None:
    # A teammate has only the lock file.
    run(tmp_path, "npm init --yes", f"{command_of('npm', source)} pg", "npm ci", "node --require waljet/testing -e ''")
    for file in "outbox.prisma", "LICENSE-MIT", "dist/cjs/package.json", "dist/drizzle.d.ts":
        assert (tmp_path / "node_modules/waljet" / file).exists()
    shutil.copy(ROOT / "examples/shop.mjs", tmp_path)
    variables["PATH"] = f"{program('WALJET_NATS_SERVER').parent}:{environment()['PATH']}"
    with contextlib.ExitStack() as cleanup:
        terminal = Terminal(tmp_path, variables, cleanup)
        terminal.enter(f"'{program('WALJET_PROGRAM')}' dev --nats-port={free_port()} -- node shop.mjs &")
        terminal.expect("invoice for order 1")


@pytest.mark.long
@each_source
def test_one_command_installs_the_library_for_go(source: str, tmp_path: Path) -> None:
    if subprocess.run([CLIENTS / "go/run", "path"]).returncode == UNAVAILABLE:
        pytest.skip("there is no Go")
    settings = tmp_path / "gitconfig"
    settings.write_text(GIT_SETTINGS.format(url=ROOT.as_uri()))
    server = {"REPO": "https://git.invalid/waljet.git", "GOPRIVATE": "git.invalid", "GIT_CONFIG_GLOBAL": str(settings)}
    shop = Module(tmp_path / "shop", SOURCES | server)
    shop.write("shop.go", 'package shop\n\nimport _ "example.com/waljet/waljetpgx"\n')
    shop.run(f"{command_of('go', source)}\ngo mod tidy\ngo build")
