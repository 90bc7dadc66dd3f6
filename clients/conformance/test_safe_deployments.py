"""With default options, a deployment neither misses nor repeats events. All libraries meet each case at once."""

import asyncio
import json
import re
import shlex
import signal
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, closing

import nats
import psycopg
import pytest
from nats.js import JetStreamContext
from rig.consumer import Consumer, Event
from rig.process import PATIENCE, Process, wait_for
from rig.programs import Program
from rig.service import Service, Setup, running

type Team = list[tuple[Consumer, Program]]

UNCHECKED = "SELECT 1 FROM waljet.consumer_type WHERE name = %s AND (needs_check OR backfill IS NOT NULL)"
BEGIN_TO_READ = "INSERT INTO waljet.consumer (name, stream, stream_created) VALUES (%s, 'OUTBOX', 0)"
ROWS = "waljet.consumer_event WHERE event_id = %s"
IS_SHELVED = f"SELECT 1 FROM {ROWS} AND key LIKE '%%backfill'"


@pytest.fixture(scope="module")
def service() -> Iterator[Service]:
    """These tests stop the relay and the dispatchers, and read the whole stream."""
    with running(Setup()) as service:
        yield service


@pytest.fixture
def team(service: Service, libraries: list[Program]) -> Iterator[Team]:
    """A new consumer for each library."""
    with ExitStack() as cleanup:
        yield [(cleanup.enter_context(closing(Consumer(service, "team"))), program) for program in libraries]


def deploy(team: Team, *kinds: str, first: str = "") -> list[Process]:
    """Starts a release with further handlers. `first` is the one with start="first"."""
    limits = {first: {"start": "first"}}
    workers = [one.start(program, kinds=["plain", *kinds], limits=limits, wait=False) for one, program in team]
    for (consumer, _), worker in zip(team, workers, strict=True):
        types = {f"{consumer.name}.{kind}" for kind in ["plain", *kinds]}
        worker.wait_until("to declare its types", lambda: consumer.types() >= types)  # noqa: B023
    return workers


def publish(team: Team, *events: Event) -> None:
    for consumer, _ in team:
        consumer.publish(*(event.copy_for(consumer) for event in events))


def wait_for_rows(team: Team, query: str, event: Event) -> None:
    for consumer, program in team:
        wait_for(f"{program.name}: {query}", lambda: consumer.service.sql(query, [event.copy_for(consumer).id]))  # noqa: B023


def wait_for_checks(team: Team) -> None:
    for consumer, _ in team:
        wait_for("the check of new types", lambda: not consumer.service.sql(UNCHECKED, [consumer.name]))  # noqa: B023


def check_effects(team: Team, *events: Event) -> None:
    """Exactly these events take effect, each once and in the order of its aggregate."""
    for consumer, program in team:
        expected = [event.copy_for(consumer) for event in events]
        consumer.wait_for_effects(*expected)
        assert consumer.faults(expected) == {}, program.name


def declare_another(consumer: Consumer, kind: str) -> str:
    """Declares a consumer from an hour ago, with one type of this one."""
    service, name = consumer.service, f"before-{consumer.name}"
    service.sql("SELECT waljet.add_consumer(%s, ARRAY[%s], 'new')", [name, f"{consumer.name}.{kind}"])
    service.sql(
        "UPDATE waljet.consumer_declaration SET first_declared_at = now() - '1 h'::interval WHERE name = %s", [name]
    )
    return name


def cause(consumer: Consumer, name: str) -> dict[str, str] | None:
    [own] = [one for one in json.loads(consumer.service.waljet("consumers", "--json")) if one["name"] == consumer.name]
    return next((cause for cause in own["causes"] if cause["cause"] == name), None)


