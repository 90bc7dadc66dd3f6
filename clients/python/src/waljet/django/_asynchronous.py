"""Runs a handler with `async def` for Django, which has no asynchronous transactions.

The transaction belongs to a thread of the worker, as for a `def`. The handler runs in the worker's event loop, so that
all handlers can share a client such as `httpx.AsyncClient`. asgiref sends its calls of the ORM back to that thread.
"""

import asyncio
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from asgiref.sync import SyncToAsync, async_to_sync, sync_to_async
from django.db import connections

from .. import _watch
from .._errors import UNFINISHED


def run_in_loop(handler: Callable[..., Any], arguments: tuple[object, ...], alias: str) -> object:
    watch = _watch.current()
    has_returned = has_late_statement = False

    async def call() -> object:
        nonlocal has_returned
        task = asyncio.current_task()
        assert task is not None
        with watch.holding(on_interrupt=lambda: task.get_loop().call_soon_threadsafe(task.cancel)):
            result = await handler(*arguments)
        has_returned = True
        # Lets the tasks begin that the handler has created, and waits behind their first statements.
        await asyncio.sleep(0)
        await sync_to_async(lambda: None)()
        return result

    def note_late_statement(execute: Callable[..., Any], *statement: Any) -> Any:
        nonlocal has_late_statement
        try:
            return execute(*statement)
        finally:
            has_late_statement |= has_returned

    with _as_main_loop(watch.loop), connections[alias].execute_wrapper(note_late_statement):
        result = async_to_sync(call)()
    if has_late_statement:
        raise RuntimeError(UNFINISHED)
    return result


@contextmanager
def _as_main_loop(loop: asyncio.AbstractEventLoop | None) -> Iterator[None]:
    """`async_to_sync` makes a new loop for each call, unless it finds one where `sync_to_async` leaves its own."""
    if loop is None:
        yield
        return
    SyncToAsync.threadlocal.main_event_loop, SyncToAsync.threadlocal.main_event_loop_pid = loop, os.getpid()
    try:
        yield
    finally:
        SyncToAsync.threadlocal.main_event_loop = None
