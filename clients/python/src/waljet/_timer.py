"""The statements that set and cancel a timer, and the checks of their arguments."""

import enum
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from typing import TypedDict
from zoneinfo import ZoneInfo

from ._checks import DAY, check_flag, duration, is_timestamp
from ._errors import sqlstate
from ._identifier import Identifier, identifier
from ._log import warn_once

LONGEST_DELAY = 36_525 * DAY

# The database's clock decides. A multiple of a second, unlike days, does not depend on the session's time zone.
SCHEDULE = """SELECT CAST(waljet.schedule(
    type => CAST(%(aggregate_type)s AS text) || '.' || CAST(%(event_type)s AS text),
    aggregate_id => CAST(%(aggregate_id)s AS text),
    due_at => coalesce(
        CAST(CAST(%(at)s AS text) AS timestamptz),
        clock_timestamp() + CAST(CAST(%(delay)s AS text) AS float8) * interval '1 second'),
    payload => CAST(CAST(%(payload)s AS text) AS jsonb),
    key => CAST(%(key)s AS text),
    replace => CAST(CAST(%(replace)s AS text) AS boolean),
    id => CAST(CAST(%(id)s AS text) AS uuid),
    tenant_id => CAST(%(tenant_id)s AS text),
    schema_version => CAST(CAST(%(schema_version)s AS text) AS integer),
    headers => CAST(CAST(%(headers)s AS text) AS jsonb)
) AS text)"""
# The comment of waljet.set_timer explains the two settings.
SCHEDULE_EVERY = """SELECT CAST(waljet.schedule_every(
    type => CAST(%(aggregate_type)s AS text) || '.' || CAST(%(event_type)s AS text),
    aggregate_id => CAST(%(aggregate_id)s AS text),
    every => CAST(CAST(%(every)s AS text) AS interval),
    starts_at => CAST(CAST(%(at)s AS text) AS timestamptz),
    zone => CAST(%(zone)s AS text),
    payload => CAST(CAST(%(payload)s AS text) AS jsonb),
    key => CAST(%(key)s AS text),
    replace => CAST(CAST(%(replace)s AS text) AS boolean),
    id => CAST(CAST(%(id)s AS text) AS uuid),
    tenant_id => CAST(%(tenant_id)s AS text),
    schema_version => CAST(CAST(%(schema_version)s AS text) AS integer),
    headers => CAST(CAST(%(headers)s AS text) AS jsonb)
) AS text), current_setting('waljet.schedule_warning', true)
FROM set_config('waljet.zone_of_start', CAST(%(zone_of_start)s AS text), true)"""
CANCEL_OF_TENANT = """SELECT waljet.cancel(
    type => CAST(%(type)s AS text), aggregate_id => CAST(%(aggregate_id)s AS text), key => CAST(%(key)s AS text),
    tenant_id => CAST(%(tenant_id)s AS text))"""
CANCEL = """SELECT waljet.cancel(
    type => CAST(%(type)s AS text), aggregate_id => CAST(%(aggregate_id)s AS text), key => CAST(%(key)s AS text))"""

INSTALL = "timers need waljet's current schema; run the service's migrations, or: waljet init"
HINTS = {
    "3F000": INSTALL,
    "42703": INSTALL,
    "42883": INSTALL,
    "42P01": INSTALL,
    "42501": "let the owner of schema waljet run: waljet init --timers --producer ROLE",
}


class Timing(TypedDict, total=False):
    delay: float | timedelta | None
    at: datetime | None
    every: str | float | timedelta | None
    zone: str | ZoneInfo | None
    key: Identifier | None
    replace: bool | None


def timing(
    type: str, *, delay: object, at: object, every: object, zone: object, key: object, replace: object
) -> dict[str, str | None] | None:
    """Returns the values that a timer needs beside those of the row, or None if the event is no timer."""
    if every is None and zone is not None:
        raise ValueError(f"{type} has zone, which is for repeating timers; add every")
    if delay is None and at is None and every is None:
        if key is not None or replace is not None:
            raise ValueError(f"{type} has key or replace, which are for timers; add delay or at")
        return None
    if delay is not None and every is not None:
        raise ValueError(f"{type} has both delay and every, so each call would move its times; use at, or only every")
    if delay is not None and at is not None:
        raise ValueError(f"{type} has both delay and at; expected one of them")
    if replace is not None:
        check_flag("replace", replace)
    # asyncpg refuses a value that its statement does not use.
    values: dict[str, str | None]
    if every is None:
        values = {"delay": None if delay is None else repr(_delay(type, delay))}
    else:
        values = {"every": _interval(type, every), "zone": _zone(type, zone)}
        values["zone_of_start"] = _zone_of(at) if zone is None and _counts_days(_interval(type, every)) else ""
    return values | {
        "at": None if at is None else _moment(type, at, repeats=every is not None),
        "key": checked_key(type, key),
        "replace": None if replace is None else str(replace).lower(),
    }


