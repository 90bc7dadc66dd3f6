"""`waljet consumers skip` with real servers."""

import json
import re
import threading

import pytest
from rig.consumer import Consumer, Event
from rig.process import wait_for
from rig.programs import registered
from rig.provider import providing
from rig.trial import new_trial

STORED = "SELECT count(*) FROM waljet.consumer_event e JOIN waljet.consumer c ON c.id = e.consumer WHERE c.name = %s"


def news(count: int, tenant: str) -> list[Event]:
    return [Event(f"{tenant}-{n}", event_type="news", tenant_id=tenant) for n in range(count)]


def skip(consumer: Consumer) -> dict[str, int]:
    command = "consumers", "skip", consumer.name, f"{consumer.name}.news", "--tenant", "large", "--json"
    return dict(json.loads(consumer.service.waljet(*command, "--reason", "sent by mistake", "--yes")))


@pytest.mark.parametrize("size", [5000, pytest.param(100_000, marks=pytest.mark.long)])
def test_a_skip_touches_no_other_type_tenant_or_later_event(size: int) -> None:
    with new_trial() as trial:
        consumer, service = trial.consumer, trial.service
        trial.deploy(["news", "plain"])
        service.waljet("consumers", "pause", consumer.name, f"{consumer.name}.news")
        skipped, kept = news(size, "large"), news(3, "small")
        behind, other = Event("large-0"), Event("other")
        # To reach the other event, the dispatcher moves the first half into the database.
        trial.publish([*skipped[: size // 2], behind, *kept, other])
        consumer.wait_for_effects(other)
        trial.publish(skipped[size // 2 :])
        assert service.sql(STORED, [consumer.name])[0][0] > 0
        service.sql("SELECT waljet.schedule(%s, '1', '2999-01-01', tenant_id => 'large')", [f"{consumer.name}.news"])

        report = skip(consumer)
        assert (report["events"], report["timers"]) == (size, 1)
        trial.publish(later := news(2, "large"))
        consumer.wait_for_effects(behind)

        trial.kill_dispatcher()
        service.waljet("consumers", "resume", consumer.name)
        trial.finish([behind, *kept, other, *later])
        # A later event does not wait until those before it are recorded as skipped.
        wait_for("all records", lambda: service.sql("SELECT count(*) FROM waljet.consumer_discarded") == [(size,)])
        history = "SELECT DISTINCT convert_from(history, 'UTF8')::json ->> 'reason' FROM waljet.consumer_discarded"
        assert service.sql(history) == [("sent by mistake",)]
        for event in skipped[0], skipped[-1]:
            assert re.search("skipped it at .*: sent by mistake", service.waljet("trace", event.id))


def test_running_calls_end_as_usual_and_are_not_repeated() -> None:
    may_end = threading.Event()
    with new_trial() as trial, providing(lambda call: "ok" if may_end.wait() else "") as provider:
        consumer, service, slow = trial.consumer, trial.service, {"provider": provider.port}
        trial.deploy(["news", "plain"])
        running = [Event("a", slow, "news", tenant_id="large"), Event("b", slow)]
        waiting, behind = Event("a", event_type="news", tenant_id="large"), Event("a")
        trial.publish([*running, waiting, behind])
        try:
            wait_for("both calls", lambda: len(provider.calls) == 2)
            owner = service.sql("SELECT epoch FROM waljet.consumer")
            skip(consumer)
        finally:
            may_end.set()
        trial.finish([*running, behind])
        assert (len(provider.calls), service.sql("SELECT epoch FROM waljet.consumer")) == (2, owner)
        wait_for("the record", lambda: service.sql("SELECT count(*) FROM waljet.consumer_discarded") == [(1,)])
        listed = service.waljet("dead-letters", "list", "--consumer", consumer.name, "--state", "discarded", "--json")
        assert waiting.id in listed and "an operator has skipped it" in listed


def test_without_yes_it_only_counts(consumer: Consumer) -> None:
    consumer.start(registered()["psycopg"], kinds=["news"])
    wait_for("a worker", consumer.asking_workers)
    consumer.service.waljet("consumers", "pause", consumer.name)
    consumer.publish(*(events := news(3, "large")))

    def counts_all() -> bool:
        with pytest.raises(AssertionError, match="(?s)would never process.*add --yes --reason TEXT") as refusal:
            consumer.service.waljet("consumers", "skip", consumer.name, f"{consumer.name}.*")
        return "3 events" in str(refusal.value)

    wait_for("the count", counts_all)
    consumer.service.waljet("consumers", "resume", consumer.name)
    consumer.wait_for_effects(*events)
