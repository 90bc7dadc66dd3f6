"""Finds the NATS server of a `waljet dev` that runs in the worker's folder, or in a folder above it."""

import json
from contextlib import suppress
from pathlib import Path

# `waljet dev` removes this file when it ends.
SETTINGS = ".waljet/settings.json"


def nats_of_dev() -> tuple[str, Path] | None:
    """Returns the URLs, and the file that has them."""
    # The current folder may have been removed.
    with suppress(OSError):
        here = Path.cwd()
        for file in (folder / SETTINGS for folder in (here, *here.parents)):
            with suppress(OSError, ValueError):
                match json.loads(file.read_bytes()):
                    case {"nats_url": str(urls)} if urls:
                        return urls, file
    return None
