"""With default options, nothing is dropped, changed, repeated or leaked. All libraries meet each case at once."""

import time
from collections.abc import Iterator

import pytest
from rig.consumer import Consumer, Event
from rig.fleet import Fleet, Member, working
from rig.process import wait_for
from rig.programs import Program
from rig.serve import installed
from rig.service import ROLE, Service

# No other test may store this text, since the tests of one process share their database.
SECRET = "private-value-of-a-row"
LATER = "2999-01-01T00:00:00Z"


@pytest.fixture(scope="module")
def fleet(service: Service, programs: list[Program]) -> Iterator[Fleet]:
    service.sql(f"GRANT SELECT, INSERT, UPDATE, DELETE ON waljet.timer TO {ROLE}")
    with working(service, programs, attempts=2, inbox=True) as fleet:
        yield fleet


def calls(member: Member, event: Event) -> int:
    return member.consumer.calls()[event.copy_for(member.consumer).id]


def reason(member: Member, event: Event) -> str:
    return member.consumer.wait_for_dead_letter(event.copy_for(member.consumer)).reason


@pytest.mark.parametrize(("deed", "message"), [("violate", "violates not-null"), ("miscast", "invalid input syntax")])
def test_an_error_of_postgresql_has_no_value_of_a_row(service: Service, fleet: Fleet, deed: str, message: str) -> None:
    fleet.publish(event := Event(deed, {"do": deed, "secret": SECRET}))
    assert fleet.failing(lambda member: message in reason(member, event) and message in member.log()) == []
    assert fleet.failing(lambda member: SECRET not in member.log()) == []
    assert SECRET not in str(service.sql("SELECT reason, encode(history, 'escape') FROM waljet.consumer_event"))
    assert SECRET not in service.waljet("status", code=3)


def test_an_integer_of_64_bits_keeps_its_digits(fleet: Fleet) -> None:
    fleet.publish(event := Event("number", {"number": 1541815603606036481}))
    for consumer in (member.consumer for member in fleet.members):
        assert consumer.wait_for_effects(event.copy_for(consumer))[0].seen == "1541815603606036481"


def test_a_timer_replaces_another_payload_only_on_request(service: Service, fleet: Fleet) -> None:
    def setting(name: str, first: dict[str, object], second: dict[str, object]) -> Event:
        return Event(name, {"timers": [{"payload": 1, "at": LATER} | timer for timer in (first, second)]})

    refused = {
        "different payload": setting("dropped", {}, {"payload": 2}),
        "1970": setting("wrong unit", {}, {"at": "1970-01-21T00:00:00Z"}),
    }
    accepted = [
        (setting("postponed", {}, {}), [1]),
        (setting("replaced", {}, {"payload": 2, "replace": True}), [2]),
        (setting("one key", {"key": "a"}, {"payload": 2, "key": "a"}), [2]),
        (setting("two keys", {"key": "a"}, {"payload": 2, "key": "b"}), [1, 2]),
    ]
    # Only the first program of each library sets timers.
    fleet = Fleet(list({member.program.folder: member for member in reversed(fleet.members)}.values()))
    accepted.append((beside := setting("beside a tenant's", {}, {"payload": 2, "replace": True}), [2, 3]))
    for member in fleet.members:
        of_tenant = "SELECT waljet.schedule('reminder.due', %s::text, %s, '3', tenant_id => 'acme')"
        service.sql(of_tenant, [beside.copy_for(member.consumer).id, LATER])
    fleet.publish(*refused.values(), *(event for event, _ in accepted))
    query = "SELECT payload FROM waljet.timer WHERE aggregate_id = %s ORDER BY payload"
    for member in fleet.members:
        for words, event in refused.items():
            assert words in reason(member, event), member.program.name
        for event, payloads in accepted:
            member.consumer.wait_for_effects(copy := event.copy_for(member.consumer))
            assert [payload for (payload,) in service.sql(query, [copy.id])] == payloads, member.program.name


def test_a_schedule_goes_on_after_a_rejected_run(service: Service, fleet: Fleet) -> None:
    """The other dead letters still block their aggregates, as `test_adapters.py` shows."""
    schedule = """SELECT waljet.schedule_every(%s, 'tick', '1 s', '{"do": "reject"}')"""
    for member in fleet.members:
        service.sql(schedule, [f"{member.consumer.name}.plain"])
    dead = "SELECT 1 FROM waljet.consumer_event WHERE dead AND key LIKE %s"
    try:
        fleet.wait_until("a second run", lambda one: len(service.sql(dead, [f"%{one.consumer.name}/tick%"])) > 1)
    finally:
        service.sql("DELETE FROM waljet.timer WHERE aggregate_id = 'tick'")


