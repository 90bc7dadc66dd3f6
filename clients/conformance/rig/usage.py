"""What a process has used, as Linux counts it."""

import contextlib
import os
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path


def cpu_seconds(pid: int) -> float:
    """Returns 0 for a process that has ended."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return 0
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def peak_mebibytes(pid: int) -> float:
    return int(Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0]) / 1024


@contextlib.contextmanager
def folder_sizes(parent: Path, pattern: str) -> Iterator[list[int]]:
    """Takes samples of the bytes that each matching folder has on its disk."""
    sizes: list[int] = []
    has_ended = threading.Event()

    def sample() -> None:
        while not has_ended.wait(0.05):
            for folder in parent.glob(pattern):
                with contextlib.suppress(FileNotFoundError):
                    sizes.append(sum(file.stat().st_blocks * 512 for file in folder.rglob("*")))

    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(sample)
        try:
            yield sizes
        finally:
            has_ended.set()
            running.result()
