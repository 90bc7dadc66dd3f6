"""A handler's limits, and the rules for retries. The library checks them, and the dispatcher applies them."""

import re
from dataclasses import asdict, dataclass
from typing import Self

from ._checks import DAY, check_count, duration

RATE = re.compile(r"\s*0*([1-9][0-9]{0,8})\s*(?:/\s*(s|m|min|h|d)\s*)?")
LIKE_A_RATE = re.compile(r"(?i)\s*\d[\d.]*\s*(/|per\b)\s*\d*\s*(s|sec|second|m|min|minute|h|hour|d|day)s?\b")
MOST_RUNNING = LARGEST_BURST = 1_000_000
LONGEST_NAME = 200

DEFAULT_RETRY_FOR = 3 * DAY
# What a declaration says if the user has set no attempts. The `retry_for_ms` of each request takes precedence.
DEFAULT_ATTEMPTS = 15


@dataclass(frozen=True, slots=True)
class Limits:
    """The fields have the same names in `Worker.on` and in a request."""

    rate: str | None
    max_running: int | None
    per: str | None
    burst: int | None
    limit: str | None

    @classmethod
    def checked(
        cls, rate: str | int | None, max_running: int | None, per: str | None, burst: int | None, limit: str | None
    ) -> Self:
        if burst is not None:
            check_count("burst", burst, LARGEST_BURST)
            if rate is None:
                raise ValueError("the handler has burst; expected rate beside it, such as rate='500/d'")
        if limit is not None and not (isinstance(limit, str) and 1 <= len(limit.encode()) <= LONGEST_NAME):
            raise ValueError(f"limit is {limit!r:.80}; expected a name of 1 to {LONGEST_NAME} bytes, such as 'mailer'")
        if limit is not None and LIKE_A_RATE.match(limit):
            raise ValueError(f"limit is {limit!r}, which is only a name and limits nothing; for a rate, set rate")
        if max_running is not None:
            check_count("max_running", max_running, MOST_RUNNING)
        if per not in (None, "tenant"):
            raise ValueError(f"per is {per!r:.80}; expected 'tenant'")
        return cls(None if rate is None else _rate(rate), max_running, per, burst, limit)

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
        """Those of a worker, which has a default."""
        return {"retry_for_ms": DEFAULT_RETRY_FOR * 1000} if self.is_default else self.given()

    def given(self) -> dict[str, object]:
        time = None if self.retry_for is None else round(self.retry_for * 1000)
        return {name: value for name, value in {"retry_for_ms": time, "attempts": self.attempts}.items() if value}


@dataclass(frozen=True, slots=True)
class AfterFailure:
    """What follows a failure. Unlike with `Retries`, a handler inherits each of these from its worker separately."""

    backoff: float | None = None
    on_dead: str = "park"

    def overridden(self, backoff: object, on_dead: str | None) -> Self:
        if on_dead not in (None, "park", "pass"):
            raise ValueError(f"on_dead is {on_dead!r:.80}; expected 'park' or 'pass'")
        seconds = self.backoff if backoff is None else duration("backoff", backoff, 0.001, 30 * DAY)
        return type(self)(seconds, on_dead or self.on_dead)

    def given(self) -> dict[str, object]:
        members: dict[str, object] = {"on_dead": "pass"} if self.on_dead == "pass" else {}
        return members | ({"backoff_ms": round(self.backoff * 1000)} if self.backoff else {})


def _rate(value: object) -> str:
    found = RATE.fullmatch(str(value)) if isinstance(value, str | int) else None
    if not found:
        raise ValueError(
            f"rate is {value!r:.80}; expected a whole number from 1 to 999999999 with a unit, "
            "such as '10/s', '20/min', '100/h' or '500/d'"
        )
    return f"{found[1]}/{found[2] or 's'}"
