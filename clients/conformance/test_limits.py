"""The options for limits and retries reach the dispatcher, or the worker refuses. All adapters are tested at once.

The rules behind these options belong to the dispatcher, and have their tests in its simulation.
"""

import asyncio
import json
from collections.abc import Iterator

import nats
import pytest
from nats.aio.msg import Msg
from rig.consumer import Consumer, Event
from rig.dispatcher import until
from rig.fleet import Fleet, Member, started, working
from rig.process import wait_for
from rig.programs import Program
from rig.provider import Call, providing
from rig.servers import Nats, program, temporary_folder
from rig.service import Service

LIMITS: dict[str, dict[str, object]] = {
    "paced": {"rate": "600/m", "per": "tenant"},
    "single": {"max_running": 1},
    "quota": {"rate": "500/d", "burst": 50, "limit": "mailer", "attempts": 3},
    "sharing": {"limit": "mailer", "retry_for": 0.15},
}


@pytest.fixture(scope="module")
def able(libraries: list[Program]) -> list[Program]:
    return [program for program in libraries if "limits" not in program.lacks]


@pytest.fixture(scope="module")
def fleet(service: Service, able: list[Program]) -> Iterator[Fleet]:
    with working(service, able, kinds=["plain", *LIMITS], limits=LIMITS, fair=True, retry_for=2) as fleet:
        yield fleet


@pytest.fixture(scope="module")
def other_nats() -> Iterator[str]:
    """A server without the real dispatchers."""
    with temporary_folder() as folder:
        server = Nats(folder, program("WALJET_NATS_SERVER"))
        yield server.url
        server.kill()


def test_the_dispatcher_knows_the_limits(fleet: Fleet) -> None:
    def has_all(member: Member) -> bool:
        report = member.consumer.report()
        limits = {
            handler["types"][0].partition(".")[2]: (handler["rate"], handler["max_running"], handler["per_tenant"])
            for handler in report.get("handlers", [])
        }
        expected = {"plain": (None, None, False), "paced": ("600/m", None, True), "single": (None, 1, False)}
        expected |= dict.fromkeys(["quota", "sharing"], ("500/d", None, False))
        return limits == expected and report["fair"] and any(handler["burst"] == 50 for handler in report["handlers"])

    fleet.wait_until("to be reported with its limits", has_all)


def test_retry_for_ends_the_attempts(fleet: Fleet) -> None:
    """By default, the event would be tried for days."""
    fleet.publish(event := Event("hopeless", {"do": "fail"}))
    for member in fleet.members:
        assert "told to fail" in member.consumer.wait_for_dead_letter(event.copy_for(member.consumer)).reason


def test_a_handler_has_retries_of_its_own_and_is_told_of_its_last_attempt(fleet: Fleet) -> None:
    """With the worker's two seconds, both events would have six attempts."""
    events = [Event(kind, {"do": "fail", "relents": True}, kind) for kind in ("quota", "sharing")]
    fleet.publish(*events)
    fleet.wait_for_effects(*events)

    def has_ended_in_time(member: Member) -> bool:
        [counted], [timed] = (member.consumer.effects(event.copy_for(member.consumer)) for event in events)
        return counted.attempt == 3 and timed.attempt <= 3

    assert fleet.failing(has_ended_in_time) == []


def test_a_pause_holds_back_the_other_events_of_its_handler(fleet: Fleet) -> None:
    """The handler has one call at a time, so no other one has begun when the first asks for the pause."""
    pause = 1.0

    def calls_of(member: Member) -> list[Call]:
        ids = {event.id for event in member.consumer.published}
        return [call for call in provider.calls if call.event_id in ids]

    def answer(call: Call) -> str:
        return f"pause {pause}" if any(calls_of(member)[:1] == [call] for member in fleet.members) else "ok"

    with providing(answer) as provider:
        fleet.publish(*(events := [Event(name, {"provider": provider.port}, "single") for name in "ab"]))
        fleet.wait_for_effects(*events)

    def has_paused(member: Member) -> bool:
        first, *others = calls_of(member)
        return len(others) == 2 and others[0].began - first.ended >= pause

    assert fleet.failing(has_paused) == []


def test_a_second_worker_adds_no_call_to_a_single_attempt(consumer: Consumer, able: list[Program]) -> None:
    for _ in range(2):
        consumer.start(able[0], kinds=["mail"], limits={"mail": {"attempts": 1}})
    wait_for("both workers", lambda: consumer.asking_workers() == 2)
    consumer.publish(payment := Event("1", {"do": "fail"}, "mail"))
    consumer.wait_for_dead_letter(payment)
    assert consumer.calls()[payment.id] == 1


def test_a_shared_quota_outlasts_the_worker_that_states_it(consumer: Consumer, able: list[Program]) -> None:
    stating = consumer.start(able[0], kinds=["quota"], limits={"quota": {"rate": "1/d", "limit": "mailer"}})
    consumer.start(able[0], kinds=["sharing", "plain"], limits={"sharing": {"limit": "mailer"}}, concurrency=1)
    consumer.publish(first := Event("first", event_type="quota"))
    consumer.wait_for_effects(first)
    stating.stop()
    wait_for("its handler to be gone", lambda: len(consumer.report().get("handlers", [])) == 2)
    mails, others = [Event(name, event_type="sharing") for name in "abc"], [Event("other") for _ in range(5)]
    consumer.publish(*mails, *others)
    consumer.wait_for_effects(*others)
    assert consumer.effects(*mails) == []


@pytest.mark.parametrize("revision", [5, pytest.param(1, marks=pytest.mark.long)])
def test_a_worker_refuses_a_dispatcher_with_a_lower_revision(
    service: Service, able: list[Program], other_nats: str, revision: int
) -> None:
    with started(service, able, {"NATS_URL": other_nats}, kinds=["plain"]) as fleet:
        asyncio.run(reply_until_all_have_ended(other_nats, revision, fleet))

        def says_why(member: Member) -> bool:
            return all(words in member.log() for words in (f"revision {revision}", "waljet init"))

        assert fleet.failing(lambda member: member.worker.exit_code != 0 and says_why(member)) == []


async def reply_until_all_have_ended(url: str, revision: int, fleet: Fleet) -> None:
    async def reply(request: Msg) -> None:
        head: dict[str, object] = {"tasks": []} if revision == 1 else {"tasks": [], "revision": revision}
        await client.publish(request.reply, json.dumps(head).encode() + b"\n")

    async with await nats.connect(url) as client:
        await client.subscribe("_WALJET_WORK.>", cb=reply)
        await until(lambda: all(member.worker.exit_code is not None for member in fleet.members))
