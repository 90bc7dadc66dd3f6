"""The examples of docs/reference/recipes.md: events from an ordinary table, and on to Kafka."""

import contextlib
import json
import random
import shutil
import signal
import sys
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest
from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition
from rig.kafka import Kafka
from rig.load import repeating
from rig.process import Process, wait_for
from rig.programs import CLIENTS
from rig.service import Service, Setup, running

EXAMPLES = CLIENTS.parent / "examples"
PARTITIONS = 3


@pytest.fixture
def own_service() -> Iterator[Service]:
    with running(Setup()) as service:
        yield service


def change_a_customer(connection: psycopg.Connection, number: int) -> None:
    upsert = "INSERT INTO customer VALUES (%(id)s, %(name)s) ON CONFLICT (id) DO UPDATE SET name = excluded.name"
    others = ["DELETE FROM customer WHERE id = %(id)s", "UPDATE customer SET id = %(other)s WHERE id = %(id)s"]
    values = {"id": random.randrange(20), "other": random.randrange(20), "name": f"name {number}"}
    with contextlib.suppress(psycopg.errors.UniqueViolation, psycopg.errors.DeadlockDetected):
        connection.execute(random.choice([upsert, upsert, *others]).encode(), values)


def test_a_trigger_keeps_an_identical_copy_of_an_ordinary_table(own_service: Service) -> None:
    service, url = own_service, own_service.postgres.url()
    service.sql((EXAMPLES / "trigger/customer.sql").read_text())
    service.sql("CREATE TABLE customer_copy (id bigint PRIMARY KEY, name text NOT NULL)")
    variables = {"PYTHONPATH": str(CLIENTS / "python/src"), "DATABASE_URL": url, "NATS_URL": service.nats.url}
    command = [sys.executable, str(EXAMPLES / "trigger/copy_customers.py")]
    worker = Process(service.folder / "copy", command, variables=variables)
    try:
        with repeating(url, change_a_customer), repeating(url, change_a_customer):
            worker.wait_until("to copy", lambda: service.sql("SELECT 1 FROM customer_copy"))
            worker.kill()
            worker.start()
            wait_for("many changes", lambda: service.sql("SELECT 1 FROM outbox OFFSET 300 LIMIT 1"))
        service.sql("INSERT INTO customer VALUES (100, 'moved'); UPDATE customer SET id = 101 WHERE id = 100")
        differences = "(TABLE customer EXCEPT TABLE customer_copy) UNION (TABLE customer_copy EXCEPT TABLE customer)"
        worker.wait_until("to make the copy equal", lambda: not service.sql(differences))
    finally:
        worker.kill()


class Reader:
    """Reads the committed records of the topic `events`."""

    def __init__(self, kafka: Kafka) -> None:
        options = {"group.id": "test", "isolation.level": "read_committed", "enable.auto.commit": False}
        self.consumer = Consumer({"bootstrap.servers": kafka.address, **options})
        self.consumer.assign([TopicPartition("events", number, OFFSET_BEGINNING) for number in range(PARTITIONS)])
        self.payloads: dict[str, list[object]] = defaultdict(list)

    def count(self) -> int:
        for record in self.consumer.consume(1000, 0.1):
            assert record.error() is None
            self.payloads[(record.key() or b"").decode()].append(json.loads(record.value() or b""))
        return sum(map(len, self.payloads.values()))

    def wait_for_more(self, forwarder: Process) -> None:
        before = self.count()
        forwarder.wait_until("to forward events", lambda: self.count() > before + 300)


def commit_orders(connection: psycopg.Connection, number: int) -> None:
    connection.execute(
        """INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
        SELECT 'order', n %% 17, 'changed', to_jsonb(n) FROM generate_series(%(first)s::int, %(first)s + 9) n""",
        {"first": number * 10},
    )


@pytest.mark.long
@pytest.mark.skipif(not shutil.which("mvn"), reason="the broker of Kafka needs Maven and Java")
def test_kafka_gets_each_event_once_and_in_order_through_kills_and_a_freeze(own_service: Service) -> None:
    service = own_service
    with contextlib.ExitStack() as cleanup:
        kafka = Kafka(service.folder)
        cleanup.callback(kafka.process.kill)
        kafka.create_topic("events", PARTITIONS)
        kafka.create_topic("events-position", 1, "compact")
        reader = Reader(kafka)
        cleanup.callback(reader.consumer.close)

        def start(name: str) -> Process:
            command: list[str | Path] = [sys.executable, EXAMPLES / "kafka/forward.py"]
            variables = {"KAFKA_SERVERS": kafka.address, "NATS_URL": service.nats.url}
            process = Process(service.folder / name, command, variables=variables)
            cleanup.callback(process.kill)
            return process

        with repeating(service.postgres.url(), commit_orders, pause=0.03):
            first = start("first")
            for _ in range(6):
                reader.wait_for_more(first)
                first.kill()
                first.start()
            reader.wait_for_more(first)
            first.signal(signal.SIGSTOP)
            second = start("second")
            for _ in range(2):
                reader.wait_for_more(second)
            first.signal(signal.SIGCONT)
            assert first.wait() != 0

        rows = service.sql(
            "SELECT 'order/' || aggregate_id, array_agg(payload::int ORDER BY seq) FROM outbox GROUP BY 1"
        )
        events = sum(len(numbers) for _, numbers in rows)
        second.wait_until("to forward all events", lambda: reader.count() >= events)
        assert reader.payloads == {key: numbers for key, numbers in rows}
        print(f"{events} events")

        # This is above the default limit of Kafka's client, and below those of both servers.
        service.sql(
            """INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
            VALUES ('order', 'large', 'changed', to_jsonb(repeat('x', 1020000)))"""
        )
        second.wait_until("to forward a large event", lambda: reader.count() > events)
        assert reader.payloads["order/large"] == ["x" * 1_020_000]
