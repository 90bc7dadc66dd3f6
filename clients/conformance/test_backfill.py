"""Handlers that come later than their events: `start="first"`, and `waljet consumers backfill`."""

import json
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing
from functools import partial
from typing import Any

import pytest
from rig.consumer import Consumer, Event
from rig.process import Process, free_port, wait_for, without_relay
from rig.programs import Program, registered
from rig.serve import Installation, Instance, installed
from rig.servers import program as server
from rig.service import Service, Setup, running
from rig.usage import peak_mebibytes

FIRST = {"start": "first"}
UNFINISHED = """SELECT 1 FROM waljet.consumer_type WHERE name = %s AND (backfill IS NOT NULL OR needs_check)
    UNION ALL SELECT 1 FROM waljet.consumer_event JOIN waljet.consumer ON id = consumer WHERE name = %s"""


@pytest.fixture(scope="module")
def service() -> Iterator[Service]:
    """A backfill reads the whole stream, so these tests do not share that of the others."""
    with running(Setup()) as service:
        yield service


def events(kind: str, count: int = 3) -> list[Event]:
    return [Event(f"{kind}-{n % 2}", event_type=kind) for n in range(count)]


def deploy(consumer: Consumer, *kinds: str, first: tuple[str, ...] = (), program: Program | None = None) -> Process:
    """The workers of earlier deployments keep running."""
    program = program or registered()["psycopg"]
    return consumer.start(program, kinds=["plain", *kinds, *first], limits=dict.fromkeys(first, FIRST))


def pass_over(*consumers: Consumer) -> None:
    """Returns when the stored positions have passed all events so far."""
    markers = [Event("marker") for _ in consumers]
    for consumer, marker in zip(consumers, markers, strict=True):
        consumer.publish(marker)
    for consumer, marker in zip(consumers, markers, strict=True):
        consumer.wait_for_effects(marker)
    marks = """SELECT 1 FROM waljet.consumer_done JOIN waljet.consumer_position USING (consumer)
        JOIN waljet.consumer ON id = consumer WHERE name = ANY (%s) AND sequence > done_to"""
    names = [consumer.name for consumer in consumers]
    wait_for("the positions", lambda: not consumers[0].service.sql(marks, [names]))


def check_effects(consumer: Consumer, *left_out: Event) -> None:
    expected = [event for event in consumer.published if event not in left_out]
    consumer.wait_for_effects(*expected)
    wait_for("the end of the backfills", lambda: not consumer.service.sql(UNFINISHED, [consumer.name] * 2))
    assert consumer.faults(expected) == {}


def backfill(consumer: Consumer, kind: str, *flags: str) -> tuple[int, int]:
    """Returns the number of its events, and of those in doubt."""
    command = "consumers", "backfill", consumer.name, f"{consumer.name}.{kind}", "--json", "--yes"
    report = json.loads(consumer.service.waljet(*command, *flags))
    return report["events"], report["in_doubt"]


def causes(consumer: Consumer) -> dict[str, Any]:
    [own] = [one for one in json.loads(consumer.service.waljet("consumers", "--json")) if one["name"] == consumer.name]
    return {cause["cause"]: cause for cause in own["causes"]}


def start_waljet(service: Service, name: str, *arguments: str) -> Process:
    variables = without_relay() | {
        "WALJET_POSTGRES__URL": service.postgres.url(),
        "WALJET_NATS__URL": service.nats.url,
        "WALJET_DISPATCH__LISTEN": f"127.0.0.1:{free_port()}",
    }
    return Process(service.folder / name, [server("WALJET_PROGRAM"), *arguments], variables=variables)


def test_a_publisher_may_restart_before_its_worker(service: Service, programs: list[Program]) -> None:
    one_of_each_language = {program.folder: program for program in reversed(programs)}.values()
    with ExitStack() as cleanup:
        pairs = [(cleanup.enter_context(closing(Consumer(service, "late"))), one) for one in one_of_each_language]
        for consumer, program in pairs:
            deploy(consumer, program=program)
            consumer.publish(*(Event("order", event_type=kind) for kind in ["plain", "paid", "sent", "paid"]))
        pass_over(*(consumer for consumer, _ in pairs))
        for consumer, program in pairs:
            deploy(consumer, first=("paid", "sent"), program=program)
            consumer.publish(Event("order", event_type="sent"), Event("order"))
        for consumer, _ in pairs:
            check_effects(consumer)


