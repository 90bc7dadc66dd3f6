"""Durable consumers of NATS survive each new store of `waljet serve`."""

import asyncio
import json
import re
import shutil
import signal
import subprocess
from collections.abc import Callable, Iterator
from typing import Any

import nats
import pytest
from nats.js.api import ConsumerConfig, DeliverPolicy
from rig.process import wait_for
from rig.serve import Installation, Instance, installed
from rig.servers import program

pytestmark = pytest.mark.independent

BILLING = {"durable_name": "billing", "ack_policy": "explicit", "description": "Invoices", "max_ack_pending": 5000}


@pytest.fixture
def shop() -> Iterator[Installation]:
    with installed(has_slot=True) as installation:
        yield installation


def request(serve: Instance, subject: str, body: object = None) -> dict[str, Any]:
    async def send() -> bytes:
        async with await nats.connect(serve.nats_url()) as client:
            data = b"" if body is None else json.dumps(body).encode()
            return (await client.request(f"$JS.API.{subject}", data, timeout=60)).data

    response: dict[str, Any] = json.loads(asyncio.run(send()))
    assert "error" not in response, f"{response}\n{serve.log.read_text()}"
    return response


def declare(serve: Instance, config: dict[str, Any]) -> dict[str, Any]:
    name = config.get("name") or config["durable_name"]
    return request(serve, f"CONSUMER.CREATE.OUTBOX.{name}", {"stream_name": "OUTBOX", "config": config})


def info(serve: Instance, name: str = "billing") -> dict[str, Any]:
    return request(serve, f"CONSUMER.INFO.OUTBOX.{name}")


def receive(serve: Instance, count: int, name: str = "billing") -> list[int]:
    """Acknowledges messages, and returns their sequences. It does not declare the consumer."""

    async def fetch() -> list[int]:
        sequences: list[int] = []
        async with await nats.connect(serve.nats_url()) as client:
            subscription = await client.jetstream().pull_subscribe_bind(name, "OUTBOX")
            while len(sequences) < count:
                for message in await subscription.fetch(count - len(sequences), timeout=60):
                    await message.ack_sync(timeout=60)
                    sequences.append(message.metadata.sequence.stream)
        return sequences

    return asyncio.run(fetch())


def lead(serve: Instance) -> Instance:
    serve.wait_until("to lead", serve.leads)
    if tuple(map(int, serve.status()["nats"]["server_version"].split(".")[:2])) < (2, 14):
        pytest.skip("needs nats-server 2.14")
    return serve


def stand_by(shop: Installation) -> Instance:
    standby = shop.serve(())
    standby.wait_until("to stand by", lambda: "standing by" in standby.log.read_text())
    return standby


def place(shop: Installation, count: int) -> None:
    shop.place(count)
    shop.wait_for_rows("waljet.checkpoint WHERE stream_sequence = (SELECT count(*) FROM placed)", 1)


def recorded(shop: Installation) -> dict[str, int]:
    """Waits until the present store has a record, and returns its ack floors."""
    query = """SELECT record -> 'consumers'
        FROM waljet.journal, waljet.checkpoint c, CAST(durable_consumers AS jsonb) record
        WHERE record ->> 'stream_created' = c.stream_created"""
    [(consumers,)] = wait_for("a record", lambda: shop.sql(query))
    return {name: consumer["ack_floor"] for name, consumer in consumers.items()}


def restart(shop: Installation, serve: Instance) -> Instance:
    assert serve.stop() == 0
    return lead(shop.serve(()))


def restart_three_times(shop: Installation, serve: Instance) -> Instance:
    return restart(shop, restart(shop, restart(shop, serve)))


def kill(shop: Installation, serve: Instance) -> Instance:
    serve.kill()
    return lead(shop.serve(()))


def deploy(shop: Installation, serve: Instance) -> Instance:
    standby = stand_by(shop)
    assert serve.stop() == 0
    return lead(standby)


def fail_over(shop: Installation, serve: Instance) -> Instance:
    standby = stand_by(shop)
    serve.kill()
    return lead(standby)


def replace_store(shop: Installation, serve: Instance, cause: Callable[[], object]) -> Instance:
    [(before,)] = shop.sql("SELECT stream_created FROM waljet.checkpoint")
    cause()
    shop.wait_for_rows(f"waljet.checkpoint WHERE stream_created <> '{before}'", 1)
    return lead(serve)


def break_store(shop: Installation, serve: Instance) -> Instance:
    [store] = serve.temporary.glob("**/nats-*/store")
    return replace_store(shop, serve, lambda: shutil.rmtree(store))


def delete_stream(shop: Installation, serve: Instance) -> Instance:
    return replace_store(shop, serve, lambda: request(serve, "STREAM.DELETE.OUTBOX"))


def lose_lease(shop: Installation, serve: Instance) -> Instance:
    return replace_store(shop, serve, lambda: shop.sql("DELETE FROM waljet.store_lease"))


