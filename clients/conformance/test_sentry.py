"""The real SDK of Sentry learns of the failures of a worker in Python through `logging`."""

import re
from dataclasses import replace

from rig.consumer import Consumer, Event
from rig.programs import registered


def test_each_failure_that_makes_a_dead_letter_is_reported_once(consumer: Consumer) -> None:
    program = replace(registered()["psycopg"], command=("python", "with_sentry.py", "psycopg"))
    worker = consumer.start(program, attempts=1, limits={"mail": {"retry_for": 0.5}})
    failing = {
        "RuntimeError": Event("1", {"do": "fail"}),
        "Rejected": Event("2", {"do": "reject"}),
        "TimeoutError": Event("3", {"lasts": True}, "hurried"),
        "RetryLater": Event("4", {"do": "later", "after": 0.2}, "mail"),
    }
    postponed = Event("5", {"do": "later", "after": 3600})
    consumer.publish(postponed, *failing.values())
    consumer.wait_for_call(postponed)
    for event in failing.values():
        consumer.wait_for_dead_letter(event)
    reports = re.findall(r"^sentry (\w+) .* (\S+), attempt", worker.out.read_text(), re.MULTILINE)
    assert sorted(reports) == sorted((exception, event.id) for exception, event in failing.items())
