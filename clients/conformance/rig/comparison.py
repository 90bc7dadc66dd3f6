"""Compares what has arrived with what was sent."""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from typing import Any


def differences(aggregate_of: Mapping[str, str], found: Sequence[str]) -> dict[str, Any]:
    """Takes the aggregate of each event id, in the order of the events, and the ids in the order of their arrival.

    The result is empty if each event has arrived once, in its aggregate's order.
    """
    counts = Counter(found)
    sent, handled = defaultdict(list), defaultdict(list)
    for id, aggregate in aggregate_of.items():
        if id in counts:
            sent[aggregate].append(id)
    for id in counts:
        handled[aggregate_of.get(id)].append(id)
    faults = {
        "lost": [id for id in aggregate_of if id not in counts],
        "duplicated": [id for id, count in counts.items() if count > 1],
        "unexpected": handled[None],
        "reordered": [aggregate for aggregate, ids in sent.items() if ids != handled[aggregate]],
    }
    return {kind: (len(which), which[:5]) for kind, which in faults.items() if which}
