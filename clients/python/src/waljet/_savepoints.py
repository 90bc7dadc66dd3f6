"""An adapter for unit tests. Its transactions are savepoints in the test's transaction, with a worker's rules."""

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager, asynccontextmanager, contextmanager
from typing import Any, TypeVar

from . import _statement
from ._adapter import ALLOW_COMMIT, Adapter, literal
from ._errors import ENDED

T = TypeVar("T")

# Like the guard of waljet.claim, which a test's database need not have: COMMIT reads this cursor, and so fails.
GUARD = f"DECLARE waljet_guard CURSOR WITH HOLD FOR SELECT CAST({literal(ENDED)} || left(random() || '', 0) AS integer)"

BEFORE_COMMIT = [
    ALLOW_COMMIT,
    # A commit would check the deferred constraints, such as Django's foreign keys. The rollback defers them again.
    "SAVEPOINT waljet_constraints",
    "SET CONSTRAINTS ALL IMMEDIATE",
    "ROLLBACK TO SAVEPOINT waljet_constraints",
]


class Savepoints(Adapter):
    def __init__(self, database: Adapter, tx: object) -> None:
        self._database, self._tx = database, tx

    def transaction(self) -> AbstractContextManager[Any]:
        return self._database.savepoint_in_test(self._tx)

    def transaction_async(self) -> AbstractAsyncContextManager[Any]:
        return self._database.savepoint_in_test_async(self._tx)

    def execute(self, tx: Any, sql: str) -> None:
        _statement.execute(tx, sql)

    async def execute_async(self, tx: Any, sql: str) -> None:
        await _statement.execute_async(tx, sql)

    @contextmanager
    def claim(self, sql: str) -> Iterator[Any]:
        with self.transaction() as tx:
            self.execute(tx, GUARD)
            yield tx
            self._database.flush_writes(tx)
            for statement in BEFORE_COMMIT:
                self.execute(tx, statement)

    @asynccontextmanager
    async def claim_async(self, sql: str) -> AsyncIterator[Any]:
        async with self.transaction_async() as tx:
            await self.execute_async(tx, GUARD)
            yield tx
            await self._database.flush_writes_async(tx)
            for statement in BEFORE_COMMIT:
                await self.execute_async(tx, statement)

    async def in_thread_of_handler(self, function: Callable[[], T]) -> T:
        return await self._database.in_thread_of_handler(function)
