"""The option `stream`, and consumers that are bound to a role. All adapters are tested at once."""

import asyncio
import contextlib
import itertools
import json
import re
from collections.abc import Iterator

import nats
import psycopg
import pytest
from nats.js.api import StreamSource
from rig.consumer import Consumer, Event
from rig.fleet import Member, started, working
from rig.process import FLOWING_OR_STUCK, wait_for
from rig.programs import Program, registered
from rig.service import ROLE, Service

DECLARED = "SELECT waljet.add_consumer('tracking', '{a.b}', 'first', 15, 'ORDERS');"

# For each refusal, the statements that cause it, and regular expressions for the words that a worker has to say.
REFUSALS = {
    "other stream": (DECLARED, ["waljet consumers move tracking --stream SHIPPING"]),
    "other role": (
        DECLARED + "UPDATE waljet.consumer_declaration SET stream = NULL, bound_role = 'postgres'",
        ["is bound to role", "waljet consumers bind"],
    ),
    "too many": (
        "SELECT waljet.add_consumer('replica-' || n, '{a.b}') FROM generate_series(1, 1000) n",
        ["1000 consumers", "waljet consumers remove"],
    ),
    "outdated schema": (
        "DROP FUNCTION waljet.add_consumer(text, text[], text, integer, text, text[])",
        ["waljet init --consumer"],
    ),
}

_numbers = itertools.count()


@pytest.fixture(scope="module")
def able(libraries: list[Program]) -> list[Program]:
    return [program for program in libraries if "stream" not in program.lacks]


@contextlib.contextmanager
def second_relay(service: Service, stream: str) -> Iterator[None]:
    """It stores the same events in another stream."""
    variables = {
        "WALJET_POSTGRES__SLOT": "second",
        "WALJET_NATS__STREAM": stream,
        "WALJET_ROUTE__SUBJECT": "second.{id}",
    }
    service.waljet("init", code=0, **variables)
    relay, _ = service.start("second-relay", "run", **variables)
    try:
        yield
    finally:
        relay.stop()
        service.waljet("slot", "drop", "--yes", code=0, **variables)


@pytest.mark.long
def test_a_worker_waits_for_a_dispatcher_of_its_stream(service: Service, able: list[Program]) -> None:
    with second_relay(service, "SHIPPING"), started(service, able, kinds=["plain"], stream="SHIPPING") as fleet:
        fleet.wait_until("to declare its types", lambda member: member.consumer.types())
        fleet.publish(event := Event("parcel"))
        line = 'no dispatcher answers for stream "SHIPPING"; the stream has to exist, and to be in nats.stream or '
        fleet.having("alive").wait_until("to say why it waits", lambda member: line in member.log())
        # The two dispatchers that run have this event in their own stream.
        assert fleet.failing(lambda member: not member.consumer.effects()) == []

        dispatcher, _ = service.start("second-dispatcher", "dispatch", WALJET_DISPATCH__STREAMS="SHIPPING")
        try:
            fleet.wait_for_effects(event)
        finally:
            dispatcher.kill()


@pytest.mark.parametrize(
    "refusal", [pytest.param(name, marks=[pytest.mark.long] * (name != "other stream")) for name in REFUSALS]
)
def test_a_refused_worker_ends_with_the_command_that_helps(service: Service, able: list[Program], refusal: str) -> None:
    database, (statements, words) = f"refusing_{next(_numbers)}", REFUSALS[refusal]
    service.sql(f"CREATE DATABASE {database}")
    service.waljet("init", "--consumer", "--grant-to", ROLE, "--database", service.postgres.url(database=database))
    with psycopg.connect(service.postgres.url(database=database)) as connection:
        connection.execute(statements.encode())

    variables = {"DATABASE_URL": service.postgres.url(ROLE, database), "WORKER_CONSUMER": "tracking"}
    with started(service, able, variables, kinds=["plain"], stream="SHIPPING") as fleet:
        fleet.wait_until("to end", lambda member: member.worker.exit_code)
        assert fleet.failing(lambda member: all(re.search(part, member.log()) for part in words)) == []


