"""A function of the user, with the options of `Worker.on`."""

import inspect
import re
from annotationlib import Format
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from ._event import Event
from ._limits import AfterFailure, Limits, Retries

# In seconds. A call that times out may have had its effect, so a handler without a transaction gets longer.
DEFAULT_TIMEOUT = 30
DEFAULT_TIMEOUT_WITHOUT_TRANSACTION = 300
# After the timeout of such a handler, its event stays with this worker until the call ends, for at most so long.
OVERTIME = 900


@dataclass(frozen=True, slots=True)
class Handler:
    pattern: str
    name: str
    """All types of one call of `Worker.on`. To the dispatcher, they are one handler."""
    function: Callable[..., Any]
    asynchronous: bool
    transaction: bool
    batch: int | None
    group: int | None
    timeout: float
    limits: Limits
    retries: Retries
    after_failure: AfterFailure
    start: str | None
    can_be_cancelled: bool
    """Whether the user's function is `async def`. An adapter may run that in a thread, as a `def`."""

    def matches(self, type: str) -> bool:
        """Only for `waljet.testing`. In production the dispatcher chooses the handler."""
        return re.fullmatch(".*".join(map(re.escape, self.pattern.split("*"))), type, re.DOTALL) is not None

    async def call(self, events: list[Event], *tx: object) -> None:
        result = self.function(events if self.batch else events[0], *tx)
        refuse_unfinished(await result if self.asynchronous else result)


def is_asynchronous(function: Callable[..., Any]) -> bool:
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(type(function).__call__)


def takes(function: Callable[..., Any], count: int) -> bool:
    """Returns whether the function can be called with so many arguments."""
    try:
        # An annotation may name a type that is imported only for type checkers, or defined later.
        inspect.signature(function, follow_wrapped=False, annotation_format=Format.FORWARDREF).bind(*range(count))
    except TypeError:
        return False
    return True


def refuse_unfinished(result: object) -> None:
    """The event would count as done, although the handler's work has not begun."""
    if result is None:
        return
    if inspect.iscoroutine(result):
        result.close()
        raise TypeError("the handler has returned a coroutine; make it and its decorators async def, and await that")
    if inspect.isgenerator(result) or inspect.isasyncgen(result):
        raise TypeError("the handler has returned a generator; remove its yield")
