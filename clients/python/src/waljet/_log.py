"""The logger `waljet`."""

import logging
from contextlib import suppress

from ._row_values import for_log

_logger = logging.getLogger("waljet")

# Types can be made of data, so the warnings that name them need a limit.
MOST_WARNINGS = 1000
_warned: set[str] = set()


def log(level: int, consumer: str, message: str, error: BaseException | None = None) -> None:
    """Never raises. A filter or handler of the user that fails must not keep a task from its answer."""
    try:
        _logger.log(level, "%s: %s", consumer, message, exc_info=None if error is None else for_log(error))
    except BaseException:
        # Most likely, the error could not be printed.
        with suppress(BaseException):
            _logger.log(level, "%s: %s", consumer, message)


def warn_once(message: str) -> None:
    """For a call that looks like a mistake, but that a correct program can make.

    It does not use the module `warnings`, whose filters can turn the warning into a refusal.
    """
    if message not in _warned and len(_warned) < MOST_WARNINGS:
        _warned.add(message)
        log(logging.WARNING, "waljet", message)
