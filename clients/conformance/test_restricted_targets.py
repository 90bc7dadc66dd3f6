"""The previous release would send every event to a restricted target, so its deliverer stops at the first one."""

import contextlib
import itertools
import json
from pathlib import Path

import pytest
from rig.process import Process, wait_for
from rig.releases import PREVIOUS, built
from rig.serve import installed
from rig.servers import Nats, program

pytestmark = [pytest.mark.long, pytest.mark.independent]

# A private type, another tenant's order, and the only event that a restricted target of acme may get.
EVENTS = """INSERT INTO outbox (aggregate_type, event_type, aggregate_id, tenant_id, payload)
    SELECT type, 'created', '1', tenant, jsonb_build_object('of', tenant)
    FROM (VALUES ('job', 'acme'), ('order', 'globex'), ('order', 'acme')) events (type, tenant)"""
PUBLISH_ORDERS = "INSERT INTO waljet.public_event_type VALUES ('order.*')"
RESTRICTIONS = {
    "a new target": """INSERT INTO waljet.target (name, url, tenant_id) SELECT 'new', url, 'acme' FROM waljet.target;
        DELETE FROM waljet.target WHERE name = 'old'""",
    "a changed target": "UPDATE waljet.target SET private_types = false, all_tenants = false, tenant_id = 'acme'",
}


@pytest.mark.parametrize("restriction", RESTRICTIONS)
def test_the_previous_deliverer_serves_only_the_targets_that_it_understands(restriction: str) -> None:
    old, new, numbers = built(PREVIOUS).program, program("WALJET_PROGRAM"), itertools.count()
    with installed(has_slot=True) as shop, contextlib.ExitStack() as cleanup:
        nats = Nats(shop.folder, program("WALJET_NATS_SERVER"))
        cleanup.callback(nats.kill)
        variables = shop.variables | {"NATS_URL": nats.url, "WALJET_ADMIN__LISTEN": "off"}

        def start(waljet: Path, *arguments: str) -> Process:
            own = variables | {"WALJET_DELIVER__LISTEN": "off"}
            process = Process(shop.folder / f"process-{next(numbers)}", [waljet, *arguments], variables=own)
            cleanup.callback(process.kill)
            return process

        def received() -> list[tuple[str, str]]:
            events = [json.loads(body) for _, body in list(shop.target.requests)]
            return [(event["type"], event["data"]["of"]) for event in events]

        assert start(old, "init", "--with", "deliver").wait() == 0
        shop.sql("INSERT INTO waljet.target (name, url) VALUES ('old', %s)", [shop.target.url])
        start(old, "run")
        running = start(old, "deliver")
        shop.sql(EVENTS)
        wait_for("the webhooks before the migration", lambda: len(received()) == 3)
        assert start(new, "init", "--with", "deliver").wait() == 0
        shop.sql(f"{PUBLISH_ORDERS}; {EVENTS}")
        shop.wait_for_rows("waljet.target_status WHERE delivered = 6", 1)
        assert sorted(received()[3:]) == sorted(received()[:3])

        shop.sql(f"{RESTRICTIONS[restriction]}; {EVENTS}")
        running.wait_until("to stop", lambda: "schema-newer" in running.log.read_text())
        later = start(old, "deliver")
        assert later.wait() != 0 and "schema-newer" in later.log.read_text()
        assert len(received()) == 6

        start(new, "deliver")
        wait_for("the public event", lambda: len(received()) > 6)
        assert start(new, "wait").wait() == 0
        assert received()[6:] == [("order.created", "acme")]