@pytest.mark.long
def test_a_claim_of_the_wrong_role_is_no_attempt(service: Service, able: list[Program]) -> None:
    """With one attempt, a claim that counted would make a dead letter."""
    with working(service, able, kinds=["plain", "mail"], stream="OUTBOX", attempts=1) as fleet:
        bind = "UPDATE waljet.consumer_declaration SET bound_role = %s WHERE name = ANY (%s)"
        names = [member.consumer.name for member in fleet.members]
        service.sql(bind, ["postgres", names])
        fleet.publish(event := Event("order"))
        fleet.having("no-transaction").publish(mail := Event("mail", {"answer": True}, "mail"))
        fleet.wait_until("to be reported", lambda member: "is bound to role" in str(member.consumer.report()))
        service.sql(bind, [ROLE, names])
        fleet.wait_for_effects(event)
        fleet.having("no-transaction").wait_for_effects(mail)

        def has_called_each_once(member: Member) -> bool:
            return set(member.consumer.calls().values()) == {1} == {one.attempt for one in member.consumer.effects()}

        assert fleet.failing(has_called_each_once) == []


def test_a_consumer_of_merged_streams_is_warned_and_skips_nothing_after_a_refill(
    service: Service, consumer: Consumer
) -> None:
    async def merge(*messages: tuple[str, Event, dict[str, str]]) -> None:
        """Makes all streams anew, as after a loss, and stores these messages in this order."""
        async with await nats.connect(service.nats.url) as client:
            streams = client.jetstream()
            for name in "ALL", "A", "B":
                with contextlib.suppress(nats.js.errors.NotFoundError):
                    await streams.delete_stream(name)
            for name in "A", "B":
                await streams.add_stream(name=name, subjects=[f"{name}.>"])
            await streams.add_stream(name="ALL", sources=[StreamSource("A"), StreamSource("B")])
            for count, (shard, event, more) in enumerate(messages, 1):
                headers = {
                    "Nats-Msg-Id": event.id,
                    "Waljet-Position": f"1:1:0/{count}:0",
                    "Aggregate-Type": consumer.name,
                    "Aggregate-Id": event.aggregate_id,
                    "Event-Type": event.event_type,
                }
                await streams.publish(f"{shard}.event", b"{}", headers=headers | more)
                while (await streams.stream_info("ALL")).state.messages < count:
                    await asyncio.sleep(0.05)

    old, new, variables = Event("old"), Event("new"), {"WALJET_DISPATCH__STREAMS": "ALL"}
    asyncio.run(merge(("B", old, {})))
    dispatcher, _ = service.start("merging-dispatcher", "dispatch", **variables)
    try:
        consumer.start(registered()["psycopg"], kinds=["plain"], stream="ALL", start="first")
        consumer.wait_for_effects(old)
        assert "merges several sources" in dispatcher.log.read_text()
        assert "merges several sources" in service.waljet("check", code=0, **variables)
        moved = "SELECT done_to FROM waljet.consumer_position JOIN waljet.consumer ON id = consumer WHERE name = %s"
        wait_for("the position", lambda: service.sql(moved, [consumer.name]) == [(1,)])
        dispatcher.stop()

        # One shard publishes again before the other one is refilled.
        asyncio.run(
            merge(
                ("A", new, {}),
                ("B", old, {"Waljet-First-Stored": "2020-01-01T00:00:00.000000Z"}),
                ("B", Event("last"), {}),
            )
        )
        dispatcher.start()
        wait_for("the gap", lambda: "accept-gap" in service.waljet("status", code=FLOWING_OR_STUCK, **variables))
        accepted = service.waljet("consumers", "accept-gap", consumer.name, "--yes", "--json", code=0, **variables)
        assert json.loads(accepted)["repeated"] >= 1
        consumer.wait_for_effects(new)
    finally:
        dispatcher.kill()


def test_a_dry_run_without_jetstream_says_that_other_streams_may_get_its_copies(
    service: Service, consumer: Consumer
) -> None:
    consumer.publish(event := Event("replayed"))
    plan = service.waljet("replay", "--id", event.id, "--json", code=2, WALJET_NATS__DOMAIN="elsewhere")
    assert json.loads(plan)["copied_to"] == [{"kind": "unknown"}]
