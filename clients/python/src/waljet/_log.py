"""The logger `waljet`."""

import logging
from contextlib import suppress

_logger = logging.getLogger("waljet")


def log(level: int, consumer: str, message: str, error: BaseException | None = None) -> None:
    """Never raises. A filter or handler of the user that fails must not keep a task from its answer."""
    try:
        _logger.log(level, "%s: %s", consumer, message, exc_info=error)
    except BaseException:
        # Most likely, the error could not be printed.
        with suppress(BaseException):
            _logger.log(level, "%s: %s", consumer, message)
