"""What operators see of a failure, and what their commands count and refuse."""

import json
from contextlib import closing

import pytest
from rig.consumer import Consumer, Event
from rig.process import FLOWING_OR_STUCK, wait_for
from rig.programs import registered
from rig.serve import installed
from rig.trial import PROGRAM, new_trial

DRY_RUN, UNFINISHED = 2, 3
DUE = "SELECT due FROM waljet.consumer_event WHERE event_id = %s"


def test_the_first_failure_is_shown_everywhere_without_a_second_attempt() -> None:
    with new_trial() as trial:
        name, waljet = trial.consumer.name, trial.service.waljet
        trial.deploy(["plain", "rare"], limits={"rare": {"rate": "1/h"}})
        limited = Event("1", {"do": "fail"}, "rare")
        trial.publish([limited])
        wait_for("the stored event", lambda: trial.service.sql(DUE, [limited.id]))
        assert "attempt 1 failed" in (trace := waljet("trace", f"{name}/1"))
        assert "told to fail" in trace
        assert "told to fail" in waljet("status")
        assert '"waljet.delivery" does not exist' not in (trial.service.folder / "postgres.log").read_text()
        wait_for("the error in wait", lambda: "told to fail" in waljet("wait", "--timeout", "2s", code=UNFINISHED))
        assert waljet("dead-letters", "show", "1", "--consumer", name).startswith("failed event ")

        trial.publish([Event(str(aggregate), {"do": "fail"}) for aggregate in range(2, 8)])
        wait_for("all rows", lambda: trial.service.sql("SELECT count(*) FROM waljet.consumer_event") == [(7,)])
        [listed] = json.loads(waljet("consumers", "--json"))
        assert [one["state"] for one in listed["handlers"] if one["types"] == [f"{name}.plain"]] == ["retrying"]
        [failures] = json.loads(waljet("status", "--json", code=FLOWING_OR_STUCK))["failures"]
        assert (len(failures["events"]), failures["more_events"]) == (5, 2)
        letters = json.loads(waljet("dead-letters", "list", "--consumer", name, "--limit", "2", "--json"))
        assert [letter.get("more") for letter in letters] == [None, 5]


def test_a_takeover_forgets_no_attempt() -> None:
    with new_trial() as trial:
        consumer, payment = trial.consumer, Event("1", {"do": "fail"}, "mail")
        trial.deploy(["mail"], attempts=5)
        consumer.publish(payment)
        consumer.wait_for_call(payment)
        assert consumer.owner().stop() == 0
        assert consumer.wait_for_dead_letter(payment).attempts == consumer.calls()[payment.id] == 5


def test_an_event_after_a_discarded_one_is_due_at_once(consumer: Consumer) -> None:
    service, dead, later = consumer.service, Event("1", {"do": "reject"}), Event("1")
    consumer.start(registered()[PROGRAM])
    consumer.publish(dead)
    number = consumer.wait_for_dead_letter(dead).number
    service.waljet("consumers", "pause", consumer.name)
    service.waljet("dead-letters", "discard", str(number), "--consumer", consumer.name, "--reason", "a test")
    consumer.publish(later)
    assert wait_for("the stored event", lambda: service.sql(DUE, [later.id])) != [(None,)]


def test_a_retry_does_not_wait_for_the_next_probe_of_a_target() -> None:
    with installed(has_slot=False) as shop:
        serve = shop.serve((), WALJET_DELIVER__RETRY_INITIAL="10m", WALJET_DELIVER__RETRY_MAX="10m")
        serve.wait_until("to lead", serve.leads)
        shop.target.is_down = True
        shop.add_target()
        for count in range(1, 6):
            shop.place(1)
            shop.wait_for_rows(f"waljet.target_status WHERE failed_attempts >= {count}", 1)
        shop.wait_for_rows("waljet.target_status WHERE state = 'unhealthy'", 1)
        shop.target.is_down = False
        [(event,)] = shop.sql("SELECT id::text FROM outbox WHERE aggregate_id = '3'")
        shop.waljet("targets", "resend", "acme", "--event", event)
        wait_for("the webhook", lambda: (3, 1) in shop.target.versions())


def test_what_a_worker_needs_is_not_removed_right_after_a_rewind(consumer: Consumer) -> None:
    service, name = consumer.service, consumer.name
    consumer.start(registered()[PROGRAM], kinds=["plain"])
    for command in ("remove", name), ("drop-type", name, f"{name}.plain"):
        wait_for("the worker to ask", consumer.asking_workers)
        service.sql("UPDATE waljet.consumer_declaration SET declared_at = '2020-01-01' WHERE name = %s", [name])
        service.waljet("consumers", "rewind", name, "--since", "1s", "--yes")
        service.waljet("consumers", *command, "--yes", code=1)
    assert consumer.types() == {f"{name}.plain"}


@pytest.mark.parametrize("inbox", [False, True])
def test_a_rewind_warns_if_an_inbox_will_skip_its_events(consumer: Consumer, inbox: bool) -> None:
    service, event, later = consumer.service, Event("1"), Event("1")

    def warns(since: str) -> bool:
        rewind = "consumers", "rewind", consumer.name, "--since", since, "--yes"
        return "workers with the inbox option skip" in service.run_waljet(*rewind).stderr

    consumer.start(registered()[PROGRAM], kinds=["plain"], inbox=inbox)
    [(before,)] = service.sql("SELECT now()")
    consumer.publish(event)
    consumer.wait_for_effects(event)
    [(after,)] = service.sql("SELECT now()")
    assert not warns(after.isoformat())
    assert warns(before.isoformat()) == inbox

    # This event has the same aggregate, so the first one has been delivered again by the time it takes effect.
    consumer.publish(later)
    consumer.wait_for_effects(later)
    assert len(consumer.effects(event)) == (1 if inbox else 2)


def test_wait_and_dry_runs_know_which_events_of_the_stream_are_for_a_stopped_part() -> None:
    with new_trial() as trial, closing(Consumer(trial.service, "other")) as other:
        service, name, waljet = trial.service, trial.consumer.name, trial.service.waljet
        trial.deploy(["plain", "news"])
        trial.deploy()
        # As after `waljet reset`, the new owner has never heard a worker.
        trial.kill_dispatcher()
        other.publish(Event("1"))
        waljet("wait")

        waljet("init", "--deliver")
        service.sql("INSERT INTO waljet.public_event_type VALUES ('*')")
        target = "INSERT INTO waljet.target (name, url, events) VALUES ('acme', 'https://acme.example/', '{*.news}')"
        service.sql(target)
        trial.publish([Event("1"), Event("2", event_type="news"), Event("3", event_type="news")])
        wait_for("wait to name it", lambda: name in waljet("wait", "--timeout", "2s", code=UNFINISHED))
        removal = json.loads(waljet("consumers", "remove", name, "--json", code=DRY_RUN))
        assert removal["waiting"] + removal["in_stream"] == 3
        assert json.loads(waljet("consumers", "drop-type", name, f"{name}.news", "--json", code=DRY_RUN))["events"] == 2
        assert json.loads(waljet("targets", "remove", "acme", "--json", code=DRY_RUN))["unread"] == 2

        # Such types are rejected, but older targets may have them.
        service.sql("ALTER TABLE waljet.target DISABLE TRIGGER check_values")
        service.sql(
            """INSERT INTO waljet.target (name, url, events)
            SELECT 't' || n, 'https://acme.example/', '{order.paid;order.sent}' FROM generate_series(1, 51) n"""
        )
        assert "more than these 50 targets have a wrong type" in waljet("status", "--json", code=3)
