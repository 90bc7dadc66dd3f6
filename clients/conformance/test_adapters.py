"""What each adapter has to do. Most tests share one worker, and use aggregates of their own."""

import itertools
import json
import os
import signal
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from datetime import datetime

import pytest
from rig.consumer import Consumer, Event
from rig.process import wait_for
from rig.programs import Program
from rig.provider import providing
from rig.service import Service

ATTEMPTS = 3

# What a handler can do wrong, each with the feature that a program needs for it.
MISDEEDS = {deed: deed for deed in ("fail", "swallow", "unawaited", "close", "unprintable")}
MISDEEDS |= {"commit": "guard", "rollback": "guard"}


@pytest.fixture(scope="module")
def shared(service: Service, program: Program) -> Iterator[Consumer]:
    with closing(Consumer(service, "shared")) as consumer:
        worker = consumer.start(program, attempts=ATTEMPTS)
        yield consumer
        assert worker.stop() == 0
        # Now no handler can commit any more, also none that has timed out.
        assert consumer.faults(consumer.published).keys() <= {"lost"}


def needs(program: Program, feature: str) -> None:
    if feature in program.lacks:
        pytest.skip(f"{program.name} lacks {feature}")


def attempts(consumer: Consumer, *events: Event) -> list[int]:
    """Waits until each event has its one effect, in this order, and returns the attempts that had them."""
    effects = consumer.wait_for_effects(*events)
    assert [effect.event_id for effect in effects] == [event.id for event in events]
    return [effect.attempt for effect in effects]


def group_sizes(consumer: Consumer, *events: Event) -> list[int]:
    """Returns how many of these events have taken effect in each transaction."""
    return list(Counter(effect.transaction for effect in consumer.wait_for_effects(*events)).values())


def test_aggregates_run_in_parallel_and_each_in_its_order(shared: Consumer) -> None:
    gate = shared.gate()
    held, behind = Event("held", {"hold": str(gate)}), Event("held")
    others = [Event(f"other-{n % 10}", event_type=f"plain.{n % 3}") for n in range(100)]
    shared.publish(held, behind, *others)

    assert len(shared.wait_for_effects(*others)) == 100
    assert shared.effects(held, behind) == [] and shared.calls()[behind.id] == 0
    gate.touch()
    assert attempts(shared, held, behind) == [1, 1]
    assert shared.faults(shared.published).keys() <= {"lost"}


def test_an_event_has_its_fields(shared: Consumer, program: Program) -> None:
    needs(program, "fields")
    data = {"show": True, "name": "Zoë \n 😀", "items": [1, None]}
    event = Event("größe 7", data, tenant_id="Zoë", schema_version=3, headers={"Note": " süß "})
    bare = Event("bare", {"show": True})
    [(before,)] = shared.service.sql("SELECT now()")
    shared.publish(event, bare)

    seen = json.loads(shared.wait_for_effects(event)[0].seen or "")
    [(after,)] = shared.service.sql("SELECT now()")
    assert json.loads(seen.pop("payload")) == data
    assert seen.pop("headers")["Note"] == " süß "
    # JavaScript has only milliseconds.
    assert before.replace(microsecond=0) <= datetime.fromisoformat(seen.pop("committed_at")) <= after
    assert seen == {
        "id": event.id,
        "type": f"{shared.name}.plain",
        "aggregate_type": shared.name,
        "aggregate_id": "größe 7",
        "tenant_id": "Zoë",
        "schema_version": 3,
        "data": data,
        "attempt": 1,
        "is_last_attempt": False,
    }
    assert json.loads(shared.wait_for_effects(bare)[0].seen or "")["tenant_id"] is None


@pytest.mark.parametrize("deed", MISDEEDS)
def test_an_attempt_that_goes_wrong_commits_nothing(shared: Consumer, program: Program, deed: str) -> None:
    needs(program, MISDEEDS[deed])
    events = Event(deed, {"do": deed, "times": 1}), Event(deed)
    shared.publish(*events)
    assert attempts(shared, *events) == [2, 1]