def test_skipped_events_are_reported_with_a_command_that_repeats_nothing(consumer: Consumer) -> None:
    service, paid = consumer.service, f"{consumer.name}.paid"
    deploy(consumer)
    # The events may have taken effect in this other consumer, so they get no automatic backfill.
    service.sql("SELECT waljet.add_consumer(%s, ARRAY[%s], 'new')", [f"before-{consumer.name}", paid])
    consumer.publish(*events("paid", 5))
    pass_over(consumer)
    deploy(consumer, "paid", "unused")
    hint = wait_for("the report", lambda: causes(consumer).get("skipped events"))["hint"]
    assert any(hint in dispatcher.log.read_text() for dispatcher in service.dispatchers)
    assert f"backfill {consumer.name} {paid}" in service.waljet("trace", consumer.published[0].id)

    dry_run = start_waljet(service, f"{consumer.name}-count", "consumers", "backfill", consumer.name, paid)
    assert dry_run.wait() == 2
    assert "would get 5 events" in dry_run.log.read_text()
    for count in 5, 0:
        assert f"{count} events" in service.waljet(*shlex.split(hint)[1:])
    check_effects(consumer)
    assert backfill(consumer, "*") == (0, 0)
    check_effects(consumer)
    assert "skipped events" not in causes(consumer)


def test_a_wider_pattern_gets_only_what_no_type_has_covered(consumer: Consumer) -> None:
    service, paid = consumer.service, f"{consumer.name}.paid"
    before_the_consumer, processed, dropped = events("sent"), events("paid"), events("paid")
    consumer.publish(*before_the_consumer)
    deploy(consumer)
    release = deploy(consumer, "paid")
    consumer.publish(*processed, *events("sent"))
    consumer.wait_for_effects(*processed)

    # The release is rolled back, but its publisher goes on.
    release.stop()
    consumer.publish(*dropped)
    pass_over(consumer)
    wait_for("the missing handler", lambda: "no handler" in causes(consumer))
    service.waljet("consumers", "drop-type", consumer.name, paid, "--yes")
    check_effects(consumer, *dropped, *(event for event in consumer.published if event.event_type == "sent"))
    consumer.publish(*events("paid"))
    service.sql("SELECT waljet.schedule(%s, 'timer', now(), '{}')", [f"{consumer.name}.due"])
    fired = "SELECT id::text FROM outbox WHERE aggregate_type = %s AND event_type = 'due'"
    consumer.published.append(
        Event("timer", id=wait_for("the timer", lambda: service.sql(fired, [consumer.name]))[0][0])
    )
    pass_over(consumer)

    deploy(consumer, first=("*",))
    check_effects(consumer, *before_the_consumer, *dropped)


def test_events_from_before_the_record_need_a_time(consumer: Consumer) -> None:
    service, old = consumer.service, events("paid-early")
    deploy(consumer)
    consumer.publish(*old)
    service.sql("UPDATE waljet.consumer_declaration SET recorded_since = now() WHERE name = %s", [consumer.name])
    consumer.publish(*events("paid-late", 2))
    pass_over(consumer)
    deploy(consumer, "paid-*")
    assert "--yes" not in wait_for("the report", lambda: causes(consumer).get("skipped events"))["hint"]
    assert backfill(consumer, "paid-*") == (2, 3)
    check_effects(consumer, *old)
    assert backfill(consumer, "paid-early", "--since", "1h") == (3, 3)
    check_effects(consumer)
    assert backfill(consumer, "paid-*", "--since", "1h") == (0, 0)
    check_effects(consumer)


def test_events_are_in_doubt_until_a_dispatcher_takes_over_from_the_crate(consumer: Consumer) -> None:
    service, of_the_crate = consumer.service, events("paid")
    deploy(consumer)
    consumer.publish(*of_the_crate)
    pass_over(consumer)
    # What the takeover by a service without a dispatcher writes.
    service.sql(
        """WITH taken AS (UPDATE waljet.consumer SET epoch = epoch + 1 WHERE name = %s RETURNING name)
        UPDATE waljet.consumer_declaration SET recorded_since = '9999-01-01 00:00Z' WHERE name IN (TABLE taken)""",
        [consumer.name],
    )
    pass_over(consumer)
    consumer.publish(*events("paid", 2))
    pass_over(consumer)
    deploy(consumer, "paid")
    assert backfill(consumer, "paid") == (2, 3)
    check_effects(consumer, *of_the_crate)


