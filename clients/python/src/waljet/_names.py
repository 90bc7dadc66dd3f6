"""Finds names of consumers and patterns of types that would silently mean something else.

clients/conformance/options.json has the examples on which all libraries agree.
"""

import re

from ._checks import check_text
from ._log import warn_once

CONTROL_CHARACTER = re.compile("[\x00-\x1f\x7f-\x9f]")
# The two characters without a width come from a file's first bytes, or from a copied text.
SPACE_AT_AN_END = re.compile(r"\A[\s\ufeff\u200b]|[\s\ufeff\u200b]\Z")

# With the workers of job queues, `on` adds a listener for these. Here it would declare a type that never comes.
LISTENER_NAMES = {"error", "failed", "completed", "ready", "close", "closed", "active", "stalled", "drained"}

MISTAKES_OF_PATTERNS = {
    CONTROL_CHARACTER: "expected one without a line break or another control character",
    re.compile(r"(^|\.)[>#%](\.|$)"): "expected * as the wildcard, which stands for any characters, as in 'order.*'",
    re.compile(r"^\.|^[^.]*\.$"): "expected a text on both sides of the dot, as in 'order.*' or '*.created'",
    SPACE_AT_AN_END: "expected one without white space at its beginning and its end",
    # The name of a generic class, such as Pair<A, B>, is no list.
    re.compile(r"^[^<]*([,;|]|\.[^<]* [^<]*\.)"): (
        "expected each type as an argument of its own, as in on('order.created', 'order.paid'); "
        "if this is one type, write * in place of the separator"
    ),
}


def check_consumer(name: str) -> None:
    check_text("the name of the consumer", name, 200)
    if "\0" in name:
        raise ValueError(f"the name of the consumer is {name!r:.80}; expected one without the control character NUL")
    if CONTROL_CHARACTER.search(name) or SPACE_AT_AN_END.search(name):
        warn_once(
            f"the name of the consumer, {name!r:.80}, has a control character, or white space at an end. Each other "
            "spelling is another consumer, which gets all events again"
        )


def check_pattern(pattern: str) -> None:
    check_text("the type", pattern, 255)
    if pattern in LISTENER_NAMES:
        raise ValueError(
            f'on() takes a type of events, such as "order.created", and not {pattern!r}; '
            "to see the errors of all handlers, use @worker.around"
        )
    for mistake, expected in MISTAKES_OF_PATTERNS.items():
        if mistake.search(pattern):
            raise ValueError(f"the type is {pattern!r:.80}; {expected}")
