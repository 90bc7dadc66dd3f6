"""Runs a handler with `async def` for Django, which has no asynchronous transactions.

The transaction belongs to a thread of the worker, as for a `def`. The handler runs in the worker's event loop, so that
all handlers can share a client such as `httpx.AsyncClient`. asgiref sends its calls of the ORM back to that thread.
"""

import asyncio
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

from asgiref.sync import SyncToAsync, async_to_sync, sync_to_async
from django.db import connections

from .. import _watch
from .._errors import UNFINISHED


@dataclass(slots=True)
class _Block:
    has_ended: bool = False


# The transaction in which a task of asyncio was created.
_block: ContextVar[_Block | None] = ContextVar("waljet.block", default=None)


@contextmanager
def marking_tasks() -> Iterator[None]:
    """Surrounds a transaction. After `event.transaction()`, a task from inside it would write in autocommit mode."""
    outer, block = _block.get(), _Block()
    _block.set(block)
    try:
        yield
    finally:
        block.has_ended = True
        # A token would not do: asgiref runs the beginning and the end of an `async with` in different contexts.
        _block.set(outer)


def run_in_loop(handler: Callable[..., Any], arguments: tuple[object, ...], alias: str) -> object:
    watch = _watch.current()
    has_returned = is_unfinished = False
    callers: set[asyncio.Task[Any] | None] = set()

    async def call() -> object:
        nonlocal has_returned, is_unfinished
        task = asyncio.current_task()
        assert task is not None
        with watch.holding(on_interrupt=lambda: task.get_loop().call_soon_threadsafe(task.cancel)):
            result = await handler(*arguments)
        has_returned = True
        is_unfinished |= any(caller and not caller.done() for caller in callers.copy() - {task})
        # Lets the tasks begin that the handler has created, and waits behind their first statements.
        await asyncio.sleep(0)
        await sync_to_async(lambda: None)()
        return result

    def check_statement(execute: Callable[..., Any], *statement: Any) -> Any:
        nonlocal is_unfinished
        if (block := _block.get()) and block.has_ended:
            raise RuntimeError("this task was created in a transaction that has ended; await it inside of that block")
        # Older versions of asgiref do not say which task has called.
        callers.add(getattr(SyncToAsync.threadlocal, "current_task", None))
        try:
            return execute(*statement)
        finally:
            is_unfinished |= has_returned

    with _as_main_loop(watch.loop), connections[alias].execute_wrapper(check_statement):
        result = async_to_sync(call)()
    if is_unfinished:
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
