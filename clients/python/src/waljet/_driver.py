"""What the adapters need to know about a connection of psycopg 3, psycopg2 or asyncpg, without importing these."""

import os
import socket
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

# The states of a transaction in libpq.
IDLE, ACTIVE, IN_TRANSACTION, FAILED = 0, 1, 2, 3


def has_several_hosts(options: Mapping[str, Any]) -> bool:
    hosts = options.get("host") or options.get("hostaddr") or os.environ.get("PGHOST", "")
    return len(hosts) > 1 if isinstance(hosts, list | tuple) else "," in str(hosts)


def for_primary(options: Mapping[str, Any]) -> dict[str, Any] | None:
    """Returns the options to try first, if the driver would take the first of several hosts even if it is a standby.

    If that fails, use the given ones: the role may be read-only until the service has prepared its connection.
    """
    if not has_several_hosts(options) or options.get("target_session_attrs") or "PGTARGETSESSIONATTRS" in os.environ:
        return None
    return {**options, "target_session_attrs": "read-write"}


def is_asyncpg(driver: Any) -> bool:
    return hasattr(driver, "is_in_transaction")


def is_outside_of_transaction(driver: Any) -> bool:
    """Returns whether the connection is open, and has no transaction."""
    if is_asyncpg(driver):
        return not driver.is_closed() and not driver.is_in_transaction()
    return hasattr(driver, "info") and bool(driver.info.transaction_status == IDLE)


def transaction_state(driver: Any) -> int | None:
    """Returns one of the states of libpq, or None for asyncpg."""
    # Each event asks this. psycopg 3 has the state in `pgconn`, whereas its `info` is a new object each time.
    state = getattr(driver, "pgconn", None) or getattr(driver, "info", None)
    return None if state is None else int(state.transaction_status)


def is_busy(driver: Any) -> bool:
    """Returns whether a statement is running. asyncpg does not say so, but refuses a second statement."""
    return transaction_state(driver) == ACTIVE


def was_closed_on_purpose(driver: Any) -> bool:
    """Returns whether somebody has called its `close`, as opposed to the server or the network ending it."""
    if is_asyncpg(driver):
        return False
    if hasattr(driver, "broken"):
        return bool(driver.closed and not driver.broken)
    # psycopg2 has 2 for a connection that broke.
    return bool(getattr(driver, "closed", 0) == 1)


def cut(driver: Any) -> None:
    """Ends the connection under a thread or coroutine that may be waiting for it, which then gets an error.

    `close` of libpq would free memory that the other thread still uses. So this only shuts the socket down.
    """
    # Each driver has its own error for a connection that is closed already.
    with suppress(Exception):
        if is_asyncpg(driver):
            driver.terminate()
        else:
            with socket.socket(fileno=socket.dup(driver.fileno())) as duplicate:
                duplicate.shutdown(socket.SHUT_RDWR)
