"""What a worker needs from a database library."""

import re
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    asynccontextmanager,
    contextmanager,
    nullcontext,
)
from dataclasses import dataclass
from typing import Any

from . import _statement
from ._handler import is_asynchronous

# waljet.claim makes each COMMIT fail that does not follow this statement.
ALLOW_COMMIT = "CLOSE waljet_guard"

# Another ticket for the event was committed. After any other error of a claim, the connection may be the cause: it may
# be closed, or lead to a former primary. So the adapters discard it.
ALREADY_CLAIMED = "WJ001"

SAVEPOINT = "SAVEPOINT waljet_handler"

ESCAPED_CHARACTER = re.compile("[^A-Za-z0-9_.,*-]")


@dataclass(frozen=True, slots=True)
class PoolUsage:
    """A pool that belongs to the user, and has a limit."""

    size: int
    in_use: int
    pool: object = None
    """The pool itself, by which the workers of a process notice that they share it."""


class Adapter:
    """The base of each `Database`.

    For another library, implement `transaction` and `execute` for handlers with `def`, or `transaction_async` and
    `execute_async` for those with `async def`. All other methods are optional.
    """

    def transaction(self) -> AbstractContextManager[Any]:
        """Gives `tx`. Commits if the block ends normally, and rolls back otherwise. Threads call it at once."""
        raise NotImplementedError

    def execute(self, tx: Any, sql: str) -> Any:
        """Runs one statement without parameters. Returns the first value of its result, or None."""
        raise NotImplementedError

    def transaction_async(self) -> AbstractAsyncContextManager[Any]:
        raise NotImplementedError

    async def execute_async(self, tx: Any, sql: str) -> Any:
        raise NotImplementedError

    def claim(self, sql: str) -> AbstractContextManager[Any]:
        """A transaction that begins with this claim. Override it to save round trips, or to discard connections."""
        return _claim(self, sql)

    def claim_async(self, sql: str) -> AbstractAsyncContextManager[Any]:
        return _claim_async(self, sql)

    def for_one_event(self, tx: Any) -> AbstractContextManager[Any]:
        """Surrounds each call in a group, and gives its `tx`. Override it to keep one event's state from the next."""
        return nullcontext(tx)

    def flush_writes(self, tx: Any) -> None:
        """Sends the writes that an ORM has kept back, so that their errors belong to the handler that made them."""

    async def flush_writes_async(self, tx: Any) -> None:
        pass

    def savepoint_in_test(self, tx: Any) -> AbstractContextManager[Any]:
        """For `waljet.testing`: like `transaction`, but inside the transaction `tx` of a test."""
        return _savepoint(tx)

    def savepoint_in_test_async(self, tx: Any) -> AbstractAsyncContextManager[Any]:
        return _savepoint_async(tx)

    def adapt(self, handler: Callable[..., Any]) -> Callable[..., Any]:
        """Returns the function to run for this handler. Raises TypeError if the library cannot serve its kind."""
        needed, other = ("transaction_async", "def") if is_asynchronous(handler) else ("transaction", "async def")
        if getattr(type(self), needed) is getattr(Adapter, needed):
            raise TypeError(f"{type(self).__name__} has no {needed}(), so its handlers need {other}")
        return handler

    async def in_thread_of_handler[T](self, function: Callable[[], T]) -> T:
        """For an adapter that turns an `async def` into a `def`: runs the function where the connection lives."""
        raise TypeError("this handler is a def, so it needs `with` and not `async with`")

    def pool_usage(self) -> PoolUsage | None:
        """Returns the state of the user's pool, for hints when it is too small."""
        return None

    def on_worker_start(self) -> None:
        """The worker calls it when it starts, which may be in a process that was forked after the adapter was made."""

    async def close(self) -> None:
        """Closes connections that the adapter has opened. The last worker that uses it calls this at its end."""

    @asynccontextmanager
    async def _apart(self) -> AsyncIterator[Adapter]:
        """For `Worker.declare`: an adapter whose connections reach no other event loop, and no forked process."""
        yield self


@contextmanager
def _claim(database: Adapter, sql: str) -> Iterator[Any]:
    with database.transaction() as tx:
        database.execute(tx, sql)
        yield tx
        database.execute(tx, ALLOW_COMMIT)


@asynccontextmanager
async def _claim_async(database: Adapter, sql: str) -> AsyncIterator[Any]:
    async with database.transaction_async() as tx:
        await database.execute_async(tx, sql)
        yield tx
        await database.execute_async(tx, ALLOW_COMMIT)


@contextmanager
def _savepoint(tx: Any) -> Iterator[Any]:
    _statement.execute(tx, SAVEPOINT)
    try:
        yield tx
    except BaseException:
        _statement.execute(tx, f"ROLLBACK TO {SAVEPOINT}")
        raise
    _statement.execute(tx, f"RELEASE {SAVEPOINT}")


@asynccontextmanager
async def _savepoint_async(tx: Any) -> AsyncIterator[Any]:
    await _statement.execute_async(tx, SAVEPOINT)
    try:
        yield tx
    except BaseException:
        await _statement.execute_async(tx, f"ROLLBACK TO {SAVEPOINT}")
        raise
    await _statement.execute_async(tx, f"RELEASE {SAVEPOINT}")


def literal(text: str) -> str:
    """Quotes a string for SQL. No character is left that any driver takes for a placeholder."""
    return "E'" + ESCAPED_CHARACTER.sub(lambda found: f"\\U{ord(found[0]):08x}", text) + "'"
