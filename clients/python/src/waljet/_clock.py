"""For `waljet.testing`: the time that passes for the timers of a test. No real clock moves."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta

from ._event import Event

MOST_REPEATS = 1000


@dataclass(slots=True, kw_only=True)
class Timer(Event):
    """A timer that waits, with the fields of the event that it will publish."""

    key: str
    due_at: datetime
    """As it was set, however much time the test has let pass."""
    _wait: timedelta = field(repr=False, compare=False)


class Clock:
    """A timer waits for as long as its time was away when it was set."""

    def __init__(self) -> None:
        self._now = self._end = timedelta()
        self._due: dict[str, timedelta] = {}
        # What has fired in this step, by type, aggregate and key.
        self._repeats: Counter[tuple[str, str, str]] = Counter()
        self._last_due_at: dict[tuple[str, str, str], datetime] = {}

    def in_order(self, timers: Sequence[Timer]) -> list[Timer]:
        """Returns the next one first. Those that it sees for the first time begin to wait now."""
        for timer in timers:
            self._due.setdefault(timer.id, self._now + max(timer._wait, timedelta()))
        return sorted(timers, key=lambda timer: self._due[timer.id])

    def begin_step(self, length: timedelta) -> None:
        self._end = self._now + length
        self._repeats.clear()
        self._last_due_at.clear()

    def go_to_next(self, timers: Sequence[Timer]) -> Timer | None:
        """Moves on to the next timer of this step and returns it, or to the end of the step."""
        due = [timer for timer in self.in_order(timers) if self._due[timer.id] <= self._end]
        for timer in due:
            name = timer.type, timer.aggregate_id, timer.key
            # A nightly job reads a real clock, and so sets the time that has just passed again.
            if self._last_due_at.get(name) != timer.due_at:
                self._count(name)
                self._now, self._last_due_at[name] = self._due[timer.id], timer.due_at
                return timer
        # Only such jobs are left. They begin to wait again.
        for timer in due:
            del self._due[timer.id]
        self._now = self._end
        return None

    def _count(self, name: tuple[str, str, str]) -> None:
        self._repeats[name] += 1
        if self._repeats[name] > MOST_REPEATS:
            raise RuntimeError(
                f"the timer {name[0]} of {name[1]} has fired {MOST_REPEATS} times in one call of advance; "
                "give it a longer delay, or let less time pass"
            )
