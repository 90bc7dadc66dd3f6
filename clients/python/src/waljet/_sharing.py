"""What the running workers of one process share: an adapter, or the pool behind several adapters."""

import os

from ._adapter import Adapter, PoolUsage
from ._settings import Settings

# The key is the id of the value. The workers may run in different threads, so the readers make a copy.
_running: dict[int, Settings] = {}


def add(worker: Settings) -> None:
    _running[id(worker)] = worker


def remove(worker: Settings) -> None:
    _running.pop(id(worker), None)


def is_in_use(database: Adapter) -> bool:
    return any(worker.database is database for worker in _running.copy().values())


def warning_about_pool(database: Adapter) -> str | None:
    """Returns a warning if the pool of this adapter is too small for all running workers that use it."""
    usage = database.pool_usage()
    if usage is None:
        return None
    users = [worker for worker in _running.copy().values() if worker.database is database or _uses(worker, usage)]
    concurrency = sum(worker.concurrency for worker in users)
    if concurrency <= usage.size:
        return None
    together = f" for {', '.join(worker.name for worker in users)} together" if len(users) > 1 else ""
    return (
        f"the pool has {usage.size} connections, but concurrency is {concurrency}{together}, so handlers will wait; "
        "enlarge the pool, or lower concurrency"
    )


def _uses(worker: Settings, usage: PoolUsage) -> bool:
    own = worker.database.pool_usage()
    return own is not None and own.pool is not None and own.pool is usage.pool


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_running.clear)
