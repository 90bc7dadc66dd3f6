"""What a user writes arrives as it was meant, or is refused."""

import json
import os
import re
from pathlib import Path

import pytest
from rig.consumer import Consumer
from rig.process import Process
from rig.programs import Program, registered, search_path

SHARED = json.loads(Path(__file__).with_name("options.json").read_text())

# For each language, an adapter that prepares its folder, and the command of the program with the generated values.
GENERATORS = {
    "python": ("psycopg", ["python", "values.py"]),
    "typescript": ("pg", ["node", "../build/conformance/values.js"]),
}
COUNT = 200


@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 12))])
@pytest.mark.parametrize("language", GENERATORS)
def test_a_generated_value_arrives_equal_or_the_call_fails(consumer: Consumer, language: str, seed: int) -> None:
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


@pytest.mark.parametrize(("section", "rule"), [("patterns", "wildcard"), ("patterns", "list"), ("names", "space")])
def test_a_type_or_a_name_that_means_something_else_ends_the_worker(
    consumer: Consumer, programs: list[Program], section: str, rule: str
) -> None:
    text = next(example["text"] for example in SHARED[section]["refused"] if example["rule"] == rule)
    variables = {"WORKER_HANDLERS": json.dumps([{"on": text}])} if section == "patterns" else {"WORKER_CONSUMER": text}
    for worker in [consumer.start(program, wait=False, variables=variables) for program in programs]:
        assert worker.wait() != 0 and text in worker.log.read_text(), worker.name
    assert consumer.service.sql("SELECT FROM waljet.consumer_type WHERE %s IN (name, pattern)", [text]) == []
