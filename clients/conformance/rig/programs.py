"""The worker programs that the files `conformance/workers.toml` of clients and crates register."""

import fcntl
import functools
import os
import subprocess
import sys
import tomllib
from dataclasses import dataclass
from pathlib import Path

CLIENTS = Path(__file__).resolve().parents[2]
UNAVAILABLE = 77
# Only long forms install it.
UV = "uv==0.14.1"


@dataclass(frozen=True)
class Program:
    name: str
    folder: Path
    command: tuple[str, ...]
    prepare: tuple[str, ...]
    lacks: frozenset[str]
    is_long: bool
    """Whether only the long form runs it."""

    def obstacle(self) -> str | None:
        """Installs and builds what it needs. Returns why it cannot run on this machine, if so."""
        return _prepare(self.folder, self.prepare) if self.prepare else None


def registered() -> dict[str, Program]:
    return {
        name: Program(
            name,
            file.parent,
            tuple(entry["command"]),
            tuple(entry.get("prepare", ())),
            frozenset(entry.get("lacks", ())),
            entry.get("long", False),
        )
        for folder in (CLIENTS, CLIENTS.with_name("crates"))
        for file in sorted(folder.glob("*/conformance/workers.toml"))
        for name, entry in tomllib.loads(file.read_text()).items()
    }


def available(*, long: bool) -> list[Program]:
    """Returns those of this form of the suite, or those in WALJET_ADAPTERS, that can run on this machine."""
    if names := os.environ.get("WALJET_ADAPTERS"):
        return [registered()[name] for name in names.split(",") if not registered()[name].obstacle()]
    return [program for program in registered().values() if (long or not program.is_long) and not program.obstacle()]


def search_path() -> str:
    """With it, the command `python` is the one that runs the tests."""
    return f"{Path(sys.executable).parent}{os.pathsep}{os.environ.get('PATH', '')}"


@functools.cache
def _prepare(folder: Path, command: tuple[str, ...]) -> str | None:
    # The other processes of pytest would generate the same files.
    with (folder / "workers.toml").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        result = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=1800)
    if result.returncode == UNAVAILABLE:
        return result.stderr.strip().rpartition("\n")[2] or "it cannot be installed"
    assert result.returncode == 0, f"{folder}: {' '.join(command)}:\n{result.stdout}{result.stderr}"
    return None
