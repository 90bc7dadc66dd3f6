"""Fetches programs into the cache folder of `tools.sh`, and skips the test if one cannot be had."""

import fcntl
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
from ..programs import CLIENTS
from ..servers import program

REQUIREMENTS = Path(__file__).with_name("requirements.txt")


def postgres_with(*tools: str) -> Path:
    binaries = program("WALJET_PG_BIN")
    if missing := [tool for tool in tools if not (binaries / tool).exists()]:
        pytest.skip(f"this PostgreSQL has no {', '.join(missing)}")
    return binaries


def from_system(package: str, name: str) -> Path:
    """Returns a script that starts this program of the system's package."""
    try:
        printed = _run(CLIENTS.parent / "tools.sh", "--unpack", package)
    except OSError as error:
        pytest.skip(str(error))
    return Path(printed.strip().removeprefix("WALJET_UNPACKED="), name)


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


def _run(*command: str | Path) -> str:
    result = subprocess.run(command, capture_output=True, text=True)
    if result.returncode:
        raise OSError(result.stderr.strip().rpartition("\n")[2])
    return result.stdout