def test_a_handler_for_an_old_type_is_no_problem_and_a_skip_ends_a_backfill(consumer: Consumer) -> None:
    service, news = consumer.service, f"{consumer.name}.news"
    unwanted = [Event(str(n), event_type="news") for n in range(1000)]
    # For a consumer with start="new", a type is old if it has existed before that consumer.
    consumer.publish(unwanted[0])
    deploy(consumer)
    consumer.publish(*unwanted[1:])
    pass_over(consumer)
    deploy(consumer, "news")
    check_effects(consumer, *unwanted)
    assert "skipped events" not in causes(consumer)

    service.waljet("consumers", "pause", consumer.name, news)
    assert backfill(consumer, "news") == (999, 0)
    wait_for("the first batch", lambda: len(service.sql(UNFINISHED, [consumer.name] * 2)) > 1)
    assert "backfill" in causes(consumer)
    service.sql("SELECT waljet.add_consumer(%s, ARRAY[%s])", [consumer.name, f"{news}*"])
    drop = start_waljet(service, "drop", "consumers", "drop-type", consumer.name, news, "--yes")
    assert drop.wait() != 0
    assert "would miss its events" in drop.log.read_text()
    service.waljet("consumers", "skip", consumer.name, news, "--reason", "a mistake", "--yes")
    service.waljet("consumers", "resume", consumer.name)
    assert backfill(consumer, "news") == (0, 0)
    check_effects(consumer, *unwanted)


def test_the_repair_in_the_status_of_serve_needs_only_the_database() -> None:
    with installed(has_slot=False) as shop:
        earlier = shop.serve(())
        earlier.wait_until("to lead", earlier.leads)
        shop.sql("SELECT waljet.add_consumer('billing', '{order.created}')")
        # Since this consumer has the type, too, an operator has to ask for the backfill.
        shop.sql("SELECT waljet.add_consumer('shipping', '{order.changed}')")
        shop.place(25)
        earlier.stop()
        shop.lead()
        shop.wait_for_rows("waljet.consumer_type WHERE skipped IS NOT NULL", 1)
        shop.wait_for_rows("waljet.consumer_position WHERE done_to >= 25", 2)
        variables = without_relay() | shop.variables
        status = Process(shop.folder / "status", [server("WALJET_PROGRAM"), "status"], variables=variables)
        status.wait()
        [repair] = set(re.findall("consumers backfill .* --yes", status.out.read_text() + status.log.read_text()))
        assert "consumers backfill billing order.changed" in shop.waljet("trace", "order/1")
        assert "25 events" in shop.waljet(*shlex.split(repair))
        shop.waljet("wait", "--timeout", "50s")
        assert shop.count("effect") == 50
        shop.check_effects()


EARLIER_WORKER = """
import os, waljet, waljet.psycopg
worker = waljet.Worker("billing", waljet.psycopg.Database(os.environ["DATABASE_URL"]))
worker.on("order.created")(lambda event, tx: None)
waljet.run(worker)
"""
ASK_FOR_EARLIER = "SELECT waljet.add_consumer('billing', '{order.changed}', 'first', 5, NULL, '{order.changed}')"


