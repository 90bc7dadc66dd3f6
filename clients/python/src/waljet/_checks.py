"""Refuses the values of options that cannot work. Durations are in seconds."""

import re
import time
from datetime import timedelta

from ._log import warn_once

HOUR = 60 * 60
DAY = 24 * HOUR

# People mean these numbers as milliseconds: as seconds, none is a round length of time.
USUAL_MILLISECONDS = {1000 * seconds for seconds in (5, 10, 15, 30, 60, 120, 300, 600, HOUR, DAY, 7 * DAY)}

NOT_IN_A_STREAM_NAME = re.compile(r"[\s\x00-\x1f\x7f-\x9f.*>/\\]")


def check_text(what: str, value: object, most: int) -> None:
    if not isinstance(value, str) or not 1 <= len(value.encode()) <= most:
        raise ValueError(f"{what} is {value!r:.80}; expected a string of 1 to {most} bytes")


def check_stream(name: str) -> None:
    check_text("stream", name, 255)
    if NOT_IN_A_STREAM_NAME.search(name):
        raise ValueError(
            f"stream is {name!r:.80}; expected the name of a stream, such as 'SHIPPING', "
            "without white space, control characters or any of . * > / \\"
        )


def check_count(what: str, value: object, most: int) -> None:
    if type(value) is not int or not 1 <= value <= most:
        raise ValueError(f"{what} is {value!r}; expected a whole number from 1 to {most}")


def check_seconds(what: str, value: object, least: float, most: float) -> None:
    if isinstance(value, bool) or not isinstance(value, int | float) or not least <= value <= most:
        raise ValueError(f"{what} is {value!r}; expected seconds, from {least:g} to {most:.0f}")
    warn_of_milliseconds(what, value)


def duration(what: str, value: object, least: float, most: float) -> float:
    """Returns the seconds of a number or a timedelta."""
    seconds = value.total_seconds() if isinstance(value, timedelta) else value
    if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not least <= seconds <= most:
        raise ValueError(f"{what} is {value!r:.80}; expected seconds or a timedelta, from {least:g} to {most:.0f} s")
    warn_of_milliseconds(what, value)
    return float(seconds)


def warn_of_milliseconds(what: str, value: object) -> None:
    if isinstance(value, int | float) and value in USUAL_MILLISECONDS:
        length = timedelta(seconds=value)
        warn_once(f"{what} is {value}, which means {length}; expected seconds, and not milliseconds")


def is_timestamp(seconds: float) -> bool:
    """Returns whether a length of time is rather a point in time, in seconds since 1970."""
    # A test may have set its clock to 1970.
    return seconds >= 1e9 and -365 * DAY <= seconds - time.time() <= 20 * 365 * DAY


def check_flag(what: str, value: object) -> None:
    if not isinstance(value, bool):
        raise ValueError(f"{what} is {value!r:.80}; expected True or False")


def check_switch(what: str, value: object) -> None:
    """For a flag that also takes 0, 1 and None. A text comes from a variable, and "false" would mean True."""
    if isinstance(value, str) and value.lower() not in ("", "1", "true", "yes", "on"):
        check_flag(what, value)
