"""An adapter for unit tests. Its transactions are savepoints in the test's transaction, with a worker's rules."""

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any

from . import _statement
from ._adapter import ALLOW_COMMIT, Adapter, literal
from ._errors import ENDED

# Like the guard of waljet.claim, which a test's database need not have: COMMIT reads this cursor, and so fails.
GUARD = f"DECLARE waljet_guard CURSOR WITH HOLD FOR SELECT CAST({literal(ENDED)} || left(random() || '', 0) AS integer)"

# Without autocommit, the test's library begins its transaction at the first statement.
FIRST_STATEMENT = "SELECT 1"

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

    @contextmanager
    def transaction(self) -> Iterator[Any]:
        self.execute(self._tx, FIRST_STATEMENT)
        # A savepoint needs a transaction around it. Django's `atomic` begins one by itself.
        needs_begin = _statement.is_alone(self._tx) and not _statement.is_django(self._tx)
        if needs_begin:
            self.execute(self._tx, "BEGIN")
        try:
            with self._database.savepoint_in_test(self._tx) as tx:
                yield tx
        finally:
            if needs_begin:
                self.execute(self._tx, "COMMIT")

    @asynccontextmanager
    async def transaction_async(self) -> AsyncIterator[Any]:
        await self.execute_async(self._tx, FIRST_STATEMENT)
        needs_begin = await _statement.is_alone_async(self._tx)
        if needs_begin:
            await self.execute_async(self._tx, "BEGIN")
        try:
            async with self._database.savepoint_in_test_async(self._tx) as tx:
                yield tx
        finally:
            if needs_begin:
                await self.execute_async(self._tx, "COMMIT")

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

    async def in_thread_of_handler[T](self, function: Callable[[], T]) -> T:
        return await self._database.in_thread_of_handler(function)
