"""What the commands that read the log answer to scripts, for each kind of stream.

`answers/` has the exit codes, error codes and JSON of the program of format 12. Today's program may add fields.
To record another scene, run its test with that program in WALJET_PROGRAM, and with WALJET_RECORD=1.
"""

import asyncio
import json
import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import nats
import pytest
from rig.process import PATIENCE, Process, environment, free_port, without_relay
from rig.serve import Installation, Instance, installed
from rig.servers import Nats, program

pytestmark = pytest.mark.independent

FIRST, LAST, UNKNOWN = (f"00000000-0000-4000-8000-{number:012}" for number in (1, 6, 99))
COMMANDS = (
    f"trace {FIRST}",
    f"trace {LAST}",
    f"trace {UNKNOWN}",
    "trace --aggregate order/1",
    "tail --last 1 --count 1",
    "seek --lsn 0/0",
    "seek --time 1h",
    f"seek --event {FIRST}",
    f"seek --event {UNKNOWN}",
    "verify --wait 0s",
    "consumers list",
    "consumers skip shipping order.changed",
    "consumers rewind billing --since 1h",
)
# Sentences may change, and times, positions in the WAL and addresses differ from run to run.
VARYING_TEXT = re.compile(r" |^\d{4}-\d\d-\d\dT|[0-9A-F]/[0-9A-F]|127\.0\.0\.1")
# What `wait` still lists at its time limit depends on how far it has come.
VARYING_FIELD = re.compile(r"seconds|workers|owner|headers|unfinished")


def stable(value: Any) -> Any:
    """Replaces each value that may vary by the name of its type."""
    if isinstance(value, dict):
        return {key: "(any)" if VARYING_FIELD.search(key) else stable(field) for key, field in value.items()}
    if isinstance(value, list):
        return [stable(item) for item in value]
    return "(text)" if isinstance(value, str) and VARYING_TEXT.search(value) else value


def differences(recorded: Any, seen: Any, path: str) -> Iterator[str]:
    if isinstance(recorded, dict) and isinstance(seen, dict):
        for key, field in recorded.items():
            yield from differences(field, seen.get(key, "(missing)"), f"{path}/{key}")
    elif isinstance(recorded, list) and isinstance(seen, list) and len(recorded) == len(seen):
        for index, item in enumerate(recorded):
            yield from differences(item, seen[index], f"{path}/{index}")
    elif recorded != seen:
        yield f"{path}: {seen!r} instead of {recorded!r}"


def answer(shop: Installation, folder: Path, command: str) -> dict[str, Any]:
    result = subprocess.run(
        [program("WALJET_PROGRAM"), *command.split(), "--json"],
        env=environment() | without_relay() | shop.variables,
        cwd=folder,
        capture_output=True,
        text=True,
        timeout=PATIENCE,
    )
    print(command, result.stdout, result.stderr, sep="\n")
    return {
        "exit": result.returncode,
        "errors": re.findall(r"(?m)^error: .* \[([a-z-]+)\]$", result.stderr),
        "json": stable(json.loads(result.stdout or "null")),
    }


def compare(scene: str, shop: Installation, folder: Path, *, wait: str = "wait --timeout 3s") -> None:
    seen = {command: answer(shop, folder, command) for command in (wait, *COMMANDS)}
    file = Path(__file__).with_name("answers") / f"{scene}.jsonl"
    if os.environ.get("WALJET_RECORD"):
        file.write_text("".join(json.dumps(pair) + "\n" for pair in seen.items()))
    recorded = dict(map(json.loads, file.read_text().splitlines()))
    found = list(differences(recorded, seen, scene))
    assert not found, "\n".join(found)


def place(shop: Installation, *numbers: int) -> None:
    for number in numbers:
        shop.sql(
            """INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type, payload)
            VALUES (%s, 'order', %s, 'changed', %s)""",
            [f"{FIRST[:-1]}{number}", number % 2, json.dumps({"aggregate": number % 2, "version": number})],
        )
    shop.wait_for_rows(f"waljet.checkpoint WHERE stream_sequence = {numbers[-1]}", 1)


def with_a_backlog(shop: Installation) -> Instance:
    """Of six events, `billing` has processed all and `shipping` three."""
    serve = shop.lead()
    place(shop, 1, 2, 3)
    shop.wait_for_rows("waljet.consumer_position WHERE done_to = 3", 2)
    shop.waljet("consumers", "pause", "shipping")
    place(shop, 4, 5, 6)
    shop.wait_for_rows("waljet.consumer_position WHERE done_to = 6", 1)
    return serve


def ask(broker: Nats, operation: str, **settings: object) -> None:
    async def request() -> None:
        async with await nats.connect(broker.url) as client:
            body = json.dumps(settings).encode() if settings else b""
            reply = await client.request(f"$JS.API.STREAM.{operation}.OUTBOX", body, timeout=PATIENCE)
            assert "error" not in json.loads(reply.data), reply.data

    asyncio.run(request())


@pytest.fixture
def shop() -> Iterator[Installation]:
    with installed(has_slot=True) as installation:
        yield installation


@pytest.fixture
def broker(shop: Installation) -> Iterator[Nats]:
    server = Nats(shop.folder, program("WALJET_NATS_SERVER"))
    shop.variables["WALJET_NATS__URL"] = server.url
    yield server
    server.kill()


def test_a_shared_stream_and_then_a_missing_one(shop: Installation, broker: Nats) -> None:
    serve = with_a_backlog(shop)
    compare("shared-stream", shop, shop.folder)
    assert serve.stop() == 0
    ask(broker, "DELETE")
    compare("missing-stream", shop, shop.folder)


def test_a_store_with_evicted_events_and_postgresql_alone(shop: Installation) -> None:
    shop.variables["WALJET_SERVE__MAX_STORE"] = "5MiB"
    serve = with_a_backlog(shop)
    serve.wait_until("to evict", lambda: serve.stored() == 1)
    compare("evicted-store", shop, serve.folder)
    compare("postgresql-alone", shop, shop.folder)


@pytest.mark.parametrize(
    ("scene", "settings"),
    [
        ("work-queue", {"retention": "workqueue"}),
        ("subject-transform", {"subject_transform": {"src": "outbox.>", "dest": "events.>"}}),
    ],
)
def test_a_stream_that_an_operator_has_made(
    shop: Installation, broker: Nats, scene: str, settings: dict[str, object]
) -> None:
    version = subprocess.check_output([program("WALJET_NATS_SERVER"), "--version"], text=True)
    if "subject_transform" in settings and "v2.9." in version:
        pytest.skip("only for nats-server 2.10 or later; install it, Go or micromamba")
    ask(broker, "CREATE", name="OUTBOX", subjects=["outbox.>"], **settings)
    shop.waljet("init")
    shop.waljet("init", "--consumer")
    variables = shop.variables | {"WALJET_ADMIN__LISTEN": f"127.0.0.1:{free_port()}"}
    relay = Process(shop.folder / "relay", [program("WALJET_PROGRAM"), "run"], variables=variables)
    try:
        place(shop, 1, 2, 3, 4, 5, 6)
        compare(scene, shop, shop.folder, wait="wait")
    finally:
        relay.kill()