def test_a_new_handler_gets_the_first_events_of_its_type_before_newer_ones(service: Service, team: Team) -> None:
    def of(kind: str) -> Event:
        return Event("order", event_type=kind)

    before_the_consumer, after_it, moved = of("old"), of("old"), of("moved")
    passed_over, delayed, newer = [of("paid"), of("paid")], [of("sent"), of("sent")], [of("paid"), of("sent")]
    publish(team, before_the_consumer)
    deploy(team)
    for consumer, _ in team:
        declare_another(consumer, "moved")
    publish(team, after_it, moved, *passed_over, marker := of("plain"))
    check_effects(team, marker)

    # The dispatchers meet the new type and its newer event together.
    for dispatcher in service.dispatchers:
        dispatcher.signal(signal.SIGSTOP)
    deploy(team, "paid", "old", "moved")
    publish(team, newer[0])
    for dispatcher in service.dispatchers:
        dispatcher.signal(signal.SIGCONT)
    check_effects(team, marker, *passed_over, newer[0])

    # The first events of another type reach the stream only after its check.
    assert service.relay.stop() == 0
    publish(team, *delayed)
    deploy(team, "paid", "old", "moved", "sent")
    publish(team, newer[1])
    wait_for_checks(team)
    service.relay.start()
    check_effects(team, marker, *passed_over, newer[0], *delayed, newer[1])
    wait_for_checks(team)
    for consumer, _ in team:
        assert f"backfill {consumer.name} {consumer.name}.moved" in (cause(consumer, "skipped events") or {})["hint"]


def test_a_new_consumer_without_a_start_waits_before_it_runs_old_events(service: Service, team: Team) -> None:
    def start_without_option(team: Team) -> list[Process]:
        variables = {"WORKER_OPTIONS": json.dumps({"concurrency": 4})}
        return [one.start(program, kinds=["plain"], variables=variables, wait=False) for one, program in team]

    with ExitStack() as cleanup:
        skipping = team
        replaying, renamed, unrelated = (
            [(cleanup.enter_context(closing(Consumer(service, "team"))), program) for _, program in members]
            for members in (team, team[:1], team[:1])
        )
        paused = skipping + replaying + renamed
        publish(paused + unrelated, old := Event("order"))
        former_names = [declare_another(consumer, "plain") for consumer, _ in paused]
        workers = start_without_option(paused + unrelated)
        for worker in workers[:-1]:
            worker.wait_until("to say why it waits", lambda: "have no start option" in worker.log.read_text())  # noqa: B023
        publish(paused + unrelated, new := Event("order"))
        check_effects(unrelated, old, new)
        assert [worker.exit_code for worker in workers] == [None] * len(workers)
        assert [consumer.calls() for consumer, _ in paused] == [{}] * len(paused)
        # This is how a dispatcher of the previous release begins to read.
        with pytest.raises(psycopg.Error, match="set the start option"):
            service.sql(BEGIN_TO_READ, [skipping[0][0].name])
        status = " ".join(service.waljet("status", code=3).split())
        assert all(words in status for words in ['start="new"', 'start="first"', "consumers rename"]), status
        assert 'start="new"' in service.run_waljet("consumers", "resume", skipping[0][0].name, code=1).stderr

        for members, start in (skipping, "new"), (replaying, "first"):
            for consumer, program in members:
                consumer.start(program, kinds=["plain"], start=start, wait=False)
        [(consumer, _)] = renamed
        remove, rename = re.findall("`waljet (.*?)`", (cause(consumer, "no start") or {})["hint"])
        service.waljet(*shlex.split(remove), code=1)
        consumer.workers[0].stop()
        service.sql(
            "UPDATE waljet.consumer_declaration SET declared_at = '2020-01-01' WHERE name = %s", [consumer.name]
        )
        service.waljet(*shlex.split(remove))
        service.waljet(*shlex.split(rename.replace("OLD_NAME", former_names[-1])))
        start_without_option(renamed)
        check_effects(skipping + renamed, new)
        check_effects(replaying, old, new)


