"""Declares a consumer in its database, and tells mistakes of the set-up from outages."""

import asyncio
import contextvars
import re
from collections.abc import Sequence

from . import _watch
from ._access import Access, complete
from ._adapter import literal
from ._errors import WorkerError, describe, sqlstate
from ._handler import Handler
from ._settings import Settings
from ._task import DATABASE_PATIENCE
from ._threads import Threads

INSTALL = "run the service's migrations, or: waljet init --consumer"
LOGIN = "correct the role and the password of the worker's database URL, or the server's pg_hba.conf"

# Errors that waiting does not fix.
HINTS = {
    "3D000": "create the database, or correct its name in the worker's database URL",
    "28000": LOGIN,
    "28P01": LOGIN,
    "3F000": INSTALL,
    "42883": INSTALL,
    "42501": "let the role of the worker call it: waljet init --consumer --grant-to ROLE",
    "22023": "correct the worker's options",
    # The messages of these errors end with the command for this consumer, since some drivers drop PostgreSQL's hint.
    "WJ004": "correct the worker's option stream, or move the consumer with the command in this message",
    "WJ005": "correct the role of the worker's database URL, or use the command in this message",
    "WJ006": "remove the consumers that have no workers any more; `waljet consumers` lists them",
}

# Older tables have the function, but not its parameter for the stream.
HINTS_WITH_STREAM = HINTS | {
    "42883": "the option stream needs the tables of waljet 0.3.0; " + INSTALL,
}

# libpq drops the code of an error that comes while it connects. With a server in another language, these texts do not
# match, and the worker logs the error and keeps trying.
LOGIN_ERRORS = {
    "3D000": re.compile('database ".*" does not exist'),
    "28000": re.compile('role ".*" (does not exist|is not permitted to log in)|no pg_hba.conf entry'),
    "28P01": re.compile("password authentication failed"),
}

# A setting of this kind lasts until the transaction ends. So a second statement sees it only in the same transaction.
SET_MARK = "SELECT set_config('waljet.mark', 'set', true)"
READ_MARK = "SELECT current_setting('waljet.mark', true)"
NOT_SHARED = (
    "two statements in a transaction of the database adapter did not share one, so a claim would be committed without "
    "its effect\nhint: give the worker a connection that is not in autocommit mode, as with Database(url)"
)


class Declaration:
    def __init__(self, access: Access, settings: Settings, handlers: Sequence[Handler]) -> None:
        types = ", ".join(literal(handler.pattern) for handler in handlers)
        attempts = str(settings.retries.declared_attempts)
        values = [literal(settings.name), f"ARRAY[{types}]", literal(settings.start), attempts]
        if settings.stream is not None:
            values.append(literal(settings.stream))
        self._sql = f"SELECT waljet.add_consumer({', '.join(values)})"
        self._hints = HINTS if settings.stream is None else HINTS_WITH_STREAM
        self._access, self._name = access, settings.name

    def hint_for(self, error: Exception) -> str | None:
        """Returns what to do if the error is a mistake of the set-up."""
        text = describe(error)
        code = sqlstate(error) or next((code for code, words in LOGIN_ERRORS.items() if words.search(text)), "")
        return self._hints.get(code)

    async def send(self, threads: Threads) -> str:
        """Returns the subject for the worker's requests."""
        watch = _watch.Watch()
        if self._access.asynchronous:
            outcome: asyncio.Future[str | Exception] = asyncio.create_task(self._declare(watch))
        else:
            outcome, context = asyncio.get_running_loop().create_future(), contextvars.copy_context()
            threads.start(
                lambda: context.run(complete, self._declare(watch)),
                lambda result: None if outcome.done() else outcome.set_result(result),
            )
        try:
            await asyncio.wait([outcome], timeout=DATABASE_PATIENCE)
            result = outcome.result() if outcome.done() else TimeoutError("the database did not answer in time")
        finally:
            watch.interrupt()
            outcome.cancel()
        if isinstance(result, Exception):
            raise result
        return result

    async def _declare(self, watch: _watch.Watch) -> str | Exception:
        _watch.begin(watch)
        refusal: Exception | None = None
        try:
            async with self._access.transaction() as tx:
                await self._access.execute(tx, SET_MARK)
                if not await self._access.execute(tx, READ_MARK):
                    raise WorkerError(f"{self._name}: {NOT_SHARED}")
                try:
                    return str(await self._access.execute(tx, self._sql))
                except Exception as error:
                    # The connection may lead to a former primary, so the next try needs another one.
                    refusal = error
                    watch.interrupt()
                    raise
        except Exception as error:
            return refusal or error
