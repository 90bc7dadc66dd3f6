"""The relay's runbook: provokes each incident, types the page's commands, and compares the stream with the outbox."""

import asyncio
import contextlib
import itertools
import re
import shlex
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import nats
import psycopg
import pytest
from nats.js import JetStreamContext
from nats.js.api import AckPolicy, ConsumerConfig
from rig.pages import block_of
from rig.process import PATIENCE, Process, free_port, wait_for
from rig.real import stream
from rig.servers import Nats, Postgres, answers, program, temporary_folder

RUNBOOK = "../docs/relay/runbook.md"
GAP = 4
INSERT = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('order', %s, %s) RETURNING id::text"
BILLING = ConsumerConfig(durable_name="billing", ack_policy=AckPolicy.EXPLICIT)


class Installation:
    """A running relay with the default table and stream."""

    def __init__(self, directory: Path, cleanup: contextlib.ExitStack) -> None:
        self._directory, self._cleanup, self._numbers = directory, cleanup, itertools.count(1)
        postgres = Postgres(directory, program("WALJET_PG_BIN"), from_template=True)
        cleanup.callback(postgres.crash)
        self._nats = Nats(directory, program("WALJET_NATS_SERVER"))
        cleanup.callback(self._nats.kill)
        self._database = cleanup.enter_context(psycopg.connect(postgres.url(), autocommit=True))
        self._admin = f"127.0.0.1:{free_port()}"
        self._variables = {
            "DATABASE_URL": postgres.url(),
            "NATS_URL": self._nats.url,
            "WALJET_ADMIN__LISTEN": self._admin,
            # The broker must not hide an event that is published twice.
            "WALJET_NATS__DUPLICATE_WINDOW": "100ms",
        }
        self.run("waljet init")
        self.relay = self.start("waljet run")
        self._wait_until_ready()

    def sql(self, statement: str) -> list[tuple[Any, ...]]:
        cursor = self._database.execute(statement.encode())
        return cursor.fetchall() if cursor.description else []

    def commit(self, aggregate_id: str = "42", event_type: str = "created") -> str:
        """Commits an event, and returns its id."""
        [(event_id,)] = self._database.execute(INSERT, [aggregate_id, event_type]).fetchall()
        return str(event_id)

    def start(self, command: str) -> Process:
        """Starts a shell command whose first word is `waljet`."""
        assert command.startswith("waljet "), command
        line = f"exec {shlex.quote(str(program('WALJET_PROGRAM')))}{command.removeprefix('waljet')}"
        name = self._directory / f"waljet-{next(self._numbers)}"
        process = Process(name, ["/bin/sh", "-c", line], variables=self._variables)
        self._cleanup.callback(process.kill)
        return process

    def run(self, command: str, code: int | None = 0) -> str:
        """Runs a command, and returns its output. It must exit with `code`, unless that is None."""
        process = self.start(command)
        actual, output = process.wait(), process.out.read_text() + process.log.read_text()
        assert code in (None, actual), f"{command} exited with {actual}:\n{output}"
        return output

    def wait_for_status(self, text: str) -> None:
        [status] = commands("waljet status\n")
        wait_for(f"{text!r} in the status", lambda: text in self.run(status, code=None))

    def stop_relay(self) -> None:
        self.relay.stop()
        self._wait_until_the_slot_is_free()

    def start_relay(self) -> None:
        self._wait_until_the_slot_is_free()
        self.relay.start()
        self._wait_until_ready()

    def jetstream[T](self, action: Callable[[JetStreamContext], Awaitable[T]]) -> T:
        async def connected() -> T:
            async with await nats.connect(self._nats.url) as client:
                return await action(client.jetstream(timeout=PATIENCE))

        return asyncio.run(connected())

    def stored(self) -> list[str | None]:
        """Returns the event ids in the stream's order."""
        return list(stream.ids(self._nats.url).values())

    def expect_stream(self, event_ids: list[str]) -> None:
        self.run("waljet wait --no-follow")
        assert self.stored() == event_ids

    def _wait_until_ready(self) -> None:
        self.relay.wait_until("to be ready", lambda: answers(f"http://{self._admin}/readyz"))

    def _wait_until_the_slot_is_free(self) -> None:
        wait_for("a free slot", lambda: not self.sql("SELECT 1 FROM pg_replication_slots WHERE active"))


@pytest.fixture
def waljet() -> Iterator[Installation]:
    with temporary_folder() as directory, contextlib.ExitStack() as cleanup:
        yield Installation(directory, cleanup)


def commands(containing: str) -> list[str]:
    """Returns the lines of the page's first shell block that contains this text."""
    return block_of(RUNBOOK, containing, "sh").splitlines()


def assert_prints(output: str, containing: str) -> None:
    """Checks that the output has each line of a block on the page. Numbers and alignment may differ."""

    def normalized(text: str) -> str:
        return re.sub(r"\d+", "N", " ".join(text.split()))

    for line in block_of(RUNBOOK, containing, "text").splitlines():
        assert normalized(line) in normalized(output), f"{line!r} is missing in:\n{output}"


