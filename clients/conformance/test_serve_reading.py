"""Commands read the events that the built-in store of `waljet serve` has evicted, and say which ones they cannot."""

import contextlib
import json
import re
from collections.abc import Iterator
from typing import Any
from urllib.parse import urlsplit

import pytest
from rig.proxy import Proxy
from rig.serve import Installation, Instance, installed

pytestmark = pytest.mark.independent

EVENTS = 30


@pytest.fixture
def shop() -> Iterator[Installation]:
    with installed(has_slot=False) as installation:
        yield installation


def with_evicted_events(shop: Installation, padding: int = 0) -> Instance:
    serve = shop.serve([], WALJET_SERVE__MAX_STORE="5MiB")
    serve.wait_until("to lead", serve.leads)
    shop.place(EVENTS, padding)
    shop.wait_for_rows(f"waljet.checkpoint WHERE stream_sequence = {EVENTS}", 1)
    serve.wait_until("to evict", lambda: serve.stored() == 1)
    return serve


def objects(output: str) -> list[Any]:
    """Returns the JSON among what a command has printed."""
    return [json.JSONDecoder().raw_decode(output, start.start())[0] for start in re.finditer(r"(?m)^\{", output)]


def test_commands_read_evicted_events_and_name_those_without_rows(shop: Installation) -> None:
    serve = with_evicted_events(shop)

    def run(line: str, code: int = 0) -> str:
        return shop.waljet(*line.split(), beside=serve, code=code)

    for begin in ("--since 10m", "--last 100", "--last 100 --subject outbox.order.>"):
        events = objects(run(f"tail {begin} --count {EVENTS} --json"))
        assert [event["sequence"] for event in events if "left_out" not in event] == list(range(1, EVENTS + 1))
    assert json.loads(events[10]["payload"])["version"] == 2
    gone = events[1]
    for place in (f"--event {gone['id']}", f"--lsn {gone['position']}"):
        assert objects(run(f"seek {place} --json"))[0]["sequence"] == 2

    shop.sql("DELETE FROM outbox WHERE id = %s", [gone["id"]])
    events = objects(run("tail --since 10m --count 3 --json"))
    assert [event.get("left_out") for event in events] == [None, [{"from": 2, "to": 2, "reason": "rows_gone"}], None]
    assert "left-out=2..2" in run("tail --since 10m --count 2")
    report = objects(run("verify --json"))[0]
    assert (report["rows"]["stored"], report["events_not_compared"]) == (EVENTS - 1, 1)
    assert "from sequence 2 to 2" in objects(run(f"trace {gone['id']} --json", code=3))[0]["warnings"][0]
    assert re.search(r"(?m)^attention .* from sequence 2 to 2", run(f"trace order/{gone['aggregate_id']}"))

    # Without the privilege, the events are not absent.
    shop.sql("REVOKE SELECT ON outbox FROM shop")
    assert "GRANT SELECT" in run("tail --since 10m --count 1", code=1)


def test_a_new_store_does_not_hide_that_a_row_was_deleted(shop: Installation) -> None:
    assert with_evicted_events(shop).stop() == 0
    shop.sql("DELETE FROM outbox WHERE aggregate_id = '3'")
    serve = shop.serve([])
    serve.wait_until("to lead", serve.leads)
    assert "3 of the stream's sequences are empty" in shop.waljet("verify", beside=serve)
    assert "may be incomplete" in shop.waljet("trace", "order/3", beside=serve, code=3)


def test_a_trace_from_another_machine_moves_no_payloads(shop: Installation) -> None:
    padding, url = 200_000, shop.variables["DATABASE_URL"]
    with_evicted_events(shop, padding)
    port = urlsplit(url).port or 0
    with contextlib.closing(Proxy(port)) as proxy:
        remote = {"DATABASE_URL": url.replace(f":{port}", f":{proxy.port}")}
        events = objects(shop.waljet("trace", "order/3", "--json", variables=remote))[0]["events"]
        assert [event["state"] for event in events] == ["stored"] * 3
        assert objects(shop.waljet("trace", events[0]["id"], "--json", variables=remote))[0]["state"] == "stored"
        assert 0 < proxy.bytes_from_target < padding
