"""examples/two-services, with the commands of its page and those of an operator.

Only `init` is a superuser. Everything else has the example's roles in PostgreSQL and its users in NATS. The tests share
one copy of the example, and each leaves it without a waiting event.
"""

import json
import re
import shlex
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from rig.example.company import EXAMPLE, SERVICES, Company, founded
from rig.example.ledger import ROUTES, Event, Ledger
from rig.process import wait_for
from rig.programs import registered


def follow_block(company: Company, number: int) -> Iterator[str]:
    """Types the commands of a block of the page, and gives the output of each."""
    blocks = re.findall(r"```sh\n(.*?)```", (company.folder / "README.md").read_text(), re.DOTALL)
    for line in blocks[number].splitlines():
        match shlex.split(line):
            case ["openssl", "rand", "-hex", "32", file]:
                assert (company.folder / file.removeprefix(">")).exists()
            case ["docker", "compose", "up", *_]:
                bring_up(company)
            case ["docker", "compose", "exec", container, *command]:
                # The page asks for the status while a consumer has a dead letter.
                yield company.run(container, *command, code=3 if command == ["waljet", "status"] else 0)
            case ["docker", "compose", "logs", "--follow", "receiver"]:
                Ledger(company).settle()
                yield company.receiver.out.read_text()
            case _:
                pytest.fail(f"this test does not know the command {line}")


def bring_up(company: Company) -> None:
    """Orders comes first, so its worker `tracking` has to wait for a stream that does not exist yet."""
    company.run("orders-init")
    company.start_waljet("orders")
    worker = company.start("orders")
    worker.wait_until("to miss its stream", lambda: 'answers for stream "SHIPPING"' in worker.log.read_text())
    wait_for("the problem", lambda: re.search("tracking.*SHIPPING", company.waljet("orders", "status", 3)))
    company.run("shipping-init")
    company.start_waljet("shipping")
    company.start("shipping")


@pytest.fixture(scope="module")
def company() -> Iterator[Company]:
    """It has sold one order."""
    if obstacle := registered()["pg"].obstacle():
        pytest.skip(obstacle)
    with founded() as company:
        *_, webhooks = follow_block(company, 0)
        assert sorted(line.split()[2] for line in webhooks.splitlines()) == [
            "order.shipped",
            "shipment.dispatched",
            "shipment.packed",
        ]
        yield company
        assert Ledger(company).faults() == {}
        # `check` tests the permission to publish with a message that the server refuses.
        log = company.nats.servers[0].log.read_text()
        assert [line for line in log.splitlines() if "Violation" in line and "waljet-check" not in line] == []


@pytest.fixture
def shipping(company: Company) -> Callable[..., str]:
    return lambda arguments, code=0: company.waljet("shipping", arguments, code)


def first_event(company: Company, service: str) -> Event:
    ledger = Ledger(company)
    ledger.settle()
    return ledger.events[service][0]


def wait_until_green(company: Company, service: str) -> None:
    try:
        wait_for(f"a green page of {service}", lambda: (company.page(service) or {}).get("problems") == [])
    except AssertionError as error:
        error.add_note(company.problems())
        raise


def listed(shipping: Callable[..., str], owner: str) -> list[dict[str, Any]]:
    return list(json.loads(shipping(f"dead-letters list --json {owner}")))


@pytest.mark.parametrize("service", SERVICES)
def test_the_users_of_nats_have_the_permissions_that_waljet_prints(company: Company, service: str) -> None:
    for user in "process", "worker":
        file = EXAMPLE / f"nats/{service}-{user}.conf"
        command = f"config nats-permissions --for {user} --worker-inbox _{service.upper()}_WORKERS"
        assert file.read_text() == company.waljet(service, command), f"waljet {command} >{file}"


@pytest.mark.parametrize("service", SERVICES)
def test_the_page_and_the_commands_see_all_parts_of_a_service(company: Company, service: str) -> None:
    routes = [route for route in ROUTES if route.service == service]
    consumers = {route.name for route in routes if route.table}
    wait_until_green(company, service)
    stages = (company.page(service) or {})["stages"]
    assert {stage["condition"] for stage in stages} == {"good"}
    assert {stage["name"] for stage in stages if stage["part"] == "consumer"} == consumers

    assert "may dispatch" in company.waljet(service, "check")
    assert json.loads(company.waljet(service, "status --json"))["problems"] == []
    assert all(name in company.waljet(service, "consumers") for name in consumers)
    [target] = {route.name for route in routes} - consumers
    assert target in company.waljet(service, "targets list")