@pytest.mark.parametrize(("deed", "calls"), [("fail", ATTEMPTS), ("reject", 1)])
def test_a_dead_letter_holds_back_only_its_aggregate(shared: Consumer, deed: str, calls: int) -> None:
    dead, behind, other = Event(f"dead-{deed}", {"do": deed}), Event(f"dead-{deed}"), Event("alive")
    shared.publish(dead, behind)
    letter = shared.wait_for_dead_letter(dead)
    assert f"told to {deed}" in letter.reason
    shared.publish(other)
    shared.wait_for_effects(other)
    assert shared.effects(dead, behind) == []
    assert (shared.calls()[dead.id], shared.calls()[behind.id]) == (calls, 0)


def test_a_dead_letter_keeps_its_attempts_and_its_stack_trace(shared: Consumer, program: Program) -> None:
    event = Event("traced", {"do": "fail"})
    shared.publish(event)
    number = str(shared.wait_for_dead_letter(event).number)
    shown = json.loads(shared.service.waljet("dead-letters", "show", number, "--consumer", shared.name, "--json"))
    assert shown["last_tries"][-1]["attempt"] == ATTEMPTS and "told to fail" in shown["last_tries"][-1]["error"]
    # An ordinary error of Go has no stack, and one of Rust has it only with RUST_BACKTRACE.
    if place := {"python": "worker.py", "typescript": "program.js"}.get(program.folder.parent.name):
        assert place in shown["stack"]


def test_a_handler_that_takes_too_long_has_failed_and_commits_nothing(shared: Consumer, program: Program) -> None:
    needs(program, "timeout")
    gate = shared.gate()
    events = Event("late", {"hold": str(gate), "times": 1}, "hurried"), Event("late")
    shared.publish(*events)
    assert attempts(shared, *events)[0] > 1
    gate.touch()


def test_retry_later_commits_nothing_is_no_attempt_and_comes_not_earlier(shared: Consumer, program: Program) -> None:
    needs(program, "limits")
    gate, after = shared.gate(), 0.25
    with providing() as provider:
        data = {"do": "later", "after": after, "until": str(gate), "provider": provider.port}
        events = Event("later", data), Event("later")
        shared.publish(*events)
        wait_for("more calls than attempts", lambda: len(provider.calls) > ATTEMPTS)
        gate.touch()
        assert attempts(shared, *events) == [1, 1]
    assert min(second.began - first.ended for first, second in itertools.pairwise(provider.calls)) >= after


def test_a_lost_connection_is_no_attempt(shared: Consumer) -> None:
    wait_for("earlier transactions to end", lambda: not shared.open_transactions())
    gate = shared.gate()
    event = Event("cut", {"hold": str(gate)})
    shared.publish(event)
    shared.wait_for_call(event)
    for backend in wait_for("the handler's transaction", shared.open_transactions):
        shared.service.sql("SELECT pg_terminate_backend(%s, 60000)", [backend])
    gate.touch()
    assert attempts(shared, event) == [1]
    assert shared.calls()[event.id] == 2


def test_a_handler_without_a_transaction_has_none_and_stores_its_answer_once(
    shared: Consumer, program: Program
) -> None:
    needs(program, "no-transaction")
    gate = shared.gate()
    silent = Event("mail", {"hold": str(gate)}, "mail")
    answered = Event("mail", {"answer": True, "do": "fail", "times": 1}, "mail")
    last = Event("mail")
    shared.publish(silent, answered, last)
    shared.wait_for_call(silent)
    wait_for("a moment without a transaction", lambda: not shared.open_transactions())
    gate.touch()
    assert attempts(shared, answered, last) == [2, 1]
    assert (shared.calls()[silent.id], shared.calls()[answered.id]) == (1, 2)


def test_reading_does_not_finish_an_event(shared: Consumer, program: Program) -> None:
    needs(program, "read")
    event = Event("reads", {"read": True, "answer": True, "do": "fail", "times": 1}, "mail")
    shared.publish(event)
    assert attempts(shared, event) == [2]