def provoke_dead_letter(waljet: Installation) -> tuple[str, str, str]:
    """Returns the ids of dead letter 17, of the event that waits behind it, and of another aggregate's event."""
    waljet.sql("ALTER TABLE waljet.dead_letter ALTER number RESTART 17")
    dead, parked, other = waljet.commit("7", "cre\nated"), waljet.commit("7", "paid"), waljet.commit("8")
    waljet.wait_for_status("1 dead letter, and 1 event waiting")
    waljet.relay.wait_until("to publish the other aggregate", lambda: waljet.stored() == [other])
    return dead, parked, other


def assert_no_dead_letters(waljet: Installation) -> None:
    wait_for("an empty list", lambda: "there are none at the relay" in waljet.run("waljet dead-letters list"))


def repair(waljet: Installation) -> tuple[str, str]:
    """Follows "Run a repair", and returns the output of the dry run and of the repair."""
    dry_run, apply = commands("waljet repair --yes")
    outputs = waljet.run(dry_run, code=GAP), waljet.run(apply)
    waljet.start_relay()
    return outputs


def assert_repaired(waljet: Installation, event_ids: list[str]) -> None:
    """Commits one more event, to show that the relay works again."""
    waljet.expect_stream([*event_ids, waljet.commit()])
    assert "nothing to repair" in waljet.run("waljet repair")
    waljet.run("waljet verify")


def test_the_commands_for_a_diagnosis_find_a_published_event(waljet: Installation) -> None:
    event_id = waljet.commit()
    waljet.expect_stream([event_id])

    def prints(command: str, text: str) -> None:
        process = waljet.start(command.removesuffix(" | tee outage.log"))
        process.wait_until(f"to print {text}", lambda: text in process.out.read_text())

    prints(commands("--watch")[0], "ready")
    prints(commands("waljet tail")[0], "order/42")
    assert "safe" in waljet.run(commands("slot show")[0].replace("--sample 10s", "--sample 1s"))
    assert event_id in waljet.run(commands("waljet trace")[0])
    waljet.run(commands("waljet verify")[0])


def test_an_edited_dead_letter_is_published_before_the_event_that_waited_for_it(waljet: Installation) -> None:
    dead, parked, other = provoke_dead_letter(waljet)
    output = "".join(waljet.run(command) for command in commands("dead-letters edit"))
    assert_prints(output, "will be retried")
    assert_no_dead_letters(waljet)
    waljet.expect_stream([other, dead, parked])


def test_a_discarded_dead_letter_releases_the_event_that_waited_for_it(waljet: Installation) -> None:
    _, parked, other = provoke_dead_letter(waljet)
    waljet.run(commands("dead-letters discard")[0])
    assert_no_dead_letters(waljet)
    waljet.expect_stream([other, parked])


def test_after_a_lost_slot_the_repair_publishes_each_missing_event_once(waljet: Installation) -> None:
    events = [waljet.commit() for _ in range(5)]
    waljet.expect_stream(events)
    waljet.stop_relay()
    events.append(waljet.commit())
    waljet.sql("SELECT pg_drop_replication_slot('waljet')")
    events += [waljet.commit(), waljet.commit()]
    waljet.relay.start()
    assert waljet.relay.wait() == GAP
    assert "slot-missing" in waljet.relay.log.read_text()

    plan, result = repair(waljet)
    assert_prints(plan, "3 rows of the outbox")
    assert "3 rows of the outbox" in plan
    assert_prints(result, "repaired: start")
    assert_repaired(waljet, events)


def test_after_a_lost_stream_the_repair_restores_the_events_and_the_durable_consumer(waljet: Installation) -> None:
    async def consume(jetstream: JetStreamContext, count: int) -> list[str]:
        subscription = await jetstream.pull_subscribe_bind("billing", stream.NAME)
        received = []
        for _ in range(count):
            [message] = await subscription.fetch(1, timeout=PATIENCE)
            await message.ack_sync(PATIENCE)
            received.append((message.headers or {})["Nats-Msg-Id"])
        return received

    events = [waljet.commit() for _ in range(24)]
    waljet.expect_stream(events)
    waljet.jetstream(lambda jetstream: jetstream.add_consumer(stream.NAME, BILLING))
    assert waljet.jetstream(lambda jetstream: consume(jetstream, 21)) == events[:21]
    ack_floor = "SELECT durable_consumers::jsonb #>> '{consumers,billing,ack_floor}' FROM waljet.journal"
    waljet.relay.wait_until("to record the consumer", lambda: waljet.sql(ack_floor) == [("21",)])

    waljet.jetstream(lambda jetstream: jetstream.delete_stream(stream.NAME))
    events.append(waljet.commit())
    waljet.wait_for_status("stream-missing")
    waljet.stop_relay()

    plan, result = repair(waljet)
    assert 'durable consumer "billing", acknowledged up to sequence 21' in plan
    assert_prints(plan, "to refill")
    assert_prints(result, "restored  durable consumer")
    assert_repaired(waljet, events)
    assert waljet.jetstream(lambda jetstream: consume(jetstream, 4)) == events[21:]
