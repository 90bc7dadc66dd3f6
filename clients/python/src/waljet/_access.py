"""One way to call an adapter, for handlers with `def` and with `async def`.

The steps of a task are written once, as a coroutine. For a `def`, that coroutine calls the adapter's blocking methods.
It then never has to wait for an event loop, so the handler's thread can run it to its end with `complete`.
"""

import types
from collections.abc import Callable, Coroutine, Generator
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from contextvars import Context
from dataclasses import dataclass
from typing import Any

from ._adapter import Adapter


def complete[T](steps: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine that never waits, without an event loop."""
    try:
        steps.send(None)
    except StopIteration as end:
        return end.value  # type: ignore[no-any-return]
    steps.close()
    raise RuntimeError("a step for a handler with def has waited for an event loop")


@types.coroutine
def in_context(context: Context, steps: Coroutine[Any, Any, None]) -> Generator[Any, Any]:
    """Awaits a coroutine with other context variables. A task of asyncio could do so only in an event loop."""
    resume: Callable[[Any], Any] = steps.send
    value: Any = None
    while True:
        try:
            awaited = context.run(resume, value)
        except StopIteration:
            return
        try:
            resume, value = steps.send, (yield awaited)
        except BaseException as error:
            resume, value = steps.throw, error


@dataclass(slots=True)
class Access:
    database: Adapter
    asynchronous: bool

    def transaction(self) -> AbstractAsyncContextManager[Any]:
        return self.database.transaction_async() if self.asynchronous else _Blocking(self.database.transaction())

    async def execute(self, tx: Any, sql: str) -> Any:
        return await self.database.execute_async(tx, sql) if self.asynchronous else self.database.execute(tx, sql)

    async def flush_writes(self, tx: Any) -> None:
        if self.asynchronous:
            await self.database.flush_writes_async(tx)
        else:
            self.database.flush_writes(tx)


@dataclass(frozen=True, slots=True)
class Block:
    """Lets a handler enter a transaction of its task, with `with` in a `def` and `async with` in an `async def`."""

    access: Access
    manager: AbstractAsyncContextManager[Any]

    def __enter__(self) -> Any:
        if self.access.asynchronous:
            raise TypeError("this handler is an async def, so it needs `async with` and not `with`")
        return complete(self.manager.__aenter__())

    def __exit__(self, *error: Any) -> None:
        complete(self.manager.__aexit__(*error))

    async def __aenter__(self) -> Any:
        if self.access.asynchronous:
            return await self.manager.__aenter__()
        return await self.access.database.in_thread_of_handler(self.__enter__)

    async def __aexit__(self, *error: Any) -> None:
        if self.access.asynchronous:
            await self.manager.__aexit__(*error)
        else:
            await self.access.database.in_thread_of_handler(lambda: self.__exit__(*error))


@dataclass(slots=True)
class Claim:
    """The transaction of a claim. If it fails to begin, it gets a second try where `may_repeat` allows that."""

    access: Access
    sql: str
    may_repeat: Callable[[Exception], bool]
    _manager: Any = None

    async def __aenter__(self) -> Any:
        database, is_first_try = self.access.database, True
        while True:
            try:
                if self.access.asynchronous:
                    self._manager = database.claim_async(self.sql)
                    return await self._manager.__aenter__()
                self._manager = database.claim(self.sql)
                return self._manager.__enter__()
            except Exception as error:
                if not is_first_try or not self.may_repeat(error):
                    raise
                is_first_try = False

    async def __aexit__(self, *error: Any) -> Any:
        return await self._manager.__aexit__(*error) if self.access.asynchronous else self._manager.__exit__(*error)


@dataclass(frozen=True, slots=True)
class _Blocking:
    manager: AbstractContextManager[Any]

    async def __aenter__(self) -> Any:
        return self.manager.__enter__()

    async def __aexit__(self, *error: Any) -> bool | None:
        return self.manager.__exit__(*error)