def read_result(row: Sequence[object]) -> str:
    """Returns the id of the timer's event, and passes on the database's warning about a schedule."""
    match tuple(row):
        case _, str(warning) if warning:
            warn_once(warning)
    return str(row[0])


def checked_key(type: str, key: object) -> str:
    # No handler sees a key, so the name of an enum's member serves as well as its value.
    if isinstance(key, enum.Enum) and not isinstance(key, str | int):
        key = str(key)
    return "" if key is None else identifier(key, f"the key of {type}")


@contextmanager
def with_hints() -> Iterator[None]:
    """Adds a note to an error of the setup. The error keeps its class, which the caller's library may depend on."""
    try:
        yield
    except Exception as error:
        if hint := HINTS.get(sqlstate(error) or ""):
            error.add_note(f"hint: {hint}")
        raise


def _delay(type: str, delay: object) -> float:
    seconds = duration(f"the delay of {type}", delay, 0, LONGEST_DELAY)
    if not isinstance(delay, timedelta) and is_timestamp(seconds):
        raise ValueError(
            f"the delay of {type} looks like a timestamp; expected the seconds from now. For a "
            "point in time, pass at=datetime.fromtimestamp(…, UTC). If you mean so many years, pass a timedelta"
        )
    return seconds


def _interval(type: str, every: object) -> str:
    """The database reads a text, since only it knows the months and the time zones that the relay goes by."""
    if not isinstance(every, str):
        return f"{duration(f'every of {type}', every, 1, LONGEST_DELAY):.6f} seconds"
    if not re.fullmatch(r"( *\d+(\.\d+)? *[A-Za-z]+)+ *", every):
        raise ValueError(f"every of {type} is {every!r:.80}; expected a number with a unit, such as '1 day'")
    if re.search(r"\d *M(?![A-Za-z])", every):
        raise ValueError(f"every of {type} is {every!r:.80}, in which M means minutes; write 'minutes' or 'months'")
    return every


def _zone_of(at: object) -> str:
    """It is empty for UTC. In winter, London has the offset of UTC, but another name for it."""
    if isinstance(at, datetime) and (at.utcoffset() or at.tzname() not in ("UTC", None)):
        return str(at.tzinfo)
    return ""


def _counts_days(interval: str) -> bool:
    """Returns whether the times depend on a zone. As in the database, 24 hours are a day."""
    parts = re.findall(r"([\d.]+) *(mo|[a-z])", interval.lower())
    units = {"s": 1, "m": 60, "h": 3600}
    return any(unit not in units for _, unit in parts) or sum(float(n) * units[unit] for n, unit in parts) % DAY == 0


def _zone(type: str, zone: object) -> str:
    if zone is not None and not isinstance(zone, str | ZoneInfo):
        raise TypeError(f"the zone of {type} is {zone!r:.80}; expected a name such as 'Europe/Berlin'")
    return "UTC" if zone is None else str(zone)


def _moment(type: str, at: object, *, repeats: bool) -> str:
    expected = "expected a datetime with a time zone, such as datetime.now(UTC) + timedelta(days=1)"
    if not isinstance(at, datetime):
        raise TypeError(f"the time of {type} is {at!r:.80}; {expected}")
    if at.utcoffset() is None:
        raise ValueError(f"the time of {type}, {at}, has no time zone; {expected}")
    if not repeats and datetime(1970, 1, 1, tzinfo=UTC) < at < datetime(1971, 1, 1, tzinfo=UTC) < datetime.now(UTC):
        raise ValueError(f"the time of {type} is in 1970, like a timestamp in the wrong unit; {expected}")
    if at.tzname() == "LMT":
        raise ValueError(f"the time of {type} has an offset of the 19th century, as pytz gives it; use ZoneInfo")
    return at.isoformat()
