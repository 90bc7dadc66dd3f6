"""Warns if a new consumer is about to repeat the past: a handler that sends mail would write to all past customers."""

from collections.abc import Awaitable, Callable, Sequence

from ._adapter import literal

# Runs a statement in a transaction of its own, and returns its value.
Ask = Callable[[str], Awaitable[object]]

# A larger outbox would hold the start up.
MOST_ROWS = 1_000_000

MAY_READ_OUTBOX = "SELECT has_table_privilege(to_regclass('public.outbox'), 'SELECT')"
COUNT_ROWS = """SELECT count(*) FILTER (
    WHERE aggregate_type || '.' || event_type LIKE ANY ({patterns}) OR event_type LIKE ANY ({patterns})
) || ' ' || count(*) FROM (SELECT aggregate_type, event_type FROM public.outbox LIMIT {most}) AS sample"""
COUNT_STORED = """SELECT max(CAST(mark ->> 'sequence' AS bigint))
FROM jsonb_array_elements(waljet.stream_marks()) AS mark WHERE {condition}"""


async def warning_about_old_events(ask: Ask, patterns: Sequence[str], stream: str | None) -> str | None:
    """Returns None if the database shows that there are no such events. A worker cannot ask the stream itself."""
    matching, rows = await _count_rows(ask, patterns) if stream is None else (0, 0)
    stored = await _count_stored(ask, stream)
    if matching:
        amount = f"{'about' if rows < MOST_ROWS else 'at least'} {matching} old events"
    elif stored is not None and stored > rows:
        amount = f"up to {stored - rows} old events"
    elif stored is None and rows in (0, MOST_ROWS):
        amount = "all old events that the stream has"
    else:
        return None
    return (
        f"this consumer is new, so its handlers ({', '.join(patterns)}) get {amount}. "
        'A new consumer with start="new" gets only the events that follow. To get the old events without this '
        'warning, pass start="first". This consumer now keeps its start, until you remove it with '
        "`waljet consumers remove`. To give a consumer another name, use `waljet consumers rename`"
    )


async def _count_rows(ask: Ask, patterns: Sequence[str]) -> tuple[int, int]:
    """Returns how many rows of the outbox match, and how many it has."""
    escapes = str.maketrans({"\\": "\\\\", "%": "\\%", "_": "\\_", "*": "%"})
    array = f"ARRAY[{', '.join(literal(pattern.translate(escapes)) for pattern in patterns)}]"
    try:
        if not await ask(MAY_READ_OUTBOX):
            return 0, 0
        matching, rows = str(await ask(COUNT_ROWS.format(patterns=array, most=MOST_ROWS))).split()
        return int(matching), int(rows)
    except Exception:
        # The table has other columns.
        return 0, 0


async def _count_stored(ask: Ask, stream: str | None) -> int | None:
    """Returns how many events the relay of this database has stored, if the worker's role may know that."""
    condition = "true" if stream is None else f"mark ->> 'stream' = {literal(stream)}"
    try:
        stored = await ask(COUNT_STORED.format(condition=condition))
        return None if stored is None else int(str(stored))
    except Exception:
        return None
