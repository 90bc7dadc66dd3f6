"""What a worker needs from a database library."""

import re
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager, asynccontextmanager, contextmanager
from typing import Any

from ._handler import is_asynchronous

# waljet.claim makes each COMMIT fail that does not follow this statement.
ALLOW_COMMIT = "CLOSE waljet_guard"


class Adapter:
    """The base of each `Database`.

    For another library, implement `transaction` and `execute` for handlers with `def`, or `transaction_async` and
    `execute_async` for those with `async def`.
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
        """A transaction that begins with this claim. Override it to save round trips."""
        return _claim(self, sql)

    def claim_async(self, sql: str) -> AbstractAsyncContextManager[Any]:
        return _claim_async(self, sql)

    def adapt(self, handler: Callable[..., Any]) -> Callable[..., Any]:
        """Returns the function to run for this handler. Raises TypeError if the library cannot serve its kind."""
        needed, other = ("transaction_async", "def") if is_asynchronous(handler) else ("transaction", "async def")
        if getattr(type(self), needed) is getattr(Adapter, needed):
            raise TypeError(f"{type(self).__name__} has no {needed}(), so its handlers need {other}")
        return handler

    async def close(self) -> None:
        """Closes connections that the adapter has opened. The worker calls it when it has stopped."""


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


def literal(text: str) -> str:
    """Quotes a string for SQL. No character is left that any driver takes for a placeholder."""
    return "E'" + re.sub(r"[^A-Za-z0-9_.,*-]", lambda found: f"\\U{ord(found[0]):08x}", text) + "'"
