"""Cancels the statement of an asynchronous connection of psycopg, also if the server's machine has vanished.

psycopg does that for each cancelled coroutine. But it polls libpq before the socket for the request is connected, and
libpq then blocks the event loop until the kernel gives up.
"""

import asyncio
import sys
from contextlib import suppress
from typing import Any

# What libpq waits for while it connects.
READING, WRITING = 1, 2

# In seconds. The idle connections are discarded only afterwards.
TO_CONNECT, TO_ANSWER = 1.0, 5.0


def replace_cancel(driver: Any) -> None:
    """For a connection that the worker has cut. All other objects stay as they are."""
    psycopg = sys.modules.get("psycopg")
    # Before version 3.2, psycopg has neither the method nor `capabilities`.
    is_affected = psycopg and isinstance(driver, psycopg.AsyncConnection) and hasattr(driver, "cancel_safe")
    if psycopg and is_affected and psycopg.capabilities.has_cancel_safe():
        driver.cancel_safe = lambda **_: _cancel(driver.pgconn.cancel_conn())


async def _cancel(request: Any) -> None:
    loop, state = asyncio.get_running_loop(), WRITING
    request.start()
    while state in (READING, WRITING):
        is_ready, socket = asyncio.Event(), request.socket
        (loop.add_reader if state == READING else loop.add_writer)(socket, is_ready.set)
        try:
            with suppress(TimeoutError):
                await asyncio.wait_for(is_ready.wait(), TO_ANSWER if state == READING else TO_CONNECT)
        finally:
            (loop.remove_reader if state == READING else loop.remove_writer)(socket)
        if not is_ready.is_set():
            return
        state = request.poll()
