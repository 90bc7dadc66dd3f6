"""Whether a worker's claims succeed. An outage is logged as a whole, and not for each event."""

import logging
import time

from ._log import log

# Seconds. Claims also fail for a moment when another dispatcher takes over, which is no reason for a warning.
WARN_AFTER = 5.0

# Seconds without a further failure after which an earlier one says nothing about the database any more.
FORGET_AFTER = 60.0

# The ticket is from a former dispatcher, or for another database.
FOREIGN_TICKET = "WJ002"
WRONG_SERVER = (
    "; the worker's connections may lead to a standby, or to another database than the dispatcher's; "
    "if its URL has several hosts, add target_session_attrs=read-write"
)


class ClaimHealth:
    """The threads of all handlers use it without a lock. At worst, a line is logged twice."""

    def __init__(self, consumer: str) -> None:
        self._consumer = consumer
        self._failing_since: float | None = None
        self._failed_at = 0.0
        self._has_warned = False
        # A failover begins with refused connections, so the first warning may come before the sign of a standby.
        self._has_named_standby = False

    @property
    def seconds_failing(self) -> float:
        """The time from the first to the latest of the failures in a row."""
        since, latest = self._failing_since, self._failed_at
        return 0 if since is None or time.monotonic() - latest > FORGET_AFTER else latest - since

    def succeeded(self) -> None:
        self._failing_since = None
        if self._has_warned:
            self._has_warned = self._has_named_standby = False
            log(logging.WARNING, self._consumer, "events can be claimed again")

    def failed(self, reason: str, code: str | None) -> None:
        now = time.monotonic()
        previous, self._failed_at = self._failed_at, now
        may_be_standby = code == FOREIGN_TICKET
        has_news = not self._has_warned or (may_be_standby and not self._has_named_standby)
        if self._failing_since is None or now - previous > FORGET_AFTER:
            self._failing_since = now
            log(logging.INFO, self._consumer, f"could not claim an event, which will come again: {reason}")
        elif self.seconds_failing > WARN_AFTER and has_news:
            self._has_warned, self._has_named_standby = True, may_be_standby
            hint = WRONG_SERVER if may_be_standby else ""
            message = f"could claim no event for {self.seconds_failing:.0f} s, and keeps trying: {reason}{hint}"
            log(logging.WARNING, self._consumer, message)
