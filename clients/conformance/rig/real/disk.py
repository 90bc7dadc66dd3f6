"""An ext4 file system in a file, which can lose all that the kernel has not written yet."""

import contextlib
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from ..process import LIBC, wait_for

CLONE_NEWNS = 0x20000


class Disk:
    def __init__(self, folder: Path, cleanup: contextlib.ExitStack) -> None:
        self.path, self._image = folder / "disk", folder / "disk.img"
        if os.geteuid() != 0:
            pytest.skip("power cuts need root")
        if not shutil.which("mke2fs"):
            pytest.skip("power cuts need mke2fs")
        # In a namespace of its own, the mount and its loop device end with this process, even if it is killed.
        if LIBC.unshare(CLONE_NEWNS) != 0:
            pytest.skip("power cuts need the right to mount a file system")
        _run("mount", "--make-rprivate", "/")
        self.path.mkdir()
        _run("mke2fs", "-q", "-t", "ext4", self._image, "2G")
        try:
            self._mount()
        except subprocess.CalledProcessError:
            pytest.skip("power cuts need a loop device")
        cleanup.callback(self._unmount)

    def write_back(self) -> None:
        _run("sync", "--file-system", self.path)

    def commit_journal(self) -> None:
        """ext4 does this every five seconds, and whenever a program syncs a changed file."""
        (self.path / "synced").touch()
        _run("sync", self.path / "synced")

    def lose_power(self) -> None:
        """Continues on a copy of the device, which lacks what was only in the page cache. No process may use it."""
        copy = self._image.with_suffix(".copy")

        def is_copied_in_one_state() -> bool:
            before = self._image.stat().st_mtime_ns
            _run("cp", "--sparse=always", self._image, copy)
            return self._image.stat().st_mtime_ns == before

        wait_for("a copy of the disk", is_copied_in_one_state)
        self._unmount()
        copy.replace(self._image)
        self._mount()

    def _mount(self) -> None:
        _run("mount", "-o", "loop", self._image, self.path)

    def _unmount(self) -> None:
        _run("umount", "--lazy", self.path)


def _run(*command: str | Path) -> None:
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
