"""Commands for `waljet serve` with its built-in NATS server: beside the process, elsewhere, and while none runs."""

import json
import re
from collections.abc import Iterator
from typing import Any, NamedTuple

import pytest
from rig.process import Process, wait_for
from rig.programs import CLIENTS
from rig.serve import MASTER_KEY, WORKER, Installation, Instance, installed
from rig.servers import program

pytestmark = pytest.mark.independent

# None of this is a default, so a command elsewhere has to get it from the database. The store keeps about one event.
SETTINGS = """
    postgres.slot = "orders"
    outbox = { table = "events", id_prefix = "shop-" }
    route.subject = "shop.{aggregate_type}.{event_type}"
    serve.max_store = "5MiB"
    nats.stream = "SHOP"
    dead_letter.redact = ["prénom"]
    targets = [{ name = "own", url = "URLs3cret", events = ["invoice.*"] }]
"""
# These members differ between two calls. NATS and the journal have their own times, and a host is part of a secret.
UNSTABLE = re.compile(r".*_seconds|latency_ms|at|stored_at|back_to|host")
# These describe the process.
OF_PROCESS = re.compile(r"owner|workers|handlers|causes|what|hint|resume|confirmed|unserved_types")
# A command gives each server a few seconds, and says so if a busy machine has left its answer incomplete.
INCOMPLETE = re.compile(r'"is_complete": false|"unprocessed": null|"unread": \["|"not seen"')
POSITION_OF_BILLING = "waljet.consumer_position JOIN waljet.consumer ON id = consumer WHERE name = 'billing'"


class Case(NamedTuple):
    """A command, its exit code, and a part of its output. NUMBER and OTHER are new dead letters in each call."""

    line: str
    code: int
    shows: str


READING = [
    Case("trace order/3 --json", 0, '"sequence": 24'),
    Case("trace order/3 --since 1h --json", 0, '"sequence": 4'),
    Case("trace EVENT --json", 0, '"attempts": 1'),
    Case("trace no-such-id --json", 3, '"state": "unknown"'),
    Case("wait --timeout 0s --json", 3, '"name": "shipping"'),
    Case("timers list --json", 0, "user.reminded"),
    Case("consumers --json", 0, '"by_type": {"order.changed": 36}'),
    Case("consumers rewind billing --since 1h --json", 2, '"messages": 36'),
    Case("consumers skip shipping order.changed --json", 2, '"events": 36'),
    Case("consumers backfill billing order.changed --json", 2, '"events": 0'),
    Case("consumers move billing --stream SHOP --json", 2, '"to": "SHOP"'),
    Case("consumers rename billing invoices --json", 2, '"to": "invoices"'),
    Case("consumers accept-gap billing", 1, "consumer-no-gap"),
    Case("consumers remove nobody", 1, '"nobody"'),
    Case("consumers drop-type billing no.such", 1, "no.such"),
    Case("dead-letters list --json", 0, "[]"),
    Case("dead-letters list --consumer billing --json", 0, "the event has no data"),
    Case("targets list --json", 0, '"events": ["invoice.*"]'),
    Case("targets show acme --json", 0, '"status": 204'),
    Case("targets attempts acme --event EVENT --json", 0, '"status": 204'),
    Case("targets remove acme --json", 2, '"removed": false'),
    Case("targets remove own --yes", 1, "is in the configuration"),
    Case("targets secret acme --json", 0, "whsec_"),
    Case("targets accept-gap --json", 0, '"events_lost": false'),
    Case("targets accept-key --json", 0, '"key_changed": false'),
]
CHANGING = [
    Case("timers resume --json", 0, "0"),
    Case("consumers bind billing shop --json", 0, '"role": "shop"'),
    Case("consumers pause shipping --json", 0, '["*"]'),
    Case("consumers resume billing --json", 0, "[]"),
    Case("dead-letters edit NUMBER --consumer billing --payload PAYLOAD --reason test", 0, "NUMBER"),
    Case("dead-letters show NUMBER --consumer billing --payload", 0, "[hidden]"),
    Case("dead-letters retry NUMBER --consumer billing", 0, "NUMBER"),
    Case("dead-letters discard OTHER --consumer billing --reason test", 0, "discarded"),
    Case("targets pause own --json", 0, '"paused": true'),
    Case("targets resume own --json", 0, '"paused": false'),
    Case("targets resend acme --event EVENT --json", 0, '"event_id": "shop-'),
    Case("targets resend acme --since 1h --json", 0, '"messages": 36'),
    Case("targets resend acme --dead --json", 0, '"dead_letters": 0'),
    Case("targets credentials acme --from CREDENTIALS", 0, "acme"),
    Case("targets test acme", 0, "204"),
]
WITH_KEY = re.compile(r"targets (secret|accept-key|credentials|test)")


@pytest.fixture
def shop() -> Iterator[Installation]:
    with installed(has_slot=False) as installation:
        yield installation


