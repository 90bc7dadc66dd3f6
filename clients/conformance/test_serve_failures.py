"""Handlers that fail under `waljet serve` while events expire: what stays in the database, and what operators see."""

import json
import re
import shlex
import sys
from collections.abc import Iterator
from functools import partial

import pytest
from rig.process import FLOWING_OR_STUCK, wait_for
from rig.serve import Installation, installed

pytestmark = pytest.mark.independent

WORKER = """
import os
import waljet
from waljet.psycopg import Database

worker = waljet.Worker("billing", Database(os.environ["DATABASE_URL"]), start="first")

@worker.on("order.changed")
def bill(event, tx):
    aggregate, version = event.data["aggregate"], event.data["version"]
    if event.attempt == 1 and (10 * version + aggregate) % 199 == 0:
        raise ConnectionError("the provider is away")
    tx.execute("INSERT INTO effect (consumer, aggregate, version) VALUES ('billing', %s, %s)", [aggregate, version])

@worker.on("account.booked")
def book(event, tx):
    raise waljet.Rejected("no such account")

@worker.on("mail.*", on_dead="pass", backoff=3600, attempts=4)
def send(event, tx):
    errors = {"mail.invalid": waljet.Rejected("no such address"), "mail.postponed": waljet.RetryLater(3600)}
    raise errors.get(event.type, ConnectionError("the provider is away"))

worker.run()
"""
SIZES = """SELECT relname, pg_relation_size(oid) FROM pg_class
WHERE relkind IN ('r', 'i') AND (relnamespace = 'waljet'::regnamespace OR relname ^@ 'outbox')"""


@pytest.fixture
def shop() -> Iterator[Installation]:
    with installed(has_slot=True) as installation:
        installation.variables |= {"WALJET_RETENTION__KEEP": "1s", "WALJET_RETENTION__INTERVAL": "200ms"}
        yield installation


def start(shop: Installation) -> None:
    serve = shop.serve(("--", sys.executable, "-c", WORKER))
    serve.wait_until("to lead", serve.leads)
    shop.wait_for_rows("waljet.consumer", 1)


def publish(shop: Installation, aggregate: str, event_type: str) -> str:
    insert = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES (%s, %s, %s) RETURNING id"
    return str(shop.sql(insert, [*aggregate.split("/", 1), event_type])[0][0])


def process_and_expire(shop: Installation, events: int) -> None:
    shop.place(events)
    shop.wait_for_rows("effect", shop.count("placed"))
    wait_for("the cleanup", lambda: shop.count("outbox") == 0)


def test_the_marks_of_failed_events_do_not_pile_up(shop: Installation) -> None:
    start(shop)
    for rounds in range(1, 11):
        # Each is the first event of its aggregate, so it fails with a ticket for the stream.
        shop.sql("""INSERT INTO outbox (aggregate_type, aggregate_id, event_type)
            SELECT 'mail', gen_random_uuid(), 'invalid' FROM generate_series(1, 40)""")
        shop.wait_for_rows(f"waljet.consumer_position WHERE done_to >= {40 * rounds}", 1)
        if shop.count("waljet.consumer_done WHERE sequence <= 40") == 0:
            return
    pytest.fail(f"{shop.count('waljet.consumer_done')} marks are left")


