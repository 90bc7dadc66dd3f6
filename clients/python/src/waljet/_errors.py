"""The library's exceptions, and what it reads from the exceptions of others.

A handler can raise anything, also an object whose `__str__` or attributes raise. The functions here never raise.
"""

import re
from collections.abc import Iterator
from contextlib import suppress

from ._misfits import is_of_pydantic, problems_of
from ._retry_later import RetryLater
from ._row_values import without_values

ENDED = "the handler has ended its transaction; remove that, the worker commits when the handler returns"
CAUGHT = "the handler has caught an error of SQL, which ends the transaction; put a savepoint around the statement"
UNFINISHED = (
    "the handler has returned before all its statements had ended; await each statement, and wait for each task or "
    "thread that uses tx"
)

# The most characters of a reason, as the protocol says.
LONGEST_REASON = 1000

# The causes of an error can form a circle, and a group can be large.
MOST_CAUSES = 32


class Rejected(Exception):
    """Raise it in a handler if the event can never be processed. It becomes a dead letter at once."""


class WorkerError(Exception):
    """The worker cannot start, and waiting would not help."""


class ConnectionLost(Exception):
    """An adapter raises it if the server or the network has ended the connection. This costs the event no attempt."""


class PublishedAloneWarning(UserWarning):
    """`publish` was called outside of a transaction, so the event is committed without the caller's other writes."""


def sqlstate(error: BaseException) -> str | None:
    """Returns PostgreSQL's code of the error, or of one that it wraps."""
    with suppress(BaseException):
        for cause in causes(error):
            code = getattr(cause, "sqlstate", None) or getattr(cause, "pgcode", None)
            if isinstance(code, str) and re.fullmatch("[0-9A-Z]{5}", code):
                return code
    return None


def rejection(error: BaseException) -> Rejected | None:
    """Returns the error if it is `Rejected`, or the first `Rejected` in a group, such as a `TaskGroup` raises."""
    with suppress(BaseException):
        return next((member for member in _members(error) if isinstance(member, Rejected)), None)
    return None


def postponement(error: BaseException) -> RetryLater | None:
    """Returns the error if it is `RetryLater`, or the one with the longest time in a group."""
    with suppress(BaseException):
        wishes = [member for member in _members(error) if isinstance(member, RetryLater)]
        return max(wishes, key=lambda wish: (wish.seconds, wish.pause), default=None)
    return None


def describe(error: BaseException) -> str:
    """Returns one line for an operator, which JSON and PostgreSQL can hold."""
    text = ""
    with suppress(BaseException):
        # The text of a group says only how many errors it has.
        error = next(_members(error))
        # A handler has checked the payload itself. Pydantic's own text quotes the values.
        whole = problems_of(error) if is_of_pydantic(error) else without_values(error)
        text = " ".join(whole[: 4 * LONGEST_REASON].replace("\0", " ").split())
    if not issubclass(type(error), Rejected | RetryLater | ConnectionLost) or not text:
        text = f"{type(error).__name__}: {text}".removesuffix(": ")
    return text[:LONGEST_REASON].encode(errors="replace").decode()


def _members(error: BaseException) -> Iterator[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        for member in error.exceptions:
            yield from _members(member)
    else:
        yield error


def causes(error: BaseException) -> Iterator[BaseException]:
    cause: BaseException | None = error
    for _ in range(MOST_CAUSES):
        if cause is None:
            return
        cause = next(_members(cause))
        yield cause
        cause = cause.__cause__