def call(shop: Installation, line: str, beside: Instance | None = None) -> tuple[int, Any]:
    """Returns the exit code, and the JSON or else all that the command prints."""
    folder = shop.folder / f"machine-{len(list(shop.folder.iterdir()))}"
    folder.mkdir()
    # Other tests have processes at the default address.
    elsewhere = {"DATABASE_URL": shop.variables["DATABASE_URL"], "WALJET_ADMIN__LISTEN": "off"}
    variables = {"HOME": str(folder), "TMPDIR": str(folder)} | ({} if beside else elsewhere)
    if WITH_KEY.match(line):
        variables |= {name: value for name, value in shop.variables.items() if name.startswith("WALJET_DELIVER")}
    flag = f" --config {shop.folder / 'shop.toml'}" if beside else ""
    command = [str(program("WALJET_PROGRAM")), *(line + flag).split()]
    process = Process(folder, command, variables=variables, folder=beside.folder if beside else folder)
    code, out = process.wait(), process.out.read_text().replace(flag, "")
    return code, json.loads(out) if "--json" in line and out else out + process.log.read_text()


def complete(shop: Installation, line: str, beside: Instance | None = None) -> tuple[int, Any]:
    def if_complete() -> tuple[int, Any] | None:
        result = call(shop, line, beside)
        # A status does not count the events of consumers.
        shown = json.dumps(without(re.compile("consumers"), result[1]))
        return None if INCOMPLETE.search(shown) else result

    return wait_for(f"a complete answer to {line}", if_complete)


def without(members: re.Pattern[str], value: object) -> object:
    if isinstance(value, dict):
        return {name: without(members, inner) for name, inner in value.items() if not members.fullmatch(name)}
    return [without(members, inner) for inner in value] if isinstance(value, list) else value


def results(shop: Installation, cases: list[Case], values: dict[str, str], beside: Instance | None = None) -> object:
    """Checks each case, and returns the JSON of those that print it."""

    def filled(text: str) -> str:
        return re.sub("|".join(values), lambda name: values[name[0]], text)

    found, wrong = {}, []
    for line, code, shows in cases:
        ended, output = complete(shop, filled(line), beside)
        if not isinstance(output, str):
            found[line], output = without(UNSTABLE, output), json.dumps(output)
        if ended != code or filled(shows) not in output:
            wrong.append(f"{line}: exit code {ended}: {output}")
    assert not wrong, "\n".join(wrong)
    return found


def start(shop: Installation) -> Instance:
    serve = shop.serve(["--config", str(shop.folder / "shop.toml"), "--", *WORKER])
    serve.wait_until("to lead", serve.leads)
    shop.wait_for_rows("waljet.consumer_dispatch WHERE workers = 1", 2)
    wait_for("the workers", lambda: [one.get("workers") for one in call(shop, "consumers --json")[1]] == [1, 1])
    return serve


def place_events(shop: Installation) -> dict[str, str]:
    """Billing gets 30 effects and six dead letters, and shipping is paused. Returns the values for the cases."""
    shop.add_target()
    assert call(shop, "consumers pause shipping")[0] == 0
    shop.sql("CREATE VIEW outbox AS TABLE events")
    shop.place(30)
    shop.sql(
        "INSERT INTO events (aggregate_type, aggregate_id, event_type, payload)"
        "SELECT 'order', n, 'changed', '{}' FROM generate_series(100, 105) n"
    )
    shop.sql("SELECT waljet.schedule('user.reminded', '1', now() + interval '1 day', '{}')")
    shop.wait_for_rows("waljet.consumer_event WHERE dead", 6)
    shop.wait_for_rows(f"{POSITION_OF_BILLING} AND done_to = 36", 1)
    shop.wait_for_rows("waljet.checkpoint WHERE stream_sequence = 36", 1)
    shop.wait_for_rows("waljet.target_state WHERE delivered = 36", 1)
    shop.wait_for_rows("waljet.target_attempt", 36)
    payload, credentials = shop.folder / "payload", shop.folder / "credentials"
    payload.write_text(json.dumps({"aggregate": 100, "version": 1, "prénom": "Ada"}))
    credentials.write_text(json.dumps({"headers": {"X-Key": "1"}}))
    [(event,)] = shop.sql("SELECT id FROM events WHERE aggregate_id = '3' AND payload ->> 'version' = '1'")
    return {"EVENT": f"shop-{event}", "PAYLOAD": str(payload), "CREDENTIALS": str(credentials)}


def both_statuses(shop: Installation, serve: Instance) -> list[tuple[int, Any]] | None:
    """Asks beside the process and elsewhere. Returns None if the paused events became a minute old in between."""
    both = [complete(shop, "status --json", place) for place in (serve, None)]
    near, far = ("its oldest event has waited" in json.dumps(status["problems"]) for _, status in both)
    return both if near == far else None


