"""The exception with which a handler asks for its event again, and the times that providers give for it."""

import email.utils
import math
import re
import time
from contextlib import suppress
from datetime import UTC, datetime, timedelta

from ._checks import DAY, check_flag, is_timestamp, warn_of_milliseconds
from ._log import warn_once

LONGEST_DELAY = 30 * DAY

NUMBER = re.compile(r"\s*[+-]?[0-9]+(\.[0-9]*)?\s*")
EXPECTED = "expected seconds, a timedelta, a datetime with a time zone, or the text of a header Retry-After"


class RetryLater(Exception):
    """Raise it in a handler to get the event again after that time, and not earlier. Its aggregate waits.

    The transaction is rolled back. It is no attempt, but the worker's `retry_for` runs.

    Args:
        seconds: Also a timedelta, a datetime, or the text of a header `Retry-After`. A time in the past means at once,
            and more than 30 days means 30 days.
        pause: Until then, the handler gets no other event either; with `per="tenant"`, none of this tenant.
    """

    # For a subclass whose constructor does not call this one.
    _seconds, _pause = 0.0, False

    def __init__(self, seconds: float | timedelta | datetime | str, pause: bool = False) -> None:
        check_flag("pause", pause)
        warn_of_milliseconds("the time of RetryLater", seconds)
        self._seconds, self._pause = float(max(0, min(_seconds_of(seconds), LONGEST_DELAY))), pause
        super().__init__(self._seconds, pause)

    @property
    def seconds(self) -> float:
        return self._seconds

    @property
    def pause(self) -> bool:
        return self._pause

    def __str__(self) -> str:
        return f"the handler has asked to {'pause for' if self.pause else 'try again in'} {self.seconds:.7g} s"


def _seconds_of(value: object) -> float:
    if isinstance(value, timedelta):
        return value.total_seconds()
    if isinstance(value, datetime) and value.utcoffset() is not None:
        return (value - datetime.now(UTC)).total_seconds()
    if isinstance(value, str) and NUMBER.fullmatch(value):
        return _seconds_of(float(value))
    if isinstance(value, str) and (date := _http_date(value)):
        return _seconds_of(date)
    if type(value) is int or (isinstance(value, float) and not math.isnan(value)):
        # Some providers name the end of a limit in this way. A number such as 2**31 - 1 still means the longest delay.
        if abs(value) < 2**63 and is_timestamp(value):
            warn_once("RetryLater got a number that looks like a timestamp, and takes it as one; pass a datetime")
            return value - time.time()
        return value
    error = ValueError if isinstance(value, str | float | datetime) else TypeError
    hint = "; if the provider names no time, choose one, as in RetryLater(header or 60)" if value in (None, "") else ""
    raise error(f"RetryLater got {value!r:.80}; {EXPECTED}{hint}")


def _http_date(text: str) -> datetime | None:
    with suppress(ValueError, OverflowError):
        date = email.utils.parsedate_to_datetime(text)
        # One of the forms of HTTP names no zone, and means UTC.
        return date if date.tzinfo else date.replace(tzinfo=UTC)
    return None
