"""A handler's limits, and a worker's rule for retries. The library checks them, and the dispatcher applies them."""

import re
from dataclasses import asdict, dataclass
from typing import Self

from ._checks import DAY, check_count, duration

RATE = re.compile(r"\s*0*([1-9][0-9]{0,8})\s*(?:/\s*(s|m|min|h)\s*)?")
MOST_RUNNING = 1_000_000

DEFAULT_RETRY_FOR = 3 * DAY
# Only a dispatcher that does not know `retry_for` uses this.
DEFAULT_ATTEMPTS = 15


@dataclass(frozen=True, slots=True)
class Limits:
    """The fields have the same names in `Worker.on` and in a request."""

    rate: str | None
    max_running: int | None
    per: str | None

    @classmethod
    def checked(cls, rate: str | int | None, max_running: int | None, per: str | None) -> Self:
        if max_running is not None:
            check_count("max_running", max_running, MOST_RUNNING)
        if per not in (None, "tenant"):
            raise ValueError(f"per is {per!r:.80}; expected 'tenant'")
        return cls(None if rate is None else _rate(rate), max_running, per)

    def given(self) -> dict[str, object]:
        return {name: value for name, value in asdict(self).items() if value is not None}


@dataclass(frozen=True, slots=True)
class Retries:
    """When a failing event becomes a dead letter. None stands for an option that the user has not set."""

    attempts: int | None
    retry_for: float | None

    @classmethod
    def checked(cls, attempts: int | None, retry_for: object) -> Self:
        if attempts is not None:
            check_count("attempts", attempts, 2**31 - 1)
        return cls(attempts, None if retry_for is None else duration("retry_for", retry_for, 0.001, 365 * DAY))

    @property
    def is_default(self) -> bool:
        return self.attempts is None and self.retry_for is None

    @property
    def declared_attempts(self) -> int:
        return self.attempts or DEFAULT_ATTEMPTS

    def members_of_request(self) -> dict[str, object]:
        """Without any, the attempts of the declaration decide."""
        seconds = DEFAULT_RETRY_FOR if self.is_default else self.retry_for
        if seconds is None:
            return {}
        return {"retry_for_ms": round(seconds * 1000)} | ({"attempts": self.attempts} if self.attempts else {})


def _rate(value: object) -> str:
    found = RATE.fullmatch(str(value)) if isinstance(value, str | int) else None
    if not found:
        raise ValueError(
            f"rate is {value!r:.80}; expected a whole number from 1 to 999999999 with a unit, "
            "such as '10/s', '20/min' or '100/h'"
        )
    return f"{found[1]}/{found[2] or 's'}"
