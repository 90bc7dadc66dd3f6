"""Removes the values of rows from errors of PostgreSQL, because reasons are stored, logged and shown."""

import re
from collections.abc import Iterator
from itertools import islice

# The errors that an error refers to can form a circle, and a group can be large.
MOST_ERRORS = 32

# From the first quotation mark, in any of the server's languages, to the last one or else to the end.
QUOTED = re.compile("[\"'«»](.*[\"'«»]|.*)", re.DOTALL)
# These have no error of the server behind them if a handler or SQLAlchemy has copied its text, or if the connection
# was lost.
DETAIL_OR_STATEMENT = re.compile(r"\s(DETAIL: |\[SQL: ).*", re.DOTALL)
INVALID_INPUT = re.compile("invalid input .*", re.DOTALL)


def without_values(error: BaseException) -> str:
    """Returns the text of an error, in which each error of the database has only its message."""
    text = str(error)
    for inner in islice(_related(error), MOST_ERRORS):
        if (message := _message_of_server(inner)) is not None and str(inner):
            text = text.replace(repr(inner), message).replace(str(inner), message)
    return INVALID_INPUT.sub(lambda found: QUOTED.sub('"…"', found[0]), DETAIL_OR_STATEMENT.sub("", text))


def for_log(error: BaseException) -> BaseException:
    """Returns the error, or a copy with the same tracebacks if it refers to an error of the database."""
    if not any(map(_may_have_values, islice(_related(error), MOST_ERRORS))):
        return error
    last: BaseException | None = None
    for inner in reversed(list(islice(_related(error, with_suppressed=False), MOST_ERRORS))):
        kind = type(type(inner).__name__, (Exception,), {"__module__": type(inner).__module__})
        copy: BaseException = kind(without_values(inner)).with_traceback(inner.__traceback__)
        copy.__cause__, last = last, copy
    return last or error


def _may_have_values(error: BaseException) -> bool:
    return _message_of_server(error) is not None or without_values(error) != str(error)


def _related(error: BaseException, *, with_suppressed: bool = True) -> Iterator[BaseException]:
    """Yields the error, and then its members and causes, the outer ones first. `from None` suppresses a cause."""
    found = [error]
    for one in found:
        yield one
        members = one.exceptions if isinstance(one, BaseExceptionGroup) else ()
        context = one.__context__ if with_suppressed or not one.__suppress_context__ else None
        for inner in *members, one.__cause__ or context:
            if inner is not None and not any(inner is other for other in found):
                found.append(inner)


def _message_of_server(error: BaseException) -> str | None:
    """The drivers add the detail, the context and a part of the statement. SQLAlchemy adds the parameters."""
    # SQLAlchemy wraps the driver's error. For asyncpg, it does so twice.
    error = getattr(error, "orig", None) or error
    code = getattr(error, "sqlstate", None) or getattr(error, "pgcode", None)
    if not isinstance(code, str):
        return None
    message = getattr(getattr(error, "diag", None), "message_primary", None) or str(error).partition("\n")[0]
    message = re.sub(r"^<class '[\w.]+'>: ", "", message)
    # A data exception quotes the value. With 22023, waljet's own functions explain their arguments.
    return QUOTED.sub('"…"', message) if code.startswith("22") and code != "22023" else message
