"""A module in Go outside of the checkout, and the shell in which its owner types."""

import contextlib
import itertools
import os
import re
import signal
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from .process import Process, environment
from .programs import CLIENTS

# Seconds. A command may have to fetch and compile a large tool.
COMPILATION = 3600

# Go takes no URL of a file. So git replaces another name with it, and may use no other protocol.
GIT_SETTINGS = """
[url "{url}"]
    insteadOf = https://git.invalid/waljet
    insteadOf = https://git.invalid/waljet.git
[protocol]
    allow = never
[protocol "file"]
    allow = always
"""

_numbers = itertools.count(1)


class Module:
    def __init__(self, folder: Path, variables: Mapping[str, str], programs: Sequence[Path] = ()) -> None:
        """`programs` has further folders for PATH."""
        go = subprocess.check_output([CLIENTS / "go/run", "path"], text=True).strip()
        self.folder = folder
        self._variables = {"PATH": os.pathsep.join([go, *map(str, programs), os.environ["PATH"]]), **variables}
        folder.mkdir()
        self.run("go mod init shop")

    def write_files_of(self, page: str) -> None:
        """Saves each block of Go under the name in its first line."""
        for name, code in re.findall(r"```go\n// (\S+)\n(.*?)```", page, re.DOTALL):
            self.write(name, code)

    def write(self, name: str, text: str) -> None:
        (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
        (self.folder / name).write_text(text)

    def run(self, commands: str) -> None:
        variables = environment() | self._variables
        subprocess.run(["sh", "-ec", commands], cwd=self.folder, env=variables, check=True, timeout=COMPILATION)

    @contextlib.contextmanager
    def started(self, command: str) -> Iterator[Process]:
        name = self.folder / f"process-{next(_numbers)}"
        process = Process(name, ["sh", "-c", f"exec env {command}"], variables=self._variables)
        try:
            yield process
        finally:
            # `waljet dev` then stops its nats-server.
            process.signal(signal.SIGTERM)
            process.wait()