def test_a_write_while_reading_is_an_attempt_and_no_outage(shared: Consumer, program: Program) -> None:
    """A standby gives the same error, and the dispatcher would try the event for ever."""
    needs(program, "read")
    event = Event("writes", {"read": "write"}, "mail")
    shared.publish(event)
    assert "read()" in shared.wait_for_dead_letter(event).reason.lower()
    assert shared.calls()[event.id] == ATTEMPTS


def test_an_error_after_the_answer_is_logged_and_is_no_attempt(shared: Consumer, program: Program) -> None:
    needs(program, "read")
    events = Event("afterwards", {"answer": True, "afterwards": True}, "mail"), Event("afterwards")
    shared.publish(*events)
    assert attempts(shared, *events) == [1, 1]

    def lines() -> list[str]:
        return [line for line in shared.workers[0].log.read_text().splitlines() if events[0].id in line]

    [line] = wait_for("the error in the log", lines)
    assert "is done" in line and "told to fail afterwards" in line and "attempt" not in line


def test_no_handler_sees_the_context_of_another_event(shared: Consumer, program: Program) -> None:
    needs(program, "around")
    events = [Event(f"context-{n}", {"context": True}, tenant_id=f"t{n}" if n % 2 else None) for n in range(40)]
    shared.publish(*events)
    seen = {effect.event_id: effect.seen for effect in shared.wait_for_effects(*events)}
    assert seen == {event.id: event.tenant_id for event in events}


def test_the_wrapper_sees_an_error_and_cannot_hide_it(shared: Consumer, program: Program) -> None:
    needs(program, "around")
    event = Event("wrapped", {"do": "fail", "times": 1})
    shared.publish(event)
    assert attempts(shared, event) == [2]
    assert shared.workers[0].out.read_text().count(f"around {event.id}") == 1


def test_a_payload_that_does_not_fit_its_type_is_a_dead_letter_at_once(shared: Consumer, program: Program) -> None:
    needs(program, "typed")
    good, bad = Event("fits", {"total": 5}, "typed"), Event("misfits", {"total": "five"}, "typed")
    shared.publish(good, bad)
    assert attempts(shared, good) == [1]
    letter = shared.wait_for_dead_letter(bad)
    assert "total" in letter.reason and letter.attempts <= 1
    assert shared.calls()[bad.id] == 0


def test_a_batch_keeps_the_order_and_only_its_bad_event_fails(shared: Consumer, program: Program) -> None:
    needs(program, "batch")
    events = [Event("bulk", {"do": "fail", "times": 1} if n == 50 else {}, "bulk") for n in range(60)]
    shared.publish_ready(*events)
    assert attempts(shared, *events) == [1] * 50 + [2] + [1] * 9
    assert max(effect.batch for effect in shared.effects(*events)) == 20

    alone = Event("bulk", event_type="bulk")
    shared.publish(alone)
    assert shared.wait_for_effects(alone)[0].batch == 1


def test_a_group_has_one_tenant_and_each_event_its_own_context(shared: Consumer, program: Program) -> None:
    needs(program, "group")
    events = [Event("group", {"context": True}, "grouped", "a" if n < 25 else "b") for n in range(28)]
    shared.publish_ready(*events)
    assert attempts(shared, *events) == [1] * 28
    assert group_sizes(shared, *events) == [20, 5, 3]
    if "around" not in program.lacks:
        assert [effect.seen for effect in shared.effects(*events)] == [event.tenant_id for event in events]


@pytest.mark.parametrize(
    "deed", [pytest.param(deed, marks=[pytest.mark.long] * (deed not in ("fail", "rollback"))) for deed in MISDEEDS]
)
def test_of_a_group_only_the_event_that_goes_wrong_fails(shared: Consumer, program: Program, deed: str) -> None:
    needs(program, "group")
    needs(program, MISDEEDS[deed])
    events = [Event(f"group-{deed}", {"do": deed, "times": 1} if n == 2 else {}, "grouped") for n in range(6)]
    shared.publish_ready(*events)
    assert attempts(shared, *events) == [1, 1, 2, 1, 1, 1]
    # Some drivers show the other mistakes only at the next statement.
    if deed in ("fail", "unprintable", "unawaited"):
        assert group_sizes(shared, *events) == [2, 1, 3]