@pytest.mark.parametrize(
    "new_store",
    [
        restart_three_times,
        fail_over,
        break_store,
        *(pytest.param(way, marks=pytest.mark.long) for way in (kill, deploy, delete_stream, lose_lease)),
    ],
)
def test_a_consumer_continues_in_a_new_store(
    shop: Installation, new_store: Callable[[Installation, Instance], Instance]
) -> None:
    serve = lead(shop.serve(()))
    billing = declare(serve, BILLING)["config"]
    declare(serve, BILLING | {"durable_name": "audit"})
    # Without consumers, a new store would begin at 201, which is after one position and before the other.
    place(shop, 1200)
    receive(serve, 20)
    receive(serve, 300, "audit")
    wait_for("the positions", lambda: recorded(shop) == {"audit": 300, "billing": 20})

    serve = new_store(shop, serve)
    assert info(serve)["config"] == billing
    assert recorded(shop) == {"audit": 300, "billing": 20}
    place(shop, 5)
    assert receive(serve, 1185) == list(range(21, 1206))
    assert receive(serve, 1, "audit") == [301]
    assert "serve.max_store" not in serve.log.read_text()


def test_a_graceful_stop_records_a_new_consumer_and_its_last_acknowledgement(shop: Installation) -> None:
    serve = lead(shop.serve(()))
    declare(serve, BILLING)
    # The first restart is without any event, so the relay sees no loss.
    serve = restart(shop, serve)
    place(shop, 5)
    for sequence in 1, 2:
        assert receive(serve, 1) == [sequence]
        serve = restart(shop, serve)
    assert receive(serve, 3) == [3, 4, 5]
    request(serve, "CONSUMER.DELETE.OUTBOX.billing")
    assert "billing" not in request(restart(shop, serve), "CONSUMER.NAMES.OUTBOX")["consumers"]


@pytest.mark.parametrize("policy", ["all", "new"])
def test_the_subscriber_of_a_standby_gets_only_what_the_leader_has_left(shop: Installation, policy: str) -> None:
    serve = lead(shop.serve(()))
    declare(serve, BILLING | {"deliver_policy": policy})
    place(shop, 10)
    wait_for("the consumer", lambda: "billing" in recorded(shop))
    standby = shop.serve(("--", "sh", "-c", 'printf %s "$NATS_URL" >url; exec sleep 600'))
    standby.wait_until("to stand by", lambda: "standing by" in standby.log.read_text())
    url = wait_for("the address", lambda: (standby.folder / "url").exists() and (standby.folder / "url").read_text())

    async def subscribe_and_deploy() -> list[int]:
        async with await nats.connect(str(url)) as client:
            config = ConsumerConfig(deliver_policy=DeliverPolicy(policy))
            subscription = await client.jetstream().pull_subscribe("outbox.>", durable="billing", config=config)
            first = asyncio.create_task(subscription.fetch(1, timeout=120))
            await asyncio.to_thread(place, shop, 10)
            await asyncio.to_thread(receive, serve, 15)
            serve.signal(signal.SIGTERM)
            return [message.metadata.sequence.stream for message in await first]

    assert asyncio.run(subscribe_and_deploy()) == [16]


def test_a_standby_replaces_a_store_that_begins_after_a_new_consumer(shop: Installation) -> None:
    serve = lead(shop.serve(()))
    place(shop, 1100)
    standby = stand_by(shop)
    declare(serve, BILLING)
    receive(serve, 5)
    assert serve.stop() == 0
    assert receive(lead(standby), 2) == [6, 7]


@pytest.mark.parametrize(
    "server", ["WALJET_NATS_SERVER", pytest.param("WALJET_OLD_NATS_SERVER", marks=pytest.mark.long)]
)
def test_each_kind_of_consumer_continues_at_its_position_on_any_server(shop: Installation, server: str) -> None:
    shop.variables["PATH"] = f"{program(server).parent}:/usr/bin:/bin"

    def start() -> Instance:
        serve = shop.serve(())
        serve.wait_until("to lead", serve.leads)
        return serve

    serve = start()
    positions = {"billing": 20, "audit": 300, "newest": 30, "last": 1200, "each": 30, "named": 40}
    declare(serve, BILLING)
    declare(serve, BILLING | {"durable_name": "audit", "filter_subject": "outbox.order.>"})
    declare(serve, BILLING | {"durable_name": "newest", "deliver_policy": "new"})
    declare(serve, BILLING | {"durable_name": "last", "deliver_policy": "last"})
    per_subject = {"deliver_policy": "last_per_subject", "filter_subject": "outbox.>"}
    declare(serve, BILLING | {"durable_name": "each"} | per_subject)
    named = {"name": "named", "inactive_threshold": 3600 * 10**9}
    declare(serve, named | {"ack_policy": "explicit", "max_ack_pending": 5000})
    declare(serve, BILLING | {"durable_name": "pushed", "deliver_policy": "new", "deliver_subject": "pushed"})
    place(shop, 1200)
    for name, position in positions.items():
        receive(serve, position, name)

    async def receive_pushed(count: int) -> list[int]:
        sequences = []
        async with await nats.connect(serve.nats_url()) as client:
            subscription = await client.subscribe("pushed")
            for _ in range(count):
                message = await subscription.next_msg(timeout=60)
                await message.ack_sync(timeout=60)
                sequences.append(message.metadata.sequence.stream)
        return sequences

    asyncio.run(receive_pushed(1200))
    wait_for("the positions", lambda: recorded(shop) == positions | {"pushed": 1200})
    settings = {name: info(serve, name)["config"] for name in positions}
    for _ in range(2):
        assert serve.stop() == 0
        serve = start()
    place(shop, 5)
    for name, position in positions.items():
        assert info(serve, name)["config"] == settings[name]
        assert receive(serve, 1205 - position, name) == list(range(position + 1, 1206)), name
    assert asyncio.run(receive_pushed(1)) == [1201]


