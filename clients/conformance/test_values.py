"""What a user writes arrives as it was meant, or else is refused or gets a warning."""

import json
import os
import re

import psycopg
import pytest
from rig.consumer import Consumer, Event
from rig.process import Process, wait_for
from rig.programs import Program, registered, search_path
from rig.service import ROLE, Service, Setup, running

import waljet

# For each language, an adapter that prepares its folder, and the command of the program with the generated values.
GENERATORS = {
    "python": ("psycopg", ["python", "values.py"]),
    "typescript": ("pg", ["node", "../build/conformance/values.js"]),
}
COUNT = 200


@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 12))])
@pytest.mark.parametrize("language", GENERATORS)
def test_a_generated_value_arrives_equal_or_the_caller_is_told(consumer: Consumer, language: str, seed: int) -> None:
    adapter, command = GENERATORS[language]
    program, service = registered()[adapter], consumer.service
    if obstacle := program.obstacle():
        pytest.skip(f"{language}: {obstacle}")
    variables = {
        "PATH": search_path(),
        "DATABASE_URL": service.postgres.url(),
        "NATS_URL": service.nats.url,
        "WORKER_CONSUMER": consumer.name,
        "VALUES_SEED": os.environ.get("WALJET_SEED", str(seed)),
        "VALUES_COUNT": str(COUNT),
    }
    process = Process(service.folder / consumer.name, command, variables=variables, folder=program.folder)
    consumer.workers.append(process)
    assert process.wait() == 0, process.log.read_text()[-3000:]
    [(arrived, refused)] = re.findall(r"(\d+) arrived, (\d+) refused", process.out.read_text())
    assert int(arrived) > COUNT / 2 and int(refused) > 0


@pytest.mark.parametrize("pattern", ["order.>", "order.created, order.paid"])
def test_a_type_that_matches_no_event_ends_the_worker(
    consumer: Consumer, libraries: list[Program], pattern: str
) -> None:
    variables = {"WORKER_HANDLERS": json.dumps([{"on": pattern}])}
    for worker in [consumer.start(program, wait=False, variables=variables) for program in libraries]:
        assert worker.wait() != 0 and pattern in worker.log.read_text(), worker.name
    assert consumer.service.sql("SELECT name FROM waljet.consumer_type WHERE pattern = %s", [pattern]) == []


def test_publish_warns_of_the_event_that_the_relay_cannot_store(caplog: pytest.LogCaptureFixture) -> None:
    with running(Setup()) as service:
        service.sql("COMMENT ON SCHEMA waljet IS 'Ours. [waljet.max_message waljet: 99999999]'")
        service.waljet("init")
        comment = service.sql("SELECT obj_description('waljet'::regnamespace, 'pg_namespace')")
        assert comment == [("Ours. [waljet.max_message waljet: 1048576]",)]
        service.sql(f"GRANT INSERT ON outbox TO {ROLE}; REVOKE USAGE ON SCHEMA waljet FROM {ROLE}")
        with psycopg.connect(service.postgres.url(ROLE)) as tx:
            waljet.publish(tx, "scan.small", 1, "x" * (2**20 - 1000))
            waljet.publish(tx, "scan.large", 2, "x" * (2**20 - 200))
        [warning] = caplog.messages
        assert "scan.large is too large" in warning
        dead = wait_for("a dead letter", lambda: service.sql("SELECT event_type FROM waljet.dead_letter"))
        assert dead == [("large",)]


def test_forget_warns_once_of_days_without_their_unit(service: Service) -> None:
    warnings: list[str | None] = []
    with psycopg.connect(service.url_for_workers(), autocommit=True) as connection:
        connection.add_notice_handler(lambda notice: warnings.append(notice.message_primary))
        for age in "30 days", "30", "7":
            connection.execute("SELECT waljet.forget('nobody', %s)", [age])
    assert len(warnings) == 1 and "only 00:00:30" in str(warnings[0])


def test_the_password_of_a_url_is_hidden_in_a_dead_letter(consumer: Consumer, libraries: list[Program]) -> None:
    service, url = consumer.service, "amqp://shop:hunter2@queue.example/"
    consumer.start(libraries[0], kinds=["plain"])
    consumer.publish(event := Event("1", {"do": "reject", "queue": url}))
    number = consumer.wait_for_dead_letter(event).number
    # The conformance workers have fixed texts for their errors.
    service.sql("UPDATE waljet.consumer_event SET reason = %s WHERE number = %s", [f"{url} is down", number])
    shown = service.waljet("dead-letters", "show", str(number), "--consumer", consumer.name)
    assert "queue.example/ is down" in shown and "hunter2" not in shown
