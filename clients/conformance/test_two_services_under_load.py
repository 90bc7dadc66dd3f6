"""examples/two-services sells all the time, while its servers fail. NATS has three servers.

Nothing that has survived may be lost, duplicated or reordered. If an event waits for more than 15 s, a page says so.
"""

import contextlib
import re
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from rig.example.company import SERVICES, Company, founded
from rig.example.database import Standby
from rig.example.ledger import Ledger
from rig.example.watch import LONGEST_UNREPORTED_WAIT, Watch, watching
from rig.process import Process, wait_for
from rig.programs import registered

pytestmark = pytest.mark.long

CUSTOMERS = Path(__file__).parent / "rig/example/customers.py"

# An outage lasts for so many seconds, so that the pages have something to say.
OUTAGE = LONGEST_UNREPORTED_WAIT + 5


@pytest.fixture(autouse=True)
def _node() -> None:
    if obstacle := registered()["pg"].obstacle():
        pytest.skip(obstacle)


class Business:
    def __init__(self, company: Company, watch: Watch) -> None:
        self._company, self.watch, self.ledger = company, watch, Ledger(company)
        [subscription] = re.findall(r"python orders.py subscribe .*", (company.folder / "README.md").read_text())
        company.run("orders", *subscription.split())
        self.customers = company.start("orders", "python", "-P", CUSTOMERS)

    def paid_orders(self) -> list[str]:
        return self.customers.out.read_text().split()

    def go_on(self) -> None:
        """Waits until an order that is placed from now on has made its whole way."""
        count = len(self.paid_orders()) + 10
        self.customers.wait_until("to buy", lambda: len(self.paid_orders()) >= count)
        webhook = f'order.shipped {{"order": "{self.paid_orders()[count - 1]}"}}'
        try:
            wait_for("an order to be shipped", lambda: webhook in self._company.receiver.out.read_text())
        except AssertionError as error:
            error.add_note(self._company.problems())
            raise

    def lost_orders(self) -> set[str]:
        # The other service has shipped most lost orders, so the outbox can still get later events of them.
        paid = {event.order_id for event in self.ledger.events["orders"] if event.type == "order.paid"}
        return set(self.paid_orders()) - paid


@contextlib.contextmanager
def selling(company: Company) -> Iterator[Business]:
    with watching(company) as watch:
        business = Business(company, watch)
        business.go_on()
        yield business
        business.customers.kill()
        assert business.ledger.faults() == {}
    print(f"{len(business.paid_orders())} orders, of which the database has lost {len(business.lost_orders())}")
    assert not watch.unreported, "\n".join(watch.unreported[:3])
    for service in SERVICES:
        wait_for(f"a green page of {service}", lambda: (company.page(service) or {}).get("problems") == [])  # noqa: B023


def start(company: Company, *options_of_init: str, **variables: str) -> list[Process]:
    for service in SERVICES:
        company.run(f"{service}-init", *company.command_of(f"{service}-init"), *options_of_init)
    return [process for name in SERVICES for process in (company.start_waljet(name, **variables), company.start(name))]


def stop(processes: list[Process]) -> None:
    """None may have ended before, since nothing would have started it again."""
    assert {process.name: process.exit_code for process in processes if process.exit_code is not None} == {}
    assert [process.stop() for process in processes] == [0] * len(processes)


def test_a_restart_of_each_server_of_nats() -> None:
    with founded(brokers=3) as company:
        processes = start(company)
        with selling(company) as business:
            for server in company.nats.servers:
                server.kill()
                business.go_on()
                server.start()
                server.wait_until("to be healthy", company.nats.healthy)
                business.go_on()
        assert business.lost_orders() == set()
        stop(processes)


def test_a_failover_of_each_database_to_a_synchronous_standby() -> None:
    with founded(brokers=3, standby=Standby.SYNCHRONOUS) as company:
        processes = start(company, "--failover")
        with selling(company) as business:
            for database in company.databases.values():
                database.wait_for_standby()
                database.primary.crash()
                time.sleep(OUTAGE)
                database.promote_standby()
                business.go_on()
        assert business.lost_orders() == set() and business.watch.reported
        stop(processes)


def test_a_failover_of_each_database_to_an_asynchronous_standby_that_lacks_commits() -> None:
    with founded(brokers=3, standby=Standby.ASYNCHRONOUS) as company:
        processes = start(company, WALJET_POSTGRES__ON_GAP="catch-up")
        with selling(company) as business:
            for database in company.databases.values():
                database.wait_for_standby()
                database.cut_standby_off()
                business.go_on()
                database.primary.crash()
                time.sleep(OUTAGE)
                database.promote_standby()
                business.go_on()
        assert business.lost_orders() and business.watch.reported
        stop(processes)
