"""The library's exceptions."""

ENDED = "the handler has ended its transaction; remove that, the worker commits when the handler returns"


class Rejected(Exception):
    """Raise it in a handler if the event can never be processed. It becomes a dead letter at once."""


class WorkerError(Exception):
    """The worker cannot start, and waiting would not help."""


class ConnectionLost(Exception):
    """An adapter raises it from any error after which its connection is gone. This costs the event no attempt."""


def sqlstate(error: BaseException | None) -> str | None:
    """Returns PostgreSQL's code of the error, or of the one that it wraps."""
    seen = []
    while error is not None and error not in seen:
        code = getattr(error, "sqlstate", None) or getattr(error, "pgcode", None)
        if isinstance(code, str):
            return code
        seen.append(error)
        error = error.__cause__
    return None


def describe(error: BaseException) -> str:
    """Returns one line for an operator, which JSON and PostgreSQL can hold."""
    try:
        text = " ".join(str(error)[:4000].replace("\0", " ").split())
    except Exception:
        text = ""
    if not isinstance(error, Rejected | ConnectionLost) or not text:
        text = f"{type(error).__name__}: {text}".removesuffix(": ")
    return text[:1000].encode(errors="replace").decode()
