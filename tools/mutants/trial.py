"""Runs the tests that reach a mutant, until one of them fails."""

import os
import re
import resource
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

SETTINGS = {
    "WALJET_SIM_SEEDS": os.environ.get("WALJET_SIM_SEEDS", "8"),
    "PROPTEST_RNG_SEED": "1",
    "PROPTEST_MAX_SHRINK_ITERS": "0",
    "PROPTEST_DISABLE_FAILURE_PERSISTENCE": "1",
    "RUST_BACKTRACE": "0",
    # A function with several bodies needs more stack.
    "RUST_MIN_STACK": str(64 << 20),
}
# Most other tests of these crates start servers, and are about other code.
MODULES = {"jetstream": "read::", "postgres": "in_progress::", "stream": "gap"}
# These tests expect a simulation to go wrong, so their failure would not show that a mutant does harm.
INVERTED = "::the_simulation_"
MOST_TIMEOUTS = 3


@dataclass(frozen=True)
class Run:
    exit_code: int
    cpu_seconds: float
    output: str


@dataclass(frozen=True)
class Test:
    folder: Path
    program: str
    name: str

    def run(self, mutant: str, cpu_seconds: int) -> Run:
        """The limit is on CPU time, which a busy machine does not use up. Only a deadlock needs the clock."""

        def set_limits() -> None:
            resource.setrlimit(resource.RLIMIT_CPU, (cpu_seconds, cpu_seconds))
            resource.setrlimit(resource.RLIMIT_DATA, (4 << 30, 4 << 30))

        # Plain `cargo test` ignores the tests that start a server.
        command = [self.program, "--exact", "--include-ignored", "--nocapture", self.name]
        variables = os.environ | SETTINGS | {"MUTANT": mutant}
        before = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
        with tempfile.TemporaryFile("w+", errors="replace") as output:
            process = subprocess.Popen(command, cwd=self.folder, env=variables, stdout=output, stderr=output, preexec_fn=set_limits)
            # Counting the pauses leaves out the time for which the run was suspended.
            for _ in range(1000 * cpu_seconds):
                if process.poll() is not None:
                    break
                time.sleep(0.01)
            process.kill()
            exit_code = process.wait()
            output.seek(0)
            return Run(exit_code, sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before, output.read())


def tests_of(folder: Path, program: str) -> Iterator[Test]:
    listed = subprocess.check_output([program, "--list", MODULES.get(folder.name, "")], text=True)
    return (Test(folder, program, name) for name in re.findall(r"(?m)^(\S+): test$", listed) if INVERTED not in name)


def run_baseline(tests: list[Test]) -> dict[Test, Run]:
    """Runs the tests without a mutant, and returns the cheapest one first."""
    runs = {test: test.run("", 60) for test in tests}
    if failures := [f"{run.output}mutants: {test.name} fails without a mutant" for test, run in runs.items() if run.exit_code]:
        sys.exit("\n".join(failures))
    return dict(sorted(runs.items(), key=lambda entry: entry[1].cpu_seconds))


def judge(mutant: str, baseline: dict[Test, Run]) -> tuple[str, str]:
    """Returns the outcome and its reason."""
    reaching = [test for test, run in baseline.items() if f"reached mutant {mutant}" in run.output]
    timeouts = []
    for test in reaching:
        limit = 2 + round(4 * baseline[test].cpu_seconds)
        exit_code = test.run(mutant, limit).exit_code
        if -exit_code in (signal.SIGKILL, signal.SIGXCPU):
            timeouts.append(test.name)
            if len(timeouts) == MOST_TIMEOUTS:
                break
        # A failure that does not repeat may have another cause.
        elif exit_code and test.run(mutant, limit).exit_code == exit_code:
            return "caught", test.name
    return ("timeout", timeouts[0]) if timeouts else ("survived", f"{len(reaching)} tests reach its function")
