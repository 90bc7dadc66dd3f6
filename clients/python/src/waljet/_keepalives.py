"""The settings by which each end of a worker's own connection notices that the other machine has vanished."""

import socket
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from . import _driver
from ._errors import sqlstate

# The name in libpq, the option of the socket, and the value. A user timeout would end a COPY that waits for a lock.
OF_CLIENT = [
    ("keepalives_idle", "TCP_KEEPIDLE", 10),
    ("keepalives_interval", "TCP_KEEPINTVL", 5),
    ("keepalives_count", "TCP_KEEPCNT", 3),
]

# A pooler tells its clients a process id of its own, so its shared sessions get nothing.
# A user timeout would override the operator's keepalives.
OF_SERVER = """SELECT count(set_config(name, wanted, false)) FROM pg_catalog.pg_settings JOIN (VALUES
('tcp_keepalives_idle', '10'), ('tcp_keepalives_interval', '5'), ('tcp_keepalives_count', '4'),
('tcp_user_timeout', '30000')) AS ours (name, wanted) USING (name) WHERE source = 'default' AND pg_backend_pid() = {}
AND (name <> 'tcp_user_timeout' OR NOT EXISTS (
SELECT FROM pg_catalog.pg_settings WHERE name ~ '^tcp_keepalives_' AND source NOT IN ('default', 'session')))"""


def connect_timeout(options: Mapping[str, Any]) -> int:
    """Returns the seconds for each host. After a silent one, the next has to be reached within the time for a claim."""
    return 3 if _driver.has_several_hosts(options) else 10


def libpq_defaults(options: Mapping[str, Any]) -> dict[str, int]:
    return {"connect_timeout": connect_timeout(options)} | {name: value for name, _, value in OF_CLIENT}


def set_on_socket(driver: Any) -> None:
    """For asyncpg, which has no such options."""
    # A unix socket lacks them, and other systems than Linux lack some.
    for _, option, value in OF_CLIENT:
        with suppress(AttributeError, OSError):
            own = driver._transport.get_extra_info("socket")
            own.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), value)
            own.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)


def ask_server(connection: Any, driver: Any, *, is_shared: bool = False) -> None:
    """Takes a new connection of the DB-API, and that of the driver inside it. The server may refuse."""
    pid = driver.get_server_pid() if _driver.is_asyncpg(driver) else driver.info.backend_pid
    # The service's own code may pause for any time in a large result.
    only_keepalives = " AND name <> 'tcp_user_timeout'" if is_shared else ""
    try:
        connection.cursor().execute(OF_SERVER.format(pid) + only_keepalives)
    except Exception as error:
        if not sqlstate(error):
            raise
    connection.commit()


def allow_slow_reading(select: str, timeout: float) -> str:
    """Our `tcp_user_timeout` also ends a handler that pauses for 30 s in a large result. So a long one lifts it."""
    # NULL keeps a value of the operator.
    lift = "CASE current_setting('tcp_user_timeout') WHEN '30000' THEN set_config('tcp_user_timeout', NULL, true) END"
    return f"{select}, {lift}" if timeout > 30 else select
