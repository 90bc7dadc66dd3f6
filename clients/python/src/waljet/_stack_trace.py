"""The stack trace of a failed attempt. If it is too long for the protocol, the frames of libraries go first."""

import os
import sysconfig
import traceback
from contextlib import suppress
from typing import NamedTuple

from ._errors import causes, describe

# The most characters, as the protocol says, and how many of them the texts of the errors may take.
LONGEST_STACK = 4000
LONGEST_TEXTS = 1500

GAP = "  ...\n"
FOLDERS_OF_LIBRARIES = sysconfig.get_path("stdlib") + os.sep, os.path.dirname(__file__) + os.sep


class _Part(NamedTuple):
    text: str
    is_of_library: bool = False
    # The distance from the nearer end of its traceback. If the service is an installed package, only that tells its
    # handler from the frames of libraries.
    depth: int = -1


def stack_trace(error: BaseException) -> str:
    """Returns where the error and its causes were raised, in the order of Python's own traceback.

    It has the texts of `describe`, because those of Pydantic quote the payload.
    """
    parts: list[_Part] = []
    with suppress(BaseException):
        chain = list(causes(error))
        for cause in chain:
            text = describe(cause)[: LONGEST_TEXTS // len(chain)] + ("\n\nwhich has caused:\n" if parts else "")
            parts[:0] = [*_frames(cause), _Part(text)]
    return _fitted(parts).encode(errors="replace").decode()


def _frames(error: BaseException) -> list[_Part]:
    frames = traceback.extract_tb(error.__traceback__)
    return [
        _Part(frames.format_frame_summary(frame), _is_library(frame.filename), min(n, len(frames) - 1 - n))
        for n, frame in enumerate(frames)
    ]


def _is_library(file: str) -> bool:
    return file.startswith(FOLDERS_OF_LIBRARIES) or "site-packages" in file or "dist-packages" in file


def _fitted(parts: list[_Part]) -> str:
    room, kept = LONGEST_STACK - len(GAP), set[int]()
    for n, part in sorted(enumerate(parts), key=lambda item: (item[1].is_of_library, item[1].depth)):
        if len(part.text + GAP) <= room:
            room -= len(part.text + GAP)
            kept.add(n)
    return "".join(part.text if n in kept else GAP for n, part in enumerate(parts) if n == 0 or {n - 1, n} & kept)
