"""Processes that can be killed and frozen, and that do not outlive the tests."""

import atexit
import contextlib
import ctypes
import functools
import os
import pwd
import re
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path

# No test measures time. This only ends a test that would wait forever.
PATIENCE = 120.0

# The logs of all processes that were started, for the report of a failed test.
LOGS: set[Path] = set()

PR_SET_PDEATHSIG = 1
LIBC = ctypes.CDLL(None)


class Process:
    """A command that can be started again. Its output is appended to `NAME.out` and `NAME.log`."""

    def __init__(
        self,
        name: Path,
        command: Sequence[str | Path],
        *,
        variables: Mapping[str, str] | None = None,
        folder: Path | None = None,
        user: pwd.struct_passwd | None = None,
    ) -> None:
        self.name = name.name
        self.out, self.log = Path(f"{name}.out"), Path(f"{name}.log")
        LOGS.add(self.log)
        self._command, self._folder, self._user = command, folder or name.parent, user
        self._variables = environment() | dict(variables or {})
        self.start()

    def start(self) -> None:
        """Call it in the main thread: Linux kills the process when the thread ends that started it."""
        user = self._user
        with self.out.open("ab") as out, self.log.open("ab") as log:
            self._child = subprocess.Popen(
                self._command,
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=log,
                env=self._variables,
                cwd=self._folder,
                user=user.pw_uid if user else None,
                group=user.pw_gid if user else None,
                # Not a new session: Linux gives each session an equal share of the CPU, which starves other tests.
                process_group=0,
                preexec_fn=lambda: LIBC.prctl(PR_SET_PDEATHSIG, signal.SIGKILL),
            )

    @property
    def pid(self) -> int:
        return self._child.pid

    @property
    def exit_code(self) -> int | None:
        return self._child.poll()

    def signal(self, number: signal.Signals) -> None:
        self._child.send_signal(number)
        if number == signal.SIGSTOP and self.exit_code is None:
            # The other threads continue until one of them has taken the signal, which is late on a busy machine.
            os.waitid(os.P_PID, self.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    def wait(self) -> int:
        return self._child.wait(PATIENCE)

    def stop(self) -> int:
        self.signal(signal.SIGTERM)
        return self.wait()

    def kill(self) -> None:
        self._child.kill()
        self.wait()

    def wait_until(self, what: str, condition: Callable[[], object]) -> None:
        """Waits for the condition, and fails at once if the process ends."""

        def check() -> object:
            assert self.exit_code is None, f"{self.name} ended with {self.exit_code}:\n{self.log.read_text()[-3000:]}"
            return condition()

        wait_for(f"{self.name} {what}", check)


def keep_logs(logs: Iterable[Path]) -> Path | None:
    """Copies logs of the running test to the folder that ./test names, and returns their place."""
    if "TEST_LOGS" not in os.environ:
        return None
    test = os.environ.get("PYTEST_CURRENT_TEST", "no test").rpartition("/test_")[2]
    kept = Path(os.environ["TEST_LOGS"], re.sub(r"[^\w.]+", "-", test, flags=re.ASCII).strip("-")[:200])
    kept.mkdir(parents=True, exist_ok=True)
    for log in logs:
        for file in log, log.with_suffix(".out"):
            with contextlib.suppress(OSError):
                shutil.copy(file, kept / f"{file.parent.name}-{file.name}")
    return kept


# The exit codes of `waljet status`, for a test that reads its report while consumers are starting or stopping.
FLOWING_OR_STUCK = (0, 3)


def is_expected(ended: int, code: int | tuple[int, ...]) -> bool:
    return ended in code if isinstance(code, tuple) else ended == code


def run_patiently[T](arguments: Sequence[str], run: Callable[[], T]) -> T:
    """`waljet status` gives each server 3 s, which a busy machine can exceed. Only then is the command repeated."""
    for _ in range(3):
        result = run()
        if "status" not in arguments or "no response within 3 s" not in str(result):
            break
    return result


def wait_for[T](what: str, condition: Callable[[], T | None], patience: float = PATIENCE) -> T:
    """Returns the first result of the condition that is true."""
    deadline, pause = time.monotonic() + patience, 0.01
    while not (result := condition()):
        assert time.monotonic() < deadline, f"waited {patience:.0f} s for {what}"
        time.sleep(pause)
        pause = min(pause * 1.3, 0.25)
    return result


def environment() -> dict[str, str]:
    """Returns our variables without those that would configure waljet or a driver."""
    return {name: value for name, value in os.environ.items() if not name.startswith(("WALJET_", "PG", "NATS_"))}


def server_user() -> pwd.struct_passwd | None:
    """Returns the user for PostgreSQL and PgBouncer, which refuse to run as root."""
    return pwd.getpwnam("nobody") if os.geteuid() == 0 else None


def free_port() -> int:
    """Returns a port that stays ours while its server is down: a socket is bound to it, but does not listen."""
    holder = socket.socket()
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    holder.bind(("127.0.0.1", 0))
    atexit.register(holder.close)
    return int(holder.getsockname()[1])


@functools.cache
def without_relay() -> dict[str, str]:
    """With these variables, a command finds no relay. At the default port, it could find one of the user."""
    return {"WALJET_ADMIN__LISTEN": f"127.0.0.1:{free_port()}"}


def listens(port: int) -> bool:
    with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port), 1):
        return True
    return False
