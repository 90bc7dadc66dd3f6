"""Earlier releases. Each comes from the history of this repository, and is built once."""

import fcntl
import os
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path

import pytest

from .process import environment
from .programs import CLIENTS

# The only release that can run beside today's, or be rolled back to.
PREVIOUS = "0.8.0"
# An older release only writes data that today's release has to open.
COMMITS = {"0.4.0": "0621d164", PREVIOUS: "7ac11810"}


@dataclass(frozen=True)
class Release:
    program: Path
    clients: Path


def built(version: str) -> Release:
    """A variable such as WALJET_PROGRAM_0_8_0 can name the program."""
    tree = _sources(version)
    if given := os.environ.get(f"WALJET_PROGRAM_{version.replace('.', '_')}"):
        return Release(Path(given).absolute(), tree / "clients")
    build = ["cargo", "build", "--locked", "--package=waljet", "--bin=waljet", "--target-dir=target"]
    subprocess.run(build, cwd=tree, env=environment(), check=True)
    return Release(tree / "target/debug/waljet", tree / "clients")


def _sources(version: str) -> Path:
    """Without the commit, the test is skipped."""
    root, commit = CLIENTS.parent, COMMITS[version]
    if not _is_in_history(commit):
        pytest.skip(f"the history of this repository does not have {commit}")
    tree = root / os.environ.get("CARGO_TARGET_DIR", "target") / f"waljet-{commit}"
    _unpack(commit, tree)
    return tree


def _unpack(commit: str, tree: Path) -> None:
    """Several tests may ask for it at once."""
    tree.parent.mkdir(parents=True, exist_ok=True)
    with tree.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (tree / "complete").exists():
            shutil.rmtree(tree, ignore_errors=True)
            tree.mkdir()
            archive = subprocess.check_output(["git", "archive", commit], cwd=CLIENTS.parent)
            subprocess.run(["tar", "-x"], input=archive, cwd=tree, check=True)
            (tree / "complete").touch()


def _is_in_history(commit: str) -> bool:
    """A shallow clone or an archive of the sources does not have it."""
    command = ["git", "cat-file", "-e", f"{commit}^{{commit}}"]
    return bool(shutil.which("git")) and subprocess.run(command, cwd=CLIENTS, capture_output=True).returncode == 0
