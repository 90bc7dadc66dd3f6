"""A terminal outside of the checkout, into which somebody types the examples of a page."""

import contextlib
import re
from collections.abc import Mapping
from pathlib import Path

import psycopg

from .process import Process, wait_for

# What differs between two runs: times, ids, LSNs, the cluster's identifier, and the padding of columns.
VARYING = re.compile(r"[\d-]{10}T[\d:.]+Z|[\da-f-]{36}|\b[\dA-F]+/[\dA-F]+\b|\d{18,}| +")


class Terminal:
    def __init__(self, folder: Path, variables: Mapping[str, str], cleanup: contextlib.ExitStack) -> None:
        folder.mkdir(exist_ok=True)
        self.folder, self._variables, self._cleanup = folder, dict(variables), cleanup
        self._jobs: list[Process] = []
        self._earlier_lines = 0

    def follow(self, page: str) -> None:
        """Runs commands and SQL, saves each program under the name in its first line, and compares each output."""
        for language, code in re.findall(r"```(\w+)\n(.*?)```", page, re.DOTALL):
            match language:
                case "sh":
                    self._earlier_lines = len(self.lines())
                    for command in code.splitlines():
                        self.enter(command)
                case "sql":
                    with psycopg.connect(self._variables["DATABASE_URL"], autocommit=True) as connection:
                        for statement in code.split(";\n"):
                            connection.execute(statement)
                case "text":
                    self.expect(code)
                case _:
                    (self.folder / code.split()[1]).write_text(code)

    def enter(self, command: str) -> None:
        if command.startswith("export "):
            self._variables.update(re.findall(r"(\w+)=(\S+)", command))
        elif command.endswith(" &") or command.startswith("waljet dev"):
            self._jobs.append(self._start(f"exec {command.removesuffix(' &')}"))
        else:
            assert self._start(command).wait() == 0, "\n".join([command, *self.lines()])

    def expect(self, shown: str) -> None:
        """Waits until these lines have followed the last block of commands, in this order."""
        wanted = [VARYING.sub(" ", line) for line in shown.splitlines()]

        def is_printed() -> bool:
            assert all(job.exit_code is None for job in self._jobs), "a program has ended"
            printed = (VARYING.sub(" ", line) for line in self.lines()[self._earlier_lines :])
            return all(line in printed for line in wanted)

        try:
            wait_for(f"this output:\n{shown}", is_printed)
        except AssertionError as error:
            error.add_note("\n".join(["The terminal shows:", *self.lines()]))
            raise

    def lines(self) -> list[str]:
        screen = self.folder / "screen.log"
        return screen.read_text().splitlines() if screen.exists() else []

    def stop_jobs(self) -> None:
        while self._jobs:
            self._jobs.pop().stop()

    def _start(self, command: str) -> Process:
        process = Process(self.folder / "screen", ["/bin/sh", "-c", f"exec >&2\n{command}"], variables=self._variables)
        self._cleanup.callback(process.stop)
        return process
