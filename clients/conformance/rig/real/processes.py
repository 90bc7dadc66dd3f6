"""Commands of the servers' user, and the sudden end of a machine's processes."""

import contextlib
import os
import signal
from pathlib import Path

from ..process import Process, server_user, wait_for
from ..year.cluster import children_of


def make_home(folder: Path) -> Path:
    """Creates a folder in which the servers' user can write."""
    folder.mkdir()
    if user := server_user():
        os.chown(folder, user.pw_uid, user.pw_gid)
    return folder


def administer(name: Path, *command: str | Path) -> None:
    process = Process(name, command, user=server_user(), variables={"HOME": str(name.parent)})
    assert process.wait() == 0, process.out.read_text() + process.log.read_text()


def kill_at_once(*roots: int) -> None:
    """Freezes these processes and their descendants before it kills them, so that none sees the end of another."""
    frozen: list[int] = []
    generation = list(roots)
    while generation:
        _signal(generation, signal.SIGSTOP)
        frozen += generation
        generation = list(children_of(*generation))
    _signal(frozen[::-1], signal.SIGKILL)
    wait_for("the processes to end", lambda: not any(Path(f"/proc/{pid}/cwd").exists() for pid in frozen))


def _signal(pids: list[int], number: signal.Signals) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)
