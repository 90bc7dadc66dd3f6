"""The files of a release and of the image, with the program of this run. The image is checked without Docker."""

import json
import os
import re
import runpy
import subprocess
from pathlib import Path

import pytest
from rig.process import environment
from rig.programs import CLIENTS, UNAVAILABLE
from rig.servers import program

ROOT = CLIENTS.parent
LICENCES = {
    "LICENSE-APACHE",
    "LICENSE-MIT",
    "LICENSE-nats-server",
    "LICENSES-THIRD-PARTY.txt",
    "LICENSES-nats-server-THIRD-PARTY.txt",
}


@pytest.fixture
def go() -> None:
    if subprocess.run([CLIENTS / "go/run", "path"]).returncode == UNAVAILABLE:
        pytest.skip("nats-server needs Go")


def check_contents(nats_server: Path, documents: Path) -> None:
    tested = subprocess.check_output([program("WALJET_NATS_SERVER"), "--version"], text=True)
    assert subprocess.check_output([nats_server, "--version"], text=True) == tested
    assert {file.name for file in documents.glob("LICENSE*")} == LICENCES
    assert "musl as a whole is licensed" in (documents / "LICENSES-THIRD-PARTY.txt").read_text()
    assert "musl" in [part["name"] for part in json.loads((documents / "waljet.cdx.json").read_text())["components"]]


@pytest.mark.long
@pytest.mark.usefixtures("go", "node")
def test_the_archive_for_servers_has_nats_server_and_all_licences(tmp_path: Path) -> None:
    subprocess.run([ROOT / "deploy/release", tmp_path, program("WALJET_PROGRAM")], env=environment(), check=True)
    [archive] = tmp_path.glob("waljet-[0-9]*-linux-*.tar.gz")
    subprocess.run(["tar", "-xzf", archive], cwd=tmp_path, check=True)
    folder = tmp_path / archive.name.removesuffix(".tar.gz")
    check_contents(folder / "nats-server", folder)


@pytest.mark.long
@pytest.mark.usefixtures("go")
def test_the_steps_of_the_dockerfile_fill_the_image_from_what_docker_is_given(tmp_path: Path) -> None:
    """Each stage runs in a folder with only the files that it copies. The compiler's work is left out."""
    given = re.findall(r"^!(.*)", (ROOT / ".dockerignore").read_text(), re.MULTILINE)
    *stages, last = (ROOT / "Dockerfile").read_text().replace("\\\n", "").split("\nFROM ")[1:]
    image = tmp_path / "image"
    for stage in stages:
        [name] = re.findall(r" AS (\S+)\n", stage)
        assert f"\nCOPY --from={name} /out/ /\n" in last
        work = tmp_path / name
        for sources, target in re.findall(r"^COPY (.*) (\S+)$", stage, re.MULTILINE):
            for source in given if sources == "." else sources.split():
                assert source in given
                copy = work / source if sources == "." else work / target / Path(source).name
                copy.parent.mkdir(parents=True, exist_ok=True)
                subprocess.run(["cp", "-R", ROOT / source, copy], check=True)
        commands = re.findall(r"^RUN (?:--mount=\S+ +)*(.*)", stage, re.MULTILINE)[-1]
        commands = commands.replace("/out/", f"{image}/").replace("deploy/program", 'install -D "$PROGRAM"')
        variables = environment() | {"PROGRAM": str(program("WALJET_PROGRAM"))}
        subprocess.run(["sh", "-ec", commands], cwd=work, env=variables, check=True)

    assert os.access(image / "usr/bin/waljet", os.X_OK)
    assert (image / "tmp").stat().st_mode & 0o7777 == 0o1777
    check_contents(image / "usr/libexec/waljet/nats-server", image / "usr/share/doc/waljet")


def test_one_service_of_the_compose_file_builds_the_image() -> None:
    # A key in the shared block has more indentation, and would count for each service that inherits it.
    text = (ROOT / "docker-compose.yml").read_text()
    assert re.findall(r"^ *build:", text, re.MULTILINE) == ["    build:"]
    assert not re.search(r"^  \S+:\s+&", text, re.MULTILINE), "another service could inherit the build"


@pytest.mark.parametrize(("option", "reason"), [("-pie", "is not linked statically"), ("-static", "has glibc in it")])
def test_a_program_with_glibc_is_not_released(option: str, reason: str, tmp_path: Path) -> None:
    source = '#include <netdb.h>\nint main(void) { struct addrinfo *to; return getaddrinfo("db", 0, 0, &to); }\n'
    source += "#ifndef __GLIBC__\n#error\n#endif\n"
    if subprocess.run(["cc", "-x", "c", option, "-o", tmp_path / "program", "-"], input=source, text=True).returncode:
        pytest.skip(f"cc cannot link with glibc and {option}")
    checked = subprocess.run([ROOT / ".ci/any-linux", tmp_path / "program"], capture_output=True, text=True)
    assert checked.returncode == 1
    assert reason in checked.stderr


@pytest.mark.usefixtures("node")
def test_a_lock_file_from_a_mac_works_on_linux(tmp_path: Path) -> None:
    pages = [ROOT / "README.md", *ROOT.glob("docs/**/*.md")]
    commands = {
        line for page in pages for line in re.findall(r"npm install [^`\n]*waljet-bin[^`\n]*", page.read_text())
    }
    # All pages have the same command.
    [install] = commands
    [version] = re.findall(r"waljet-bin-([\d.]+)-", install)
    binaries = runpy.run_path(str(ROOT / "deploy/binaries"))

    def pack(*system: str) -> None:
        program = " ".join(system).encode()
        contents = binaries["Contents"](version, binaries["MACHINES"][system], program, b"", {}, b"")
        binaries["write_npm_archive"](tmp_path, contents)

    def npm(command: str, system: str, cpu: str) -> str | None:
        """Returns the system whose program is installed afterwards."""
        variables = {"npm_config_os": system, "npm_config_cpu": cpu, "npm_config_offline": "true"}
        variables["npm_config_cache"] = str(tmp_path / "cache")
        subprocess.run(command, shell=True, cwd=tmp_path, env=environment() | variables, check=True)
        installed = tmp_path / "node_modules/.bin/waljet"
        return installed.read_text() if installed.exists() else None

    (tmp_path / "package.json").write_text("{}")
    pack("Darwin", "arm64")
    assert npm(install, "darwin", "arm64") == "Darwin arm64"
    assert npm("npm ci", "linux", "x64") is None
    pack("Linux", "x86_64")
    pack("Linux", "aarch64")
    assert npm(install, "darwin", "arm64") == "Darwin arm64"
    assert npm("npm ci", "linux", "x64") == "Linux x86_64"
    assert npm("npm ci", "linux", "arm64") == "Linux aarch64"