def test_a_position_is_raised_only_past_events_that_the_consumer_does_not_want(shop: Installation) -> None:
    serve = lead(shop.serve(()))
    declare(serve, BILLING | {"durable_name": "rare", "filter_subject": "outbox.parcel.>"})
    # At this rate, the second event takes minutes. NATS counts it neither as pending nor as unacknowledged meanwhile.
    declare(serve, BILLING | {"deliver_subject": "billing", "rate_limit_bps": 8000})
    shop.place(2, padding=700_000)
    shop.wait_for_rows("waljet.checkpoint WHERE stream_sequence = 2", 1)

    async def receive_first() -> None:
        async with await nats.connect(serve.nats_url()) as client:
            await (await (await client.subscribe("billing")).next_msg(timeout=60)).ack_sync(timeout=60)
            await asyncio.to_thread(wait_for, "the delay", lambda: info(serve)["num_pending"] == 0)
            await asyncio.to_thread(wait_for, "the record", lambda: recorded(shop).get("rare") == 2)
            await asyncio.to_thread(wait_for, "the acknowledgement", lambda: recorded(shop)["billing"] > 0)

    asyncio.run(receive_first())
    assert recorded(shop) == {"billing": 1, "rare": 2}


def test_a_pending_event_does_not_lower_a_position(shop: Installation) -> None:
    serve = lead(shop.serve(()))
    declare(serve, BILLING | {"filter_subject": "outbox.parcel.>"})
    place(shop, 10)
    columns = "aggregate_type, aggregate_id, event_type, payload"
    shop.sql(f"INSERT INTO outbox ({columns}) VALUES ('parcel', '1', 'sent', '{{}}')")
    shop.wait_for_rows("waljet.checkpoint WHERE stream_sequence = 11", 1)
    wait_for("the event", lambda: info(serve)["num_pending"] == 1)
    assert serve.stop() == 0
    assert recorded(shop) == {"billing": 10}
    assert receive(lead(shop.serve(())), 1) == [11]


def test_a_named_consumer_is_kept_if_it_may_be_inactive_for_an_hour(shop: Installation) -> None:
    serve = lead(shop.serve(()))
    for name, minutes in ("billing", 60), ("viewer", 59):
        declare(serve, {"name": name, "ack_policy": "explicit", "inactive_threshold": minutes * 60 * 10**9})
    config = info(serve)["config"]
    place(shop, 5)
    receive(serve, 2)
    serve = restart(shop, serve)
    assert "viewer" not in request(serve, "CONSUMER.NAMES.OUTBOX")["consumers"]
    assert info(serve)["config"] == config
    assert receive(serve, 3) == [3, 4, 5]


@pytest.mark.long
def test_a_backlog_that_does_not_fit_names_its_consumer_and_a_way_out(shop: Installation) -> None:
    if subprocess.run("unshare -Urm mount -t tmpfs none /tmp", shell=True, capture_output=True, check=False).returncode:
        pytest.skip("this user cannot mount a file system in a namespace")
    serve = lead(shop.serve(()))
    declare(serve, BILLING)
    declare(serve, BILLING | {"durable_name": "audit"})
    shop.place(80, padding=2**18)
    shop.wait_for_rows("waljet.checkpoint WHERE stream_sequence = 80", 1)
    receive(serve, 79)
    assert serve.stop() == 0

    wrapper, mount = shop.folder / "in-small-folder", 'mount -t tmpfs -o size=16m none "$TMPDIR" && exec "$0" "$@"'
    wrapper.write_text(f"#!/bin/sh\nexec unshare -Urm sh -c '{mount}' '{program('WALJET_PROGRAM')}' \"$@\"\n")
    wrapper.chmod(0o755)
    serve = Instance(shop.folder / "small", (), shop.variables, wrapper)
    try:
        statement = re.compile(r"UPDATE waljet.journal .*'audit'.*? WHERE slot = '\w+'")
        serve.wait_until("to name the consumer", lambda: statement.search(serve.log.read_text()))
        shop.sql(statement.findall(serve.log.read_text())[0])
        assert receive(lead(serve), 1) == [80]
    finally:
        serve.kill()