def test_the_inbox_prevents_the_call_of_a_handler_without_a_transaction(service: Service, fleet: Fleet) -> None:
    known, behind = Event("known", {}, "mail"), Event("known")
    for consumer in (member.consumer for member in fleet.members):
        service.sql("SELECT waljet.first_time_exact(%s, %s)", [consumer.name, known.copy_for(consumer).id])
    fleet.publish(known, behind)
    fleet.wait_for_effects(behind)
    assert fleet.failing(lambda member: calls(member, known) == 0) == []


def test_the_position_passes_a_running_call(service: Service, fleet: Fleet) -> None:
    """Its event is a row, so the call is a long job, which `test_serve_jobs.py` takes through a handover."""
    gate = fleet.members[0].consumer.gate()
    fleet.publish(event := Event("running", {"hold": str(gate), "answer": True}, "mail"))
    fleet.wait_for_calls(event)
    passed = """SELECT 1 FROM waljet.consumer_event e JOIN waljet.consumer_position p USING (consumer)
        WHERE event_id = %s AND done_to >= sequence"""
    fleet.wait_until("to pass it", lambda member: service.sql(passed, [event.copy_for(member.consumer).id]))
    assert fleet.failing(lambda member: calls(member, event) == 1) == []
    gate.touch()
    fleet.wait_for_effects(event)


def test_a_late_call_is_done_unless_it_has_failed_or_could_notice_its_timeout(fleet: Fleet) -> None:
    gate = fleet.members[0].consumer.gate()
    late = {"hang": str(gate), "times": 1}
    silent, answering = Event("silent", late, "hurried-mail"), Event("answer", late | {"answer": True}, "hurried-mail")
    failing = Event("failing", late | {"do": "fail"}, "hurried-mail")
    events = silent, answering, failing
    able = fleet.having("uninterruptible")
    able.publish(*events, *(behind := [Event(event.aggregate_id) for event in events]))
    able.wait_until("to time out", lambda member: member.log().count("waits until the call ends") >= len(events))
    # A retry would come after 0.1 s.
    time.sleep(1)
    assert able.failing(lambda member: [calls(member, one) for one in (*events, *behind)] == [1, 1, 1, 0, 0, 0]) == []
    gate.touch()
    able.wait_for_effects(answering, *behind)
    assert able.failing(lambda member: [calls(member, event) for event in events] == [1, 1, 2]) == []

    # This handler returns normally when it is told to stop, although its work is not done.
    orders = {"hold": str(fleet.members[0].consumer.gate())}
    for member in fleet.members:
        is_thread = member.program.folder.parent.name == "python"
        data = ({"lasts": True} if is_thread else orders) | {"times": 1, "answer": True}
        member.consumer.publish(aware := Event("aware", data, "hurried-mail"))
        assert member.consumer.wait_for_effects(aware)[0].attempt == 2, member.program.name


def test_the_command_of_serve_does_not_get_the_master_key() -> None:
    with installed(has_slot=False) as shop:
        serve = shop.serve(("--", "printenv", "DATABASE_URL", "WALJET_DELIVER__MASTER_KEY"))
        serve.wait()
        assert serve.out.read_text().split() == [shop.variables["DATABASE_URL"]]


@pytest.mark.long
def test_a_call_of_more_than_30_seconds_does_not_time_out(fleet: Fleet) -> None:
    fleet.publish(event := Event("slow", {"sleep": 34, "answer": True}, "mail"))
    fleet.wait_for_effects(event)
    assert fleet.failing(lambda member: calls(member, event) == 1) == []


@pytest.mark.long
def test_a_schedule_stops_at_a_run_that_crashes_workers(consumer: Consumer, libraries: list[Program]) -> None:
    workers = [consumer.start(libraries[0], kinds=["plain"]) for _ in range(4)]
    service, runs = consumer.service, "SELECT dead FROM waljet.consumer_event WHERE key LIKE %s ORDER BY number"
    service.sql("""SELECT waljet.schedule_every(%s, 'crash', '1 s', '{"do": "exit"}')""", [f"{consumer.name}.plain"])
    try:
        wait_for("a dead letter", lambda: (True,) in service.sql(runs, [f"%{consumer.name}/crash%"]))
        consumer.publish(other := Event("other"))
        consumer.wait_for_effects(other)
        assert len(consumer.calls()) == 2 and [worker.exit_code for worker in workers].count(None) == 1
    finally:
        service.sql("DELETE FROM waljet.timer WHERE aggregate_id = 'crash'")
