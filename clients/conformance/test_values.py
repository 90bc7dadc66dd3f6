"""What a user writes arrives as it was meant, or else is refused or gets a warning."""

import json
import os
import re

import pytest
from rig.consumer import Consumer
from rig.process import Process
from rig.programs import Program, registered, search_path

pytestmark = pytest.mark.slow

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


def test_a_type_that_matches_no_event_ends_the_worker(consumer: Consumer, programs: list[Program]) -> None:
    variables = {"WORKER_HANDLERS": json.dumps([{"on": "order.>"}])}
    for worker in [consumer.start(program, wait=False, variables=variables) for program in programs]:
        assert worker.wait() != 0 and "order.>" in worker.log.read_text(), worker.name
    assert consumer.service.sql("SELECT FROM waljet.consumer_type WHERE pattern = 'order.>'") == []


def test_a_type_with_a_comma_is_declared_with_a_warning(consumer: Consumer, programs: list[Program]) -> None:
    for program in programs:
        kind = f"Paid, {program.name}"
        assert kind in consumer.start(program, kinds=[kind]).log.read_text()