def test_a_consumer_without_a_declaration_counts_as_an_older_one(service: Service) -> None:
    with psycopg.connect(service.postgres.url()) as connection, connection.transaction(force_rollback=True):
        # Other tests leave such consumers behind.
        connection.execute("DELETE FROM waljet.consumer_declaration; DELETE FROM waljet.consumer")
        for name, check in ("first", None), ("second", "due"):
            connection.execute("SELECT waljet.add_consumer(%s, ARRAY['order.created'])", [name])
            query = "SELECT start_check FROM waljet.consumer_declaration WHERE name = %s"
            assert connection.execute(query, [name]).fetchall() == [(check,)]
            connection.execute(BEGIN_TO_READ, [f"reader-after-{name}"])


def test_an_event_blocks_its_aggregate_while_any_pattern_covers_it(service: Service, team: Team) -> None:
    backfilled, waiting, later = (
        Event("other", event_type="sent-early"),
        Event("order", event_type="sent"),
        Event("order"),
    )
    deploy(team)
    for consumer, _ in team:
        service.waljet("consumers", "pause", consumer.name, f"{consumer.name}.*")
    withdrawn = deploy(team, "sent")
    publish(team, backfilled, waiting)
    withdrawn += deploy(team, "sent*", first="sent*")
    wait_for_checks(team)
    for worker in withdrawn:
        worker.stop()
    for consumer, _ in team:
        service.waljet("consumers", "resume", consumer.name)
    wait_for_rows(team, f"SELECT 1 FROM {ROWS}", waiting)
    wait_for_rows(team, IS_SHELVED, backfilled)
    for consumer, _ in team:
        service.waljet("consumers", "drop-type", consumer.name, f"{consumer.name}.sent", "--yes")

    # Once the dispatcher has set this row aside again, it has also decided about the waiting one.
    put_back = "UPDATE waljet.consumer_event SET key = split_part(key, E'\\t', 1) WHERE event_id = %s RETURNING 1"
    wait_for_rows(team, put_back, backfilled)
    wait_for_rows(team, IS_SHELVED, backfilled)
    assert not any(service.sql(IS_SHELVED, [waiting.copy_for(consumer).id]) for consumer, _ in team)
    publish(team, later, marker := Event("marker"))
    check_effects(team, marker)
    deploy(team, "sent*", first="sent*")
    check_effects(team, marker, backfilled, waiting, later)


def test_a_consumer_is_not_moved_away_from_its_unread_events(service: Service, team: Team) -> None:
    def on_jetstream(request: Callable[[JetStreamContext], Awaitable[object]]) -> None:
        async def run() -> None:
            async with await nats.connect(service.nats.url) as client:
                await request(client.jetstream(timeout=PATIENCE))

        asyncio.run(run())

    def move(consumer: Consumer, stream: str, code: int = 0) -> str:
        return service.run_waljet("consumers", "move", consumer.name, "--stream", stream, "--yes", code=code).stderr

    on_jetstream(lambda jetstream: jetstream.add_stream(name="OTHER", subjects=["other.>"]))
    deploy(team)
    publish(team, first := Event("order"))
    check_effects(team, first)
    for dispatcher in service.dispatchers:
        dispatcher.stop()
    publish(team, unread := Event("order"), Event("order", event_type="unwanted"))
    (skipping, _), *finishing = team
    for consumer, _ in team:
        dry_run = "consumers", "move", consumer.name, "--stream", "OTHER"
        wait_for("the event", lambda: service.run_waljet(*dry_run, code=(1, 2)).returncode == 1)  # noqa: B023
        assert "would lose 1 event" in move(consumer, "OTHER", code=1)
    [skip] = re.findall("waljet (consumers skip .*)", move(skipping, "OTHER", code=1))
    service.waljet(*shlex.split(skip))
    move(skipping, "OTHER")

    for dispatcher in service.dispatchers:
        dispatcher.start()
    check_effects(finishing, first, unread)
    for consumer, _ in finishing:
        move(consumer, "OTHER")
    check_effects(team[:1], first)
    on_jetstream(lambda jetstream: jetstream.delete_stream("OTHER"))
    move(skipping, "OUTBOX")