@pytest.mark.long
def test_each_table_and_index_stops_growing(shop: Installation) -> None:
    start(shop)
    shop.sql("INSERT INTO waljet.public_event_type VALUES ('user.*')")
    shop.sql("INSERT INTO waljet.target (name, url, events) VALUES ('acme', %s, '{user.*}')", [shop.target.url])
    sizes = []
    for _ in range(24):
        publish(shop, "user/1", "seen")
        process_and_expire(shop, 2000)
        sizes.append(dict(shop.sql(SIZES)))
        # A round stands for the minute between two runs of autovacuum.
        shop.sql("VACUUM")
    shop.check_effects("billing")
    assert shop.sql("SELECT epoch FROM waljet.consumer") == [(1,)], "a new owner deletes all marks"
    # A round in which many events have waited makes a table larger for a moment. What keeps growing stays large.
    halves = {name: [max(one[name] for one in sizes[:12]), min(one[name] for one in sizes[-3:])] for name in sizes[0]}
    print("bytes in the first half and at the end:", {name: both for name, both in halves.items() if both[1] > 32_768})
    print("kB of the index of marks:", [one["consumer_done_pkey"] // 1024 for one in sizes])
    assert {name: both for name, both in halves.items() if both[1] > 1.5 * both[0] + 65_536} == {}


def test_operators_find_and_clear_what_waits_after_the_retention(shop: Installation) -> None:
    start(shop)
    shop.sql("INSERT INTO waljet.public_event_type VALUES ('user.*')")
    shop.sql("INSERT INTO waljet.target (name, url, events) VALUES ('acme', %s, '{user.*}')", [shop.target.url])
    shop.waljet("targets", "pause", "acme")
    types = {
        "account/7": ["booked", "booked"],
        "mail/7": ["invalid", "failing"],
        "mail/Zo\u00eb's/7%": ["postponed"],
        "user/7": ["seen"],
    }
    ids = {aggregate: [publish(shop, aggregate, one) for one in its_types] for aggregate, its_types in types.items()}
    shop.wait_for_rows("waljet.consumer_event WHERE reason IS NOT NULL", 4)
    wait_for("the cleanup", lambda: shop.count("outbox") == shop.count("waljet.journal_page") == 0)

    def is_traced(aggregate: str, expected: list[str]) -> bool:
        try:
            events = json.JSONDecoder().raw_decode(shop.waljet("trace", aggregate, "--json"))[0]["events"]
        except AssertionError as failure:
            # The command gives each database a few seconds, which a busy machine can exceed.
            if re.search("no response within|the connection attempt timed out", str(failure)):
                return False
            raise
        return [event["id"] for event in events if event["consumers"] or event["targets"]] == expected

    for aggregate, expected in (ids | {"7": ids["account/7"] + ids["mail/7"] + ids["user/7"]}).items():
        wait_for(f"the events of {aggregate}", partial(is_traced, aggregate, expected))

    def wait_for_status(pattern: str) -> re.Match[str]:
        status = partial(shop.waljet, "status", code=FLOWING_OR_STUCK)
        return wait_for(pattern, lambda: re.search(pattern, status(), re.MULTILINE))

    discard = ["dead-letters", "discard", "--consumer", "billing", "--reason", "a test"]
    wait_for_status("^STUCK .*2 dead letters")
    parked = shop.sql("SELECT number::text FROM waljet.consumer_event WHERE key = 'account/7' ORDER BY 1 DESC")
    for (number,) in parked:
        shop.waljet(*discard, number)
    wait_for_status("^attention .*1 dead letter")
    shop.sql("UPDATE waljet.consumer_event SET changed_at = now() - interval '25 h'")
    remark = wait_for_status("more than a day ago.*: waljet (dead-letters .*)")
    assert not re.search("^(STUCK|attention) .*dead letter", remark.string, re.MULTILINE)

    shop.waljet(*shlex.split(remark[1]), "--yes")
    assert shop.sql("SELECT dead FROM waljet.consumer_event") == [(False,), (False,)]
    assert "--include-retrying: 2 events" in shop.waljet(*discard, "--all", "--yes")
    shop.waljet(*discard, "--all", "--include-retrying", "--yes")
    assert shop.count("waljet.consumer_event") == 0


def test_a_dropped_type_leaves_only_the_pauses_that_other_types_need(shop: Installation) -> None:
    serve = shop.serve(())
    serve.wait_until("to lead", serve.leads)
    shop.sql("SELECT waljet.add_consumer('billing', '{order.paid,order.sent,user.*}')")
    shop.sql("UPDATE waljet.consumer_declaration SET paused_types = '{*,order.*,order.paid,user.seen}'")
    for dropped, left in [("order.paid", ["*", "order.*", "user.seen"]), ("user.*", ["*", "order.*"])]:
        shop.waljet("consumers", "drop-type", "billing", dropped, "--yes")
        assert shop.sql("SELECT paused_types FROM waljet.consumer_declaration") == [(left,)]
