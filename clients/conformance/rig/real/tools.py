"""Fetches programs into the cache folder of `tools.sh`, and skips the test if one cannot be had."""

import fcntl
import getpass
import os
import shlex
import subprocess
import sys
import tempfile
import zlib
from collections.abc import Callable
from pathlib import Path

import pytest

from ..process import server_user
from ..servers import program

REQUIREMENTS = Path(__file__).with_name("requirements.txt")


def postgres_with(*tools: str) -> Path:
    binaries = program("WALJET_PG_BIN")
    if missing := [tool for tool in tools if not (binaries / tool).exists()]:
        pytest.skip(f"this PostgreSQL has no {', '.join(missing)}")
    return binaries


def from_debian(package: str, path: str) -> Path:
    """Unpacks the package with the libraries that the machine lacks. Returns a script that starts its program."""
    folder = _cache() / f"{package}-apt"

    def unpack(root: Path) -> None:
        for archive in _download(package, root.parent):
            _run("dpkg", "--extract", archive, root)
        libraries = ":".join(str(folder / found.relative_to(root)) for found in root.glob("**/lib/*-linux-*"))
        _write_script(root / "run", f"LD_LIBRARY_PATH={libraries}", str(folder / path))

    return _fetched(package, folder, unpack) / "run"


def patroni(module: str) -> Path:
    """Returns a script that starts `patroni` or `patronictl`."""
    python, version = _python_of_servers()
    folder = _cache() / f"patroni-{zlib.crc32(f'{python} {version} {REQUIREMENTS.read_text()}'.encode())}"

    def install(root: Path) -> None:
        _run(sys.executable, "-m", "pip", "--python", python, "install", "--target", root, "-r", REQUIREMENTS)
        for name in "patroni", "patronictl":
            _write_script(root / f"run-{name}", f"PYTHONPATH={folder}", python, str(folder / "bin" / name))

    return _fetched("Patroni", folder, install) / f"run-{module}"


def _cache() -> Path:
    caches = "/var/cache" if os.geteuid() == 0 else os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache"
    return Path(os.environ.get("WALJET_TOOLS") or Path(caches, "waljet")).absolute()


def _fetched(name: str, folder: Path, fill: Callable[[Path], None]) -> Path:
    """The folder gets its name when it is complete, so that an interrupted run leaves nothing half done."""
    folder.parent.mkdir(parents=True, exist_ok=True)
    with folder.with_name(f".{folder.name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not folder.exists():
            with tempfile.TemporaryDirectory(prefix=".stage.", dir=folder.parent) as stage:
                try:
                    fill(Path(stage, "root"))
                except OSError as error:
                    pytest.skip(f"{name} could not be fetched: {error}")
                Path(stage, "root").rename(folder)
    return folder


def _download(package: str, stage: Path) -> list[Path]:
    for name in "archives", "lists":
        (stage / name / "partial").mkdir(parents=True)
    apt = ["apt-get", "-qq", f"-oDir::Cache={stage}", "-oDebug::NoLocking=true"]
    apt += [f"-oAPT::Sandbox::User={getpass.getuser()}"]
    download = ["install", "--download-only", "--reinstall", "--no-install-recommends", package]
    try:
        _run(*apt, *download)
    except OSError:
        # The machine's lists of packages may be missing or too old.
        apt += [f"-oDir::State::Lists={stage}/lists"]
        _run(*apt, "update")
        _run(*apt, *download)
    return sorted(stage.glob("archives/*.deb"))


def _python_of_servers() -> tuple[str, str]:
    """Returns its path and version. The Python of the tests may be in root's home, which other users cannot enter."""
    user = server_user()
    for python in os.path.realpath(sys.executable), "/usr/bin/python3":
        try:
            return python, subprocess.check_output([python, "-V"], user=user.pw_uid if user else None, text=True)
        except OSError:
            continue
    pytest.skip("there is no Python that the user of the servers can run")


def _write_script(file: Path, *words: str) -> None:
    file.write_text(f'#!/bin/sh\nexec env {shlex.join(words)} "$@"\n')
    file.chmod(0o755)


def _run(*command: str | Path) -> None:
    result = subprocess.run(command, capture_output=True, text=True)
    if result.returncode:
        raise OSError(result.stderr.strip().rpartition("\n")[2])
