"""`waljet dev` with a nats-server of its own."""

import contextlib
from collections.abc import Mapping
from pathlib import Path

from .process import Process, free_port
from .servers import program


def start_dev(waljet: Path, folder: Path, variables: Mapping[str, str], cleanup: contextlib.ExitStack) -> Process:
    """Returns when it is ready. Its nats-server gets a free port, unless `variables` has a NATS_URL."""
    defaults = {
        "PATH": str(program("WALJET_NATS_SERVER").parent),
        "NATS_URL": f"nats://127.0.0.1:{free_port()}",
        "WALJET_ADMIN__LISTEN": "off",
    }
    dev = Process(folder / "dev", [waljet, "dev"], variables=defaults | dict(variables))
    cleanup.callback(dev.kill)
    dev.wait_until("to be ready", lambda: "NATS_URL=" in dev.out.read_text())
    return dev