def test_each_command_gives_the_same_result_beside_the_process_elsewhere_and_without_one(shop: Installation) -> None:
    (shop.folder / "shop.toml").write_text(SETTINGS.replace("URL", shop.target.url))
    serve = start(shop)
    values = place_events(shop)
    beside = results(shop, READING, values, serve)
    assert results(shop, READING, values) == beside

    shop.wait_for_rows("waljet.store_lease WHERE state::json #>> '{events,stored}' = '36'", 1)
    (_, near), (code, far) = wait_for("both to judge the age of events alike", lambda: both_statuses(shop, serve))
    assert (code, far["ready"], far["state_age_seconds"] > 0, len(far["consumers"])) == (3, True, True, 2)
    assert all(near[member] == far[member] for member in ("ready", "events", "parts", "given_up"))
    assert without(OF_PROCESS, near["problems"]) == without(OF_PROCESS, far["problems"]) != []
    assert [call(shop, "status --probe live", place)[0] for place in (serve, None)] == [0, 3]
    for line in "tail", "seek --time 1h", "replay --since 1h --yes", "retention --yes":
        assert "needs the built-in NATS server" in call(shop, line)[1]
    stored = str(shop.sql("SELECT settings, state FROM waljet.installation, waljet.store_lease"))
    assert not any(secret in stored for secret in ("s3cret", MASTER_KEY, *re.findall(r"\w{32}", serve.nats_url())))

    assert serve.stop() == 0
    assert without(OF_PROCESS, results(shop, READING, values)) == without(OF_PROCESS, beside)
    code, status = complete(shop, "status --json")
    assert (code, status.get("ready"), status["stream"]["last_sequence"]) == (1, False, 36)
    assert status["problems"][0]["what"] == "no process of waljet serve is running"

    dead = [number for (number,) in shop.sql("SELECT number::text FROM waljet.consumer_event WHERE dead")]
    numbers = [{"NUMBER": dead.pop(), "OTHER": dead.pop()} for _ in range(3)]
    stopped = results(shop, CHANGING, values | numbers[0])
    serve = start(shop)
    beside = results(shop, CHANGING, values | numbers[1], serve)
    assert results(shop, CHANGING, values | numbers[2]) == beside
    assert without(OF_PROCESS, stopped) == without(OF_PROCESS, beside)
    shop.wait_for_rows("effect", 33)

    [(since,)] = shop.sql("SELECT to_json(clock_timestamp())")
    assert call(shop, "consumers skip shipping order.changed --yes --reason test")[0] == 0
    shop.place(5)
    shop.wait_for_rows(f"{POSITION_OF_BILLING} AND done_to = 41", 1)
    for line in "consumers resume shipping", "wait", f"consumers rewind billing --since {since} --yes", "wait":
        code, output = call(shop, line)
        assert code == 0, output
    assert shop.sql("SELECT count(*) FROM effect GROUP BY consumer ORDER BY consumer") == [(43,), (5,)]

    serve.kill()
    shop.wait_for_rows("waljet.store_lease WHERE renewed_at < now() - interval '4 s'", 1)
    code, output = call(shop, "status")
    assert code == 1 and "has not renewed its lease" in output


def test_attempts_survive_a_deployment_until_they_are_erased_or_expire(shop: Installation) -> None:
    def start_without_worker(**variables: str) -> Instance:
        serve = shop.serve((), **variables)
        serve.wait_until("to lead", serve.leads)
        return serve

    serve = start_without_worker()
    shop.add_target()
    shop.target.is_down = True
    shop.place(1)
    shop.wait_for_rows("waljet.target_attempt WHERE has_failed", 1)
    shop.target.is_down = False
    shop.place(149)
    shop.check_webhooks()
    assert serve.stop() == 0

    serve = start_without_worker()
    shop.place(10)
    shop.check_webhooks()
    assert serve.stop() == 0
    attempts = call(shop, "targets show acme --limit 1000 --json")[1]["attempts"]
    successes = [attempt["sequence"] for attempt in attempts if attempt["status"] == 204]
    assert (attempts[0]["status"], len(successes), sorted(successes[-10:])) == (503, 100, list(range(151, 161)))

    page = (CLIENTS.parent / "docs/reference/personal-data.md").read_text()
    [erasure] = re.findall(r"`(DELETE FROM waljet.target_attempt .*?)`", page)
    shop.sql(erasure.replace("user/7", "order/0"))
    assert {sequence for (sequence,) in shop.sql("SELECT sequence % 10 FROM waljet.target_attempt")} == {
        0,
        *range(2, 10),
    }

    shop.sql("UPDATE waljet.target_attempt SET at = at - interval '2 hours' WHERE sequence < 160")
    serve = start_without_worker(WALJET_RETENTION__KEEP="1h")
    wait_for("the cleanup", lambda: shop.count("waljet.target_attempt") == 1)
    assert serve.stop() == 0
    wait_for("its sessions to end", lambda: not shop.count("pg_stat_activity WHERE application_name ^@ 'waljet'"))
    shop.waljet("copy", "--yes")
    assert shop.count("waljet.target_attempt") == 0