@pytest.mark.long
def test_a_rollback_that_the_library_cannot_see_doubles_no_other_event(consumer: Consumer, program: Program) -> None:
    """Behind PgBouncer, if there is one. Some libraries cannot refuse what the faulty handler itself writes later."""
    needs(program, "group")
    needs(program, "guard")
    consumer.start(program, pooler="WALJET_PGBOUNCER" in os.environ, variables={"WORKER_ROLLBACK_AS_TEXT": "1"})
    faulty = Event("group", {"do": "rollback", "times": 1}, "grouped")
    others = [Event("group", {}, "grouped") for _ in range(3)]
    last = Event("group")
    consumer.publish_ready(faulty, *others, last)
    consumer.wait_for_effects(last)
    assert [effect.event_id for effect in consumer.effects(*others)] == [event.id for event in others]


@pytest.mark.long
def test_each_event_of_a_group_has_its_own_time_limit(shared: Consumer, program: Program) -> None:
    needs(program, "group")
    needs(program, "timeout")
    gate = shared.gate()
    slow = [Event("slow-group", {"sleep": 1.1}, "hurried-group") for _ in range(3)]
    late = [Event("late-group", {"hold": str(gate), "times": 1} if n == 2 else {}, "hurried-group") for n in range(3)]
    shared.publish_ready(*slow, *late)
    assert group_sizes(shared, *slow) == [3]
    assert attempts(shared, *late) == [1, 1, 2] and group_sizes(shared, *late) == [2, 1]
    gate.touch()


def test_the_inbox_skips_known_events_and_sigterm_lets_handlers_finish(consumer: Consumer, program: Program) -> None:
    """Behind PgBouncer, if there is one."""
    inbox = "inbox" not in program.lacks
    worker = consumer.start(program, pooler="WALJET_PGBOUNCER" in os.environ, inbox=inbox)
    kinds = ["plain", *(["bulk"] if "batch" not in program.lacks else [])]
    kinds += ["mail"] if "no-transaction" not in program.lacks else []
    kinds += ["grouped"] if "group" not in program.lacks else []
    events = [Event(f"a-{n % 7}", {"answer": True}, kinds[n // 30 % len(kinds)]) for n in range(120)]
    known = events[:100:9] if inbox else []
    # In this group, the second call is for the third event. Only that one may have to wait.
    group = [Event("group", data, "grouped") for data in ({}, {}, {"do": "later", "after": 3600})]
    has_group = inbox and not {"group", "limits"} & program.lacks
    if has_group:
        known.append(group[0])
    for event in known:
        consumer.service.sql("SELECT waljet.first_time_exact(%s, %s)", [consumer.name, event.id])
    if has_group:
        consumer.publish_ready(*group)
    new = [event for event in consumer.published + events if event not in [*known, group[2]]]
    gate = consumer.gate()
    running, behind = Event("last", {"hold": str(gate)}), Event("last")
    jobs = [Event(kind, {"lasts": True, "answer": True}, kind) for kind in kinds if kind in ("plain", "mail")]
    consumer.publish(*events)
    assert {effect.attempt for effect in consumer.wait_for_effects(*new)} == {1}
    # Only now, so that the time of the other events does not count against their timeout.
    consumer.publish(running, behind, *jobs)
    for event in running, *jobs:
        consumer.wait_for_call(event)
    wait_for("the dispatcher to count the worker", consumer.asking_workers)
    assert consumer.effects(*jobs) == [], "event.is_stopping was true before the signal"

    worker.signal(signal.SIGTERM)
    worker.wait_until("to stop asking", lambda: consumer.asking_workers() == 0)
    gate.touch()
    assert worker.wait() == 0
    assert consumer.faults([*new, running, *jobs]) == {}
    assert [event for event in known if consumer.calls()[event.id]] == []
    if inbox:
        marked = consumer.service.sql("SELECT count(*) FROM waljet.inbox WHERE consumer = %s", [consumer.name])
        assert marked == [(len(new) + len(known) + len(jobs) + 1,)]
