"""Two services with their own PostgreSQL servers share one stream with a foreign publisher, through a seeded schedule.

Each service has a relay, a worker with an inbox, and a webhook. On a work queue, it has a durable consumer instead of
those readers. A second logical slot stands in for Debezium. WALJET_SEED chooses another schedule.
"""

import contextlib
import os
import random
from collections.abc import Callable, Mapping
from pathlib import Path

import pytest
from rig.comparison import differences
from rig.servers import program, temporary_folder
from rig.shared.service import ORDERS, PAYMENTS, Service
from rig.shared.stream import NAME, Message, Stream, nats_server

pytestmark = pytest.mark.independent

STREAMS: dict[str, Mapping[str, object]] = {
    "plain": {},
    "batched": {"allow_batched": True},
    "queue": {"retention": "workqueue"},
}
KEYS = 5
EXIT_AT_GAP = 4


class World:
    def __init__(self, folder: Path, cleanup: contextlib.ExitStack, server: Path, kind: str, seed: int) -> None:
        self.random, self.is_queue = random.Random(seed), kind == "queue"
        self.stream = Stream(folder, cleanup, server, STREAMS[kind])
        self.foreign: dict[int, Message] = {}
        """The foreign messages that the stream must have, by sequence."""
        self.is_old_server = False
        """Whether nats-server is older than 2.14."""
        self._foreign_ids = 0
        self.services = [
            Service(folder, cleanup, self.stream, own, is_queue=self.is_queue) for own in (ORDERS, PAYMENTS)
        ]
        for service in self.services:
            self.publish_foreign()
            service.start()

    def publish_foreign(self) -> None:
        """Its ids are those of the services' rows, without their prefixes."""
        self._foreign_ids += 1
        message = Message("audit.seen", b"NATS/1.0\r\nNats-Msg-Id: %d\r\n\r\n" % self._foreign_ids, b"{}")
        self.foreign[self.stream.publish(message)] = message

    def traffic(self) -> None:
        """Both services commit some transactions, and the foreign publisher writes between them."""
        for writer in self.random.sample([*self.services, None] * 4, k=12):
            if writer:
                types = self.random.choices(writer.types, k=self.random.randint(1, 4))
                writer.commit(str(self.random.randrange(KEYS)), *types)
            else:
                self.publish_foreign()

    def check(self) -> None:
        for service in self.services:
            service.check_events()
        found = {n: message for n, message in self.stream.messages().items() if message.subject.startswith("audit.")}
        assert found == self.foreign, "foreign messages were removed, changed or added"

    def let_readers_reach_the_end(self) -> None:
        """A reader reports a gap if messages are removed ahead of it, since it cannot know their subjects."""
        self.check()
        if not self.is_queue:
            for service in self.services:
                service.wait_for_positions(self.stream.state()["last_seq"])


def kill_a_relay(world: World) -> None:
    service = world.random.choice(world.services)
    service.relay.kill()
    world.traffic()
    service.relay.start()


def kill_a_worker(world: World) -> None:
    service = world.random.choice(world.services)
    service.worker.kill()
    world.traffic()
    service.worker.start()


def kill_nats(world: World) -> None:
    world.stream.crash()


def lose_a_slot_after_expiry(world: World) -> None:
    """On a work queue, the events have been consumed instead."""
    world.let_readers_reach_the_end()
    if not world.is_queue:
        world.stream.expire_all()
        world.foreign.clear()
    service = world.random.choice(world.services)
    world.random.choice([service.relay.kill, service.relay.stop])()
    world.traffic()
    service.drop_slot()
    world.traffic()
    service.waljet("repair", "--yes")
    service.relay.start()


def lose_the_end_of_the_stream(world: World) -> None:
    world.check()
    world.stream.back_up()
    end, known = world.stream.state()["last_seq"], {id for service in world.services for id in service.events}
    world.traffic()
    world.check()
    world.stream.restore()
    world.foreign = {sequence: message for sequence, message in world.foreign.items() if sequence <= end}
    # This takes a lost sequence, so no refill is possible.
    world.publish_foreign()
    world.traffic()
    for service in world.services:
        assert service.relay.wait() == EXIT_AT_GAP, service.relay.log.read_text()[-3000:]
    late = [message for n, message in world.stream.messages().items() if n > end and n not in world.foreign]
    assert not late, "a relay has published after the loss"
    for service in world.random.sample(world.services, k=2):
        # Older servers change the creation time of an edited stream, so a worker may take the restored one for new.
        service.waljet("repair", "--yes", *(["--accept-gap"] if world.is_old_server else []))
        service.relay.start()
    world.check()
    stored = [message.header("Nats-Msg-Id") for n, message in world.stream.messages().items() if n > end]
    for service in world.services:
        expected = {id: key for id, key in service.events.items() if id not in known}
        faults = differences(expected, [id for id in stored if id and id.startswith(service.name)])
        assert not faults, f"the repair of {service.name} has not restored its events: {faults}"


def purge_the_foreign_subjects(world: World) -> None:
    world.let_readers_reach_the_end()
    world.stream.api(f"STREAM.PURGE.{NAME}", {"filter": "audit.>"})
    world.foreign.clear()
    # After a restart, the purged sequences look like lost messages.
    if world.is_old_server:
        # A killed nats-server 2.10 brings some purged messages back.
        world.stream.restart()
    else:
        world.stream.crash()


def replay_from_an_lsn(world: World) -> None:
    service = world.random.choice(world.services)
    [(lsn,)], known = service.sql("SELECT pg_current_wal_lsn()::text"), set(service.events)
    world.traffic()
    world.check()
    service.waljet("replay", "--from-lsn", lsn, "--run", "again", "--strict", "--yes")
    if world.is_queue:
        service.check_events()
    messages = service.consumed if world.is_queue else world.stream.messages().values()
    copies = [id for message in messages if (id := message.header("Waljet-Replay-Id"))]
    faults = differences({id: key for id, key in service.events.items() if id not in known}, copies)
    assert not faults, f"the copies differ from the events since {lsn}: {faults}"


def play(server: Path, kind: str, *, is_old_server: bool = False) -> None:
    seed = int(os.environ.get("WALJET_SEED", list(STREAMS).index(kind) + 1))
    schedule: list[Callable[[World], None]] = [
        kill_a_relay,
        kill_nats,
        lose_a_slot_after_expiry,
        purge_the_foreign_subjects,
        replay_from_an_lsn,
    ]
    schedule += [kill_a_relay] if kind == "queue" else [kill_a_worker, lose_the_end_of_the_stream]
    with temporary_folder() as folder, contextlib.ExitStack() as cleanup:
        world = World(folder, cleanup, server, kind, seed)
        world.is_old_server = is_old_server
        for incident in world.random.sample(schedule, k=len(schedule)):
            print(f"seed {seed}: {incident.__name__}")
            world.traffic()
            incident(world)
            world.traffic()
            world.check()
        for service in world.services:
            service.waljet("wait")
            service.check_no_logical_messages()


@pytest.mark.parametrize("kind", STREAMS)
def test_no_event_is_lost_and_no_foreign_message_is_touched(kind: str) -> None:
    play(program("WALJET_NATS_SERVER"), kind)


@pytest.mark.long
@pytest.mark.parametrize(
    ("version", "kind"),
    [
        *((version, kind) for version in ("2.9", "2.10", "2.11", "2.14") for kind in ("plain", "queue")),
        ("2.14", "batched"),
    ],
)
def test_the_same_holds_on_older_servers(version: str, kind: str) -> None:
    play(nats_server(version), kind, is_old_server=version != "2.14")