def pass_over_in_a_tiny_store(shop: Installation, count: int) -> Instance:
    shop.variables["WALJET_SERVE__MAX_STORE"] = "5200KiB"
    serve = shop.serve(("--", sys.executable, "-c", EARLIER_WORKER))
    serve.wait_until("to lead", serve.leads)
    shop.wait_for_rows("waljet.consumer", 1)
    shop.place(count, padding=400_000 // count)
    shop.wait_for_rows(f"waljet.consumer_position WHERE done_to >= {count}", 1)
    shop.wait_for_rows(f"waljet.journal_page WHERE last_sequence >= {count}", 1)
    assert serve.stored() < count
    return serve


def check_dry_runs(shop: Installation, count: int) -> None:
    for command in "skip billing order.changed", "drop-type billing order.changed", "remove billing":
        report, _ = json.JSONDecoder().raw_decode(shop.waljet("consumers", *command.split(), "--json", code=2))
        assert sum(report.get(member, 0) for member in ("events", "waiting", "in_stream")) == count, command


def test_dry_runs_count_the_events_of_a_requested_backfill() -> None:
    with installed(has_slot=False) as shop:
        pass_over_in_a_tiny_store(shop, 10).stop()
        shop.sql(ASK_FOR_EARLIER)
        shop.sql("UPDATE waljet.consumer_declaration SET declared_at = '2020-01-01'")
        shop.sql("UPDATE waljet.consumer_position SET seen_at = '2020-01-01'")
        check_dry_runs(shop, 10)


@pytest.mark.long
def test_a_backfill_that_cannot_read_its_events_is_a_problem_until_it_can() -> None:
    with installed(has_slot=True) as shop:
        pass_over_in_a_tiny_store(shop, 10)
        shop.sql("REVOKE SELECT ON outbox FROM shop")
        shop.sql(ASK_FOR_EARLIER)
        shop.wait_for_rows("waljet.consumer_dispatch WHERE report -> 'is_search_stalled' = 'true'", 1)
        assert "the backfill of order.changed cannot read" in shop.waljet("status", code=3)
        shop.sql("GRANT SELECT ON outbox TO shop")
        shop.wait_for_rows("waljet.consumer_event", 10)
        shop.wait_for_rows("waljet.consumer_dispatch WHERE report -> 'is_search_stalled' = 'false'", 1)


@pytest.mark.long
@pytest.mark.parametrize("has_slot", [True, False])
def test_a_dump_from_the_middle_of_a_backfill_gives_each_event_once(has_slot: bool) -> None:
    with installed(has_slot=has_slot) as shop:
        pass_over_in_a_tiny_store(shop, 700).stop()
        # The last batch cannot be stored, so the dump has a part of the stream left to search.
        shop.sql(
            """CREATE FUNCTION hold() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE serialization_failure; END';
            CREATE TRIGGER hold BEFORE INSERT ON waljet.consumer_event
                FOR EACH ROW WHEN (NEW.sequence = 700) EXECUTE FUNCTION hold()"""
        )
        shop.sql(ASK_FOR_EARLIER)
        serve = shop.lead()
        halfway = "waljet.consumer_type WHERE (backfill ->> 'after')::int BETWEEN 1 AND 699"
        shop.wait_for_rows(halfway, 1)
        binaries, database = shop.postgres.binaries, f"--dbname={shop.postgres.url(database='shop')}"
        dump = subprocess.check_output([binaries / "pg_dump", "--format=custom", database])
        release = "CREATE OR REPLACE FUNCTION hold() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END'"
        shop.sql(release)
        shop.check_effects()
        assert serve.stop() == 0

        subprocess.run([binaries / "pg_restore", "--clean", "--if-exists", database], input=dump, check=True)
        assert shop.count(halfway) == 1
        shop.sql(release)
        shop.waljet("serve", "--is-original")
        left = 700 - shop.count("effect WHERE consumer = 'billing'")
        assert f"never process {left} events" in shop.waljet("consumers", "skip", "billing", "order.changed", code=2)
        shop.lead()
        shop.check_effects()
        shop.place(10)
        shop.check_effects()


@pytest.mark.long
def test_a_large_backfill_needs_little_memory_and_other_aggregates_continue() -> None:
    """WALJET_BACKFILL_EVENTS sets the size of the stream. Each tenth event is backfilled."""
    size = int(os.environ.get("WALJET_BACKFILL_EVENTS", "1000000"))
    with running(Setup()) as service, closing(Consumer(service, "large")) as consumer:
        deploy(consumer)
        service.sql(
            """INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
            SELECT %s, n, CASE n %% 10 WHEN 0 THEN 'bulk' ELSE 'other' END, jsonb_build_object('text', repeat('x', 200))
            FROM generate_series(1, %s) n""",
            [consumer.name, size],
        )
        has_passed = partial(service.sql, "SELECT 1 FROM waljet.consumer_position WHERE done_to >= %s", [size])
        wait_for("the consumer to pass over them", has_passed, 1200)
        print(f"{peak_mebibytes(consumer.owner().pid):.0f} MiB before the backfill")
        deploy(consumer, first=("bulk",))

        # For each new event: how many events of the backfill have come between its commit and its effect.
        overtaken: list[int] = []
        while service.sql(UNFINISHED, [consumer.name] * 2):
            consumer.publish(event := Event("new"))
            [(before,)] = service.sql("SELECT coalesce(max(n), 0) FROM effect")
            own = partial(service.sql, "SELECT n FROM effect WHERE n > %s AND event_id = %s", [before - 5000, event.id])
            overtaken.append(wait_for("the effect of a new event", own)[0][0] - before)
        peak, expected = peak_mebibytes(consumer.owner().pid), size // 10 + len(overtaken)
        print(f"{peak:.0f} MiB; {len(overtaken)} new events, each behind at most {max(overtaken)} earlier ones")
        assert service.sql("SELECT count(*), count(DISTINCT event_id) FROM effect") == [(expected, expected)]
        assert max(overtaken) < 5000
        assert peak <= 64
