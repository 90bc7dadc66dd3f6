"""What has to hold after each incident: the checks of the year, and those of a shared stream."""

from ..comparison import differences
from ..process import wait_for
from ..year.checks import check_events
from .site import Site

EVENTS = "SELECT id::text, type || aggregate FROM event ORDER BY version"
OPEN_DEAD_LETTERS = "SELECT number, reason FROM waljet.dead_letter WHERE state = 'dead'"
READ_SLOTS = "SELECT 1 FROM pg_replication_slots WHERE active AND datoid > 0"
EFFECTS_WITHOUT_EVENT = "SELECT consumer, event::text FROM effect WHERE event NOT IN (SELECT id FROM event)"


def has_recovered(site: Site, *, may_lose_commits: bool = False, may_have_holes: bool = False) -> None:
    """All events up to now, and some new ones, take effect while the writers continue."""
    site.writers.commit(2)
    with site.connect() as connection:
        [(last,)] = connection.execute("SELECT max(number) FROM event")
        due = {id for (id,) in connection.execute("SELECT id::text FROM event WHERE number <= %s", [last])}
        check_events(site, connection, last)
    site.wait_until_ready()
    assert not (letters := site.sql(OPEN_DEAD_LETTERS)), f"the relay has dead letters: {letters}"
    if not site.is_serve:
        _check_stream(site, due, may_lose_commits=may_lose_commits, may_have_holes=may_have_holes)
    slots = site.sql("SELECT slot_name FROM pg_replication_slots WHERE slot_type = 'logical' AND NOT temporary")
    assert slots == ([("waljet",)] if site.has_slot else []), f"the primary has the slots {slots}"
    if site.has_slot:
        wait_for("a reader of the slot", lambda: site.sql(READ_SLOTS))
    site.note(f"    {len(due)} events are right")


def ends_well(site: Site) -> None:
    """The dispute ends, so that the dead letter and the events behind it take effect, too."""
    site.sql("DELETE FROM disputed")
    site.waljet("dead-letters", "retry", "--consumer", "billing", "--all", "--yes")
    has_recovered(site)
    site.writers.is_paused = True
    with site.connect() as connection:
        check_events(site, connection, None)
    wait_for("waljet status to find no problem", lambda: site.try_waljet("status")[0] == 0)
    [(events, effects)] = site.sql("SELECT count(*), (SELECT count(*) FROM effect) FROM event")
    webhooks = len(site.target.requests)
    site.note(f"{events} events, {effects} effects, {webhooks} webhooks, {len(site.lost)} events of lost commits")


def _check_stream(site: Site, due: set[str], *, may_lose_commits: bool, may_have_holes: bool) -> None:
    # In this order, each effect has its message, and each message its row, although the writers continue.
    strays = site.sql(EFFECTS_WITHOUT_EVENT)
    sequences = site.stored_ids()
    aggregates: dict[str, str] = dict(site.sql(EVENTS))
    stored = [id for id in sequences.values() if id]
    if may_lose_commits:
        site.lost |= set(stored) - set(aggregates)
    assert len(set(strays)) == len(strays), f"events of lost commits have taken effect twice: {strays}"
    assert {id for _, id in strays} <= site.lost, f"effects have no event: {strays}"

    if may_have_holes and (holes := len(sequences) - len(stored)):
        assert len(due - set(stored)) == holes, f"{holes} sequences are empty, and the stream lacks {due - set(stored)}"
        report = site.waljet("status", code=4)
        assert f"lacks {holes} of the events" in report, report
        site.note(f"    waljet status reports a hole of {holes} events")
        due = due & set(stored)
    wanted = due | set(stored)
    expected = {id: aggregate for id, aggregate in aggregates.items() if id in wanted} | {id: id for id in site.lost}
    faults = differences(expected, stored)
    assert not faults, f"the stream differs from the database: {faults}"
