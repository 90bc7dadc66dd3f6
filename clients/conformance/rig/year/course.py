"""The course of a year: its beginning, its weeks with a check after each, and its end."""

import contextlib
import os
import shutil
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from ..releases import Release
from ..servers import program
from . import checks
from .cluster import TOOLS
from .incidents import Week, restore_of_an_old_snapshot, take_snapshot
from .shop import Shop


@contextlib.contextmanager
def year(release: Release, source: str, seed: int) -> Iterator[Shop]:
    """With an even seed, it begins on the oldest PostgreSQL. A failure keeps the logs and the last cluster."""
    newest = program("WALJET_PG_BIN")
    if not _has_tools(newest):
        pytest.skip(f"this PostgreSQL lacks one of {', '.join(TOOLS)}")
    oldest = program("WALJET_OLD_PG_BIN")
    postgres = oldest if seed % 2 == 0 and _has_tools(oldest) else newest
    folder = Path(tempfile.mkdtemp(prefix=f"waljet-year-{source}-{seed}-"))
    folder.chmod(0o755)
    print(f"WALJET_SEED={seed}; the logs are in {folder}")
    with contextlib.ExitStack() as cleanup:
        shop = Shop(folder, cleanup, release, postgres, source, seed)
        with _period(shop, "the beginning"):
            _begin(shop)
        yield shop
        with _period(shop, "the end"):
            _end(shop)
    if not os.environ.get("WALJET_KEEP"):
        shutil.rmtree(folder)


def live_through(shop: Shop, weeks: Sequence[Week]) -> None:
    _take_snapshots_for(shop, weeks[0])
    for number, (week, next_week) in enumerate(zip(weeks, [*weeks[1:], []], strict=True), 1):
        with _period(shop, f"week {number} of {len(weeks)}: {' and '.join(incident.__name__ for incident in week)}"):
            _take_snapshots_for(shop, next_week)
            first, *others = week
            first(shop)
            for incident in others:
                # It comes before the recovery from the first one, or at some point of it.
                time.sleep(shop.chance.choice([0, shop.chance.uniform(0, 5)]))
                shop.note(f"  and now {incident.__name__}")
                incident(shop)
            checks.has_recovered(shop)


def _has_tools(binaries: Path) -> bool:
    return all((binaries / tool).exists() for tool in TOOLS)


@contextlib.contextmanager
def _period(shop: Shop, name: str) -> Iterator[None]:
    shop.note(name)
    try:
        yield
    except Exception as error:
        shop.note(f"failed: {error}")
        raise AssertionError(f"{name}: {error}") from error


def _take_snapshots_for(shop: Shop, week: Week) -> None:
    shop.old_snapshots += [take_snapshot(shop) for _ in range(week.count(restore_of_an_old_snapshot))]


def _begin(shop: Shop) -> None:
    checks.has_recovered(shop)
    with shop.connect() as connection:
        connection.execute("SELECT publish('order.changed', aggregate) FROM disputed")
    checks.has_recovered(shop)


def _end(shop: Shop) -> None:
    """The dispute ends, so that the dead letter and the events behind it take effect, too."""
    with shop.connect() as connection:
        connection.execute("DELETE FROM disputed")
        shop.waljet("dead-letters", "retry", "--consumer", "billing", "--all", "--yes")
        checks.everything_expires(shop)
        events: dict[str, int] = dict(connection.execute("SELECT type, count(*) FROM event GROUP BY type").fetchall())
        [(effects,)] = connection.execute("SELECT count(*) FROM effect")
    assert events["order.changed"] == events["invoice.written"] >= events["reminder.due"] > 0, events
    assert shop.serve.stop() == 0
    shop.note(f"{sum(events.values())} events, {effects} effects, {len(shop.target.requests)} webhooks")
