"""Looks at the status pages whenever an event has waited for too long."""

import contextlib
import re
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from threading import Event as Flag
from typing import Any

import psycopg

from .company import SERVICES, Company
from .ledger import Event, Ledger, Route

LONGEST_UNREPORTED_WAIT = 15

# A page shows a lag from 5 s on. A shorter one of the outbox, which it always shows, explains no long wait.
SHOWN_LAG = re.compile(r"lag (?![0-4](\.\d)? ?s)")


class Watch:
    def __init__(self, company: Company) -> None:
        self._company, self._ledger = company, Ledger(company)
        self.reported = 0
        """How often a page has said that an event waits for too long."""
        self.unreported: list[str] = []
        """The cases in which no page has said so."""

    def look(self) -> None:
        if not (late := self._late_events()):
            return
        pages = {service: self._company.page(service) for service in SERVICES}
        # An event may have had its effect while the pages were read.
        for route, event in late.items() & self._late_events().items():
            if any(_reports(pages[service], route) for service in {route.source, route.service}):
                self.reported += 1
            else:
                seconds = time.time() - event.created_at
                shown = {service: page and page["stages"] for service, page in pages.items()}
                self.unreported.append(f"{event.type} has waited {seconds:.0f} s for {route.name}: {shown}")

    def _late_events(self) -> dict[Route, Event]:
        """Returns the oldest event of each route on which one is late."""
        for service in SERVICES:
            # Nothing changes in a database while it is down.
            with contextlib.suppress(psycopg.OperationalError):
                self._ledger.read((service,))
        late: dict[Route, Event] = {}
        for route, event in self._ledger.waiting():
            if time.time() - event.created_at > LONGEST_UNREPORTED_WAIT:
                late.setdefault(route, event)
        return late


def _reports(page: Mapping[str, Any] | None, route: Route) -> bool:
    if page is None:
        return False
    stages = [stage for stage in page["stages"] if stage["part"] == "outbox" or stage["name"] == route.name]
    return bool(page["problems"]) or any(SHOWN_LAG.search(stage["backlog"] or "") for stage in stages)


@contextlib.contextmanager
def watching(company: Company) -> Iterator[Watch]:
    watch, ended = Watch(company), Flag()

    def look_each_second() -> None:
        while not ended.wait(1):
            watch.look()

    with ThreadPoolExecutor(1) as thread:
        looking = thread.submit(look_each_second)
        try:
            yield watch
        finally:
            ended.set()
        looking.result()
