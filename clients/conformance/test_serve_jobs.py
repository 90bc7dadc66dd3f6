"""Long jobs in a deployment of `waljet serve`, and events that end it."""

import json
import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from rig.process import wait_for
from rig.programs import registered
from rig.serve import Installation, Instance, installed

pytestmark = pytest.mark.independent

COMMAND = ("--", sys.executable, str(Path(__file__).with_name("rig") / "job_worker.py"))
DEAD_LETTERS = "waljet.consumer_event WHERE dead"
# Without the reports of the old process, the new one would have given these jobs up.
REPORTED_FOR_LONG = "waljet.consumer_job WHERE reported_at > (SELECT min(at) FROM effect) + interval '8 s'"


@pytest.fixture
def shop() -> Iterator[Installation]:
    with installed(has_slot=False) as installation:
        (installation.folder / "calls").touch()
        yield installation


def start(shop: Installation) -> Instance:
    instance = shop.serve(COMMAND, NOTES=str(shop.folder), WALJET_SHUTDOWN__DRAIN_TIMEOUT="1s")
    (shop.folder / "serve").write_text(str(instance.pid))
    return instance


def lead(shop: Installation) -> Instance:
    instance = start(shop)
    instance.wait_until("to serve its worker", lambda: instance.leads() and shop.count("waljet.consumer"))
    return instance


def publish(shop: Installation, event_type: str, order: int, **data: object) -> None:
    statement = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload) VALUES ('order', %s, %s, %s)"
    shop.sql(statement, [order, event_type, json.dumps(data)])


def calls(shop: Installation) -> list[int]:
    return sorted(map(int, (shop.folder / "calls").read_text().split()))


def test_long_jobs_end_in_the_old_process_while_the_new_one_leads(shop: Installation) -> None:
    old = lead(shop)
    publish(shop, "exported", 1)
    publish(shop, "exported", 2, fails=True)
    old.wait_until("to start both jobs", lambda: calls(shop) == [1, 2])
    new = start(shop)
    new.wait_until("to stand by", new.is_ready)
    old.signal(signal.SIGTERM)
    for event_type, order in ("paid", 1), ("exported", 3), ("paid", 4):
        publish(shop, event_type, order)
    shop.wait_for_rows("effect", 1)
    shop.wait_for_rows(REPORTED_FOR_LONG, 2)
    assert calls(shop) == [1, 2] and shop.sql("SELECT aggregate FROM effect") == [(4,)]

    (shop.folder / "finish").touch()
    assert old.wait() == 0
    shop.wait_for_rows("effect", 4)
    shop.wait_for_rows(f"{DEAD_LETTERS} AND reason ~ 'the disk is full'", 1)
    assert calls(shop) == [1, 2, 3]
    of_first = shop.sql("SELECT consumer FROM effect WHERE aggregate = 1 ORDER BY n")
    assert of_first == [("order.exported",), ("order.paid",)]


@pytest.mark.long
@pytest.mark.parametrize("adapter", ["pg", "go-pgx", "sqlx"])
def test_a_long_job_survives_a_handover_in_each_language(shop: Installation, adapter: str) -> None:
    program, gate = registered()[adapter], shop.folder / "finish"
    if obstacle := program.obstacle():
        pytest.skip(obstacle)
    shop.sql("ALTER TABLE effect ADD event_id text, ADD worker text, ADD attempt int, ADD batch int, ADD seen text")
    handlers = [{"on": "order.paid"}, {"on": "order.exported", "transaction": False, "timeout": 600}]
    shop.variables["PATH"] += os.pathsep + os.environ["PATH"]
    shop.variables |= {
        "WORKER_CONSUMER": "billing",
        "WORKER_OPTIONS": json.dumps({"concurrency": 4}),
        "WORKER_HANDLERS": json.dumps(handlers),
    }
    command = ["--", "sh", "-c", 'cd "$0" && exec "$@"', str(program.folder), *program.command]
    old = shop.serve(command, WORKER_NAME="old")
    old.wait_until("to lead", old.leads)
    publish(shop, "exported", 1, hold=str(gate), answer=True)
    old.wait_until("to start the job", lambda: "call " in old.out.read_text())
    new = shop.serve(command, WORKER_NAME="new")
    new.wait_until("to stand by", new.is_ready)
    old.signal(signal.SIGTERM)
    new.wait_until("to lead", new.leads)
    publish(shop, "paid", 1)
    publish(shop, "paid", 2)
    shop.wait_for_rows(REPORTED_FOR_LONG, 1)

    gate.touch()
    assert old.wait() == 0
    shop.wait_for_rows("effect", 3)
    effects = "SELECT event_type, aggregate_id, worker FROM effect JOIN outbox ON id::text = event_id ORDER BY n"
    assert shop.sql(effects) == [("paid", "2", "new"), ("exported", "1", "old"), ("paid", "1", "new")]
    assert [serve.out.read_text().count("call ") for serve in (old, new)] == [1, 2]


@pytest.mark.parametrize(("kills", "deaths"), [("worker", 3), ("container", 4)])
def test_an_event_that_ends_serve_at_each_start_becomes_a_dead_letter(
    shop: Installation, kills: str, deaths: int
) -> None:
    serve = lead(shop)
    # Only this record tells the next dispatcher that it follows a crash. Without it, one more death is needed.
    shop.wait_for_rows("waljet.consumer_dispatch WHERE handover ->> 'is_active' = 'true'", 1)
    publish(shop, "poisoned", 1, kills=kills)
    for _ in range(deaths):
        assert serve.wait() != 0
        serve = start(shop)
    serve.wait_until("to give the event up", lambda: shop.count(DEAD_LETTERS))
    publish(shop, "paid", 2)
    wait_for("the next order", lambda: shop.count("effect"))
    assert calls(shop) == [1] * deaths
