"""The connection to NATS, which comes back by itself."""

import asyncio
import contextlib
import logging
import os
from collections.abc import Awaitable, Callable, Mapping
from typing import Any
from urllib.parse import unquote, urlsplit

import nats.errors
from nats.aio.client import Client
from nats.aio.msg import Msg

from ._dev import nats_of_dev
from ._errors import WorkerError, describe
from ._log import log

DEFAULTS = {
    "max_reconnect_attempts": -1,
    "reconnect_time_wait": 0.5,
    # The client's own default would notice a frozen server after minutes.
    "ping_interval": 3,
    "max_outstanding_pings": 3,
}


class Broker:
    def __init__(self, name: str, options: str | Mapping[str, Any] | None, receive: Callable[[Msg], Awaitable[None]]):
        given = {"servers": options} if isinstance(options, str) else dict(options or {})
        servers = given.get("servers") or os.environ.get("NATS_URL") or _local_server(name)
        urls = [url.strip() for url in servers.split(",")] if isinstance(servers, str) else servers
        if not given.keys() & {"user", "password", "token"}:
            given |= _common_login(urls)
        # Only a single URL may leave out its port.
        servers = urls[0] if isinstance(servers, str) and len(urls) == 1 else urls
        callbacks = {"error_cb": self._log, "reconnected_cb": self._log_connection}
        self._options: dict[str, Any] = {**DEFAULTS, "name": name, **callbacks, **given, "servers": servers}
        self._name, self._receive = name, receive
        self._client = Client()
        self._inbox = ""
        self._last_error = ""
        self._connecting: asyncio.Task[Any] | None = None

    @property
    def connected(self) -> bool:
        return bool(self._inbox) and self._client.is_connected

    async def stay_connected(self) -> None:
        """Never returns. The client connects again after most errors, but gives up after some, such as a login's."""
        self._connecting = asyncio.current_task()
        while True:
            try:
                await self._client.connect(**self._options)
            except (nats.errors.Error, OSError, TypeError, ValueError) as error:
                # The client repeats what can succeed later.
                raise WorkerError(f"the options for NATS do not work: {describe(error)}") from error
            await self._log_connection()
            inbox = self._client.new_inbox()
            await self._client.subscribe(inbox, cb=self._receive)
            self._inbox = inbox
            while not self._client.is_closed:
                await asyncio.sleep(1)
                if self._client.is_reconnecting:
                    _abort_former_connection(self._client)
            self._client, self._inbox = Client(), ""

    async def send(self, subject: str, body: bytes) -> None:
        try:
            await self._client.publish(subject, body, reply=self._inbox)
        except nats.errors.Error as error:
            await self._log(error)
        else:
            self._last_error = ""

    async def flush(self) -> None:
        with contextlib.suppress(nats.errors.Error, OSError):
            if self.connected:
                await self._client.flush(2)

    async def close(self) -> None:
        """Ends `stay_connected`, and closes the connection, also if it is still being opened."""
        # The client ignores a cancellation that comes while it waits to flush its commands.
        while self._connecting and self._connecting.cancel():
            await asyncio.wait([self._connecting], timeout=0.1)
        # The client raises AssertionError if it has never tried to connect.
        with contextlib.suppress(nats.errors.Error, OSError, AssertionError):
            async with asyncio.timeout(2):
                await self._client.close()

    async def _log(self, error: Exception) -> None:
        if (text := describe(error)) != self._last_error:
            self._last_error = text
            log(logging.WARNING, self._name, f"NATS: {text}; trying again")

    async def _log_connection(self) -> None:
        """It has the level of the errors, because Python prints no lower level by default."""
        if self._last_error:
            self._last_error = ""
            log(logging.WARNING, self._name, "NATS: connected again")


def _abort_former_connection(client: Client) -> None:
    """The client connects again only when that is closed. With TLS, it would wait 30 s for a server that is gone."""
    # No public method does this, and a WebSocket has other attributes.
    transport: Any = getattr(client, "_transport", None)
    with contextlib.suppress(AttributeError):
        if transport._io_writer.is_closing():
            transport._bare_io_writer.transport.abort()


def _local_server(consumer: str) -> str:
    """Returns the server for a worker that names none."""
    if not (found := nats_of_dev()):
        return "nats://127.0.0.1:4222"
    urls, file = found
    log(logging.INFO, consumer, f"uses the NATS server of waljet dev, which {file} names")
    return urls


def _common_login(urls: list[str]) -> dict[str, str]:
    """Returns the login of the URLs as options.

    The client does not decode the login of a URL, and does not use it for the servers that it discovers.
    """
    logins: set[tuple[str, str | None]] = set()
    # The client reports a URL that is wrong.
    with contextlib.suppress(AttributeError, TypeError, ValueError):
        parts = [urlsplit(url if "://" in url else f"nats://{url}") for url in urls]
        logins = {(url.username, url.password) for url in parts if url.username is not None}
    match list(logins):
        case [(user, str(password))]:
            return {"user": unquote(user), "password": unquote(password)}
        case [(token, None)]:
            return {"token": unquote(token)}
    if any(text and unquote(text) != text for login in logins for text in login):
        raise WorkerError(
            "the URLs of NATS have different logins with percent-encoding; expected the same login in all"
        )
    return {}