def test_the_commands_for_events(company: Company, shipping: Callable[..., str]) -> None:
    event = first_event(company, "shipping")
    wait_for(
        "the whole way", lambda: re.search("labels: done.*carrier: done", shipping(f"trace {event.id}"), re.DOTALL)
    )
    assert "packing" not in shipping(f"trace {event.id}"), "that consumer reads another stream"
    assert "shipping.shipment." in shipping("route")
    assert json.loads(shipping(f"seek --event {event.id} --json"))["sequence"] == 1
    shipping(f"replay --id {event.id} --yes")
    assert "replay=" in shipping("tail --last 1 --count 1")
    assert "SHIPPING" in shipping("config show")
    for arguments in "config validate", "verify", "slot show --sample 0s", "retention", "status --probe ready":
        shipping(arguments)
    [(end,)] = company.databases["shipping"].sql("SELECT pg_current_wal_lsn()")
    for arguments in "slot drop", f"slot advance --to {end}":
        assert "--yes" in shipping(arguments, 2)


def test_the_commands_for_a_consumer_of_the_other_stream(company: Company, shipping: Callable[..., str]) -> None:
    ledger = Ledger(company)
    shipping("consumers pause packing order.paid")
    order_id = company.run("orders", "python", "orders.py", "buy", "5").strip()
    wait_for("the problem", lambda: re.search("packing.*paused", shipping("status")))
    ledger.read()
    assert ("packing", order_id, "order.paid") in {(route.name, e.order_id, e.type) for route, e in ledger.waiting()}
    shipping("consumers resume packing")
    ledger.settle()

    # The effects come back only if the command moves the position in the stream of orders.
    database = company.databases["shipping"]
    database.sql("TRUNCATE packing")
    shipping("consumers rewind packing --since 1h --yes")
    ledger.settle()

    assert "consumer-in-use" in shipping("consumers drop-type packing order.paid --yes", 1)
    assert "consumer-no-gap" in shipping("consumers accept-gap packing --yes", 1)
    wait_until_green(company, "shipping")


def test_a_consumer_is_moved_bound_and_removed(company: Company, shipping: Callable[..., str]) -> None:
    database = company.databases["shipping"]
    database.sql("SET ROLE shipping; SELECT waljet.add_consumer('forgotten', '{order.*}', 'new', 15, 'ORDERS')")
    shipping("consumers move forgotten --stream SHIPPING --yes")
    shipping("consumers bind forgotten shipping")
    where = "WHERE name = 'forgotten'"
    query = f"SELECT stream, bound_role FROM waljet.consumer_declaration {where}"
    assert database.sql(query) == [("SHIPPING", "shipping")]
    # A consumer that was just declared counts as one with workers.
    database.sql(f"UPDATE waljet.consumer_declaration SET declared_at = now() - interval '1 h' {where} RETURNING name")
    shipping("consumers remove forgotten --yes")
    wait_until_green(company, "shipping")


def test_the_page_discards_an_event_of_the_other_stream(company: Company, shipping: Callable[..., str]) -> None:
    outputs = follow_block(company, 1)
    next(outputs)
    wait_for("the dead letter", lambda: len(listed(shipping, "--consumer packing")) == 2)
    letter, _ = listed(shipping, "--consumer packing")
    assert "nothing to pack" in shipping(f"dead-letters show {letter['letter']} --consumer packing")
    assert "nothing to pack" in shipping(f"dead-letters retry {letter['letter']} --consumer packing --wait 1m", 1)

    status, letters, _ = outputs
    assert re.search("STUCK.*packing", status) and "placed" in letters
    # So that the ledger does not wait for it.
    company.databases["orders"].sql(f"DELETE FROM outbox WHERE id = '{letter['id']}'")
    wait_until_green(company, "shipping")


def test_the_commands_for_dead_letters_of_the_relay(company: Company, shipping: Callable[..., str]) -> None:
    insert = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('van', '7', E'left\\n')"
    company.databases["shipping"].sql(f"SET ROLE shipping; {insert}")
    [letter] = wait_for("the dead letter", lambda: listed(shipping, ""))
    shipping(f"dead-letters edit {letter['letter']} --set event_type=left --reason typo")
    shipping(f"dead-letters retry {letter['letter']} --wait 1m")
    assert "typo" in shipping(f"dead-letters show {letter['letter']}")


def test_the_commands_for_targets(company: Company) -> None:
    def orders(arguments: str) -> str:
        return company.waljet("orders", f"targets {arguments}")

    def arrivals() -> int:
        return company.receiver.out.read_text().count(f"/acme {event.id} ")

    ledger = Ledger(company)
    ledger.settle()
    event = next(event for event in ledger.events["orders"] if event.type == "order.shipped")
    assert orders("secret acme") != orders("secret acme --rotate")
    assert "204" in orders("test acme")
    orders("pause acme")
    assert "paused" in orders("show acme")
    orders("resume acme")
    before = arrivals()
    orders(f"resend acme --event {event.id}")
    wait_for("the webhook", lambda: arrivals() > before)
    wait_for("the attempt", lambda: event.id in orders("attempts acme"))
    company.waljet("orders", "dead-letters list --target acme")

    company.run("orders", "python", "orders.py", "subscribe", "former", f"http://{company.receiver_address}/former")
    (company.folder / "orders/credentials.json").write_text('{"headers": {"X-Key": "secret"}}')
    orders("credentials former --from credentials.json")
    orders("remove former --yes")
