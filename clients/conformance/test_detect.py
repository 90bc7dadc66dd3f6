"""`waljet config detect` learns from the messages of relays that build them in code, and says what would differ."""

import asyncio
import base64
import contextlib
import json
import subprocess
import uuid
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta, timezone
from email.header import Header, decode_header
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import nats
import psycopg
import pytest
from nats.js import JetStreamContext
from psycopg.rows import dict_row
from rig.process import PATIENCE, environment, wait_for
from rig.servers import Nats, Postgres, program, temporary_folder

Row = dict[str, Any]
Message = tuple[str, dict[str, str], Any]

TOKEN = "eyJhbGciOiJIUzI1NiJ9.c2VjcmV0LXZhbHVl.x9Qw3Lm7Zp2Kd8Vn"
SERIAL = """id bigserial PRIMARY KEY, aggregate_type text NOT NULL, aggregate_id text NOT NULL,
    event_type text NOT NULL, payload jsonb NOT NULL, created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    attempts int NOT NULL DEFAULT 0, published_at timestamptz"""
RANDOM = SERIAL.replace("bigserial PRIMARY KEY", "uuid PRIMARY KEY DEFAULT gen_random_uuid()")
DEBEZIUM = "id uuid PRIMARY KEY, aggregatetype text NOT NULL, aggregateid text NOT NULL, type text, payload jsonb"
USERS = """no_auth_user: team
authorization { users: [
    { user: team, password: team }
    { user: limited, password: limited, permissions: { publish: { deny: "$JS.API.STREAM.MSG.GET.>" } } }
] }"""


def event(n: int, **more: Any) -> Row:
    kinds = {"aggregate_type": ["order", "invoice"][n % 2], "event_type": ["created", "paid", "closed"][n % 3]}
    return {**kinds, "aggregate_id": f"a{n % 4}", "payload": json.dumps({"total": n, "currency": "EUR"}), **more}


def wrapped(value: str) -> str:
    return json.dumps({"schema": {"type": "string", "optional": False}, "payload": value})


def trace() -> str:
    return f"00-{uuid.uuid4().hex}-{uuid.uuid4().hex[:16]}-01"


class Team:
    """A database and a NATS server, which each test finds empty."""

    def __init__(self, folder: Path, postgres: Postgres, server: Nats, db: psycopg.Connection[Row]) -> None:
        self.config, self.url, self.db = folder / "waljet.toml", server.url, db
        self.variables = {"WALJET_POSTGRES__URL": postgres.url(), "WALJET_NATS__URL": server.url}

    def reset(self) -> None:
        async def delete_streams(js: JetStreamContext) -> None:
            while streams := await js.streams_info():
                for stream in streams:
                    await js.delete_stream(str(stream.config.name))

        wait_for("free slots", lambda: not self.db.execute("SELECT 1 FROM pg_replication_slots WHERE active").rowcount)
        self.db.execute("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots")
        self.db.execute("DROP PUBLICATION IF EXISTS waljet; DROP SCHEMA IF EXISTS waljet, public CASCADE")
        self.db.execute("CREATE SCHEMA public")
        self.jetstream(delete_streams)

    def jetstream[T](self, action: Callable[[JetStreamContext], Awaitable[T]]) -> T:
        async def run() -> T:
            async with await nats.connect(self.url) as client:
                return await action(client.jetstream(timeout=PATIENCE))

        return asyncio.run(run())

    def stream(self, name: str, subjects: str, **settings: Any) -> None:
        self.jetstream(lambda js: js.add_stream(name=name, subjects=subjects.split(), **settings))

    def publish(self, messages: list[Message]) -> None:
        async def publish(js: JetStreamContext) -> None:
            for subject, headers, body in messages:
                data = body if isinstance(body, bytes) else json.dumps(body, separators=(",", ":")).encode()
                await js.publish(subject, data, headers=headers or None)

        self.jetstream(publish)

    def insert(self, values: Row) -> Row:
        names, marks = '", "'.join(values), ", ".join(["%s"] * len(values))
        sql = f'INSERT INTO outbox ("{names}") VALUES ({marks}) RETURNING *'
        return self.db.execute(sql, list(values.values())).fetchall()[0]

    def sent_rows(self, columns: str, row: Callable[[int], Row] = event) -> list[Row]:
        self.db.execute(f"CREATE TABLE outbox ({columns})")
        rows = [self.insert(row(n)) for n in range(12)]
        self.db.execute("UPDATE outbox SET published_at = now(), attempts = 1")
        return rows

    def waljet(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        command = [str(program("WALJET_PROGRAM")), *arguments, "--config", str(self.config)]
        variables = environment() | self.variables
        done = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=PATIENCE, check=False)
        assert done.returncode == 0, done.stderr
        return done

    def detect(self) -> tuple[Row, str]:
        """Writes the configuration, and returns the JSON and everything that is printed without `--json`."""
        self.config.write_text("")
        report, text = json.loads(self.waljet("config", "detect", "--json").stdout), self.waljet("config", "detect")
        self.config.write_text(report["config"])
        return report, text.stderr + text.stdout


@pytest.fixture(scope="module")
def servers() -> Iterator[Team]:
    with temporary_folder() as folder, contextlib.ExitStack() as cleanup:
        postgres = Postgres(folder, program("WALJET_PG_BIN"), from_template=True)
        cleanup.callback(postgres.crash)
        (folder / "nats.conf").write_text(USERS)
        server = Nats(folder, program("WALJET_NATS_SERVER"), config=folder / "nats.conf")
        cleanup.callback(server.kill)
        db = cleanup.enter_context(psycopg.connect(postgres.url(), autocommit=True, row_factory=dict_row))
        yield Team(folder, postgres, server, db)


@pytest.fixture
def team(servers: Team) -> Team:
    servers.reset()
    return servers


@dataclass
class Relay:
    """A table, and the code that makes a message from its row. `differences` are `part name` each."""

    message: Callable[[Row], Message]
    columns: str = SERIAL
    row: Callable[[int], Row] = event
    subjects: str = "shop.>"
    differences: set[str] = field(default_factory=set)


RELAYS = {
    "prefixed id, fixed subject": Relay(
        lambda r: ("shop.all", {"Nats-Msg-Id": f"outbox-{r['id']}", "X-Source": "shop"}, r["payload"]),
    ),
    "no id, repeated payloads": Relay(
        lambda r: (f"shop.{r['aggregate_type']}.{r['event_type']}", {"Key": r["aggregate_id"]}, r["payload"]),
        # The unsent row 13 looks like row 7, and is closer in time to that row's message.
        row=lambda n: event(
            n, payload=json.dumps({"ok": n % 2 == 0}), created_at=datetime.now(UTC) + timedelta(minutes=n - 12)
        ),
    ),
    "subject begins with a column": Relay(
        lambda r: (f"{r['aggregate_type']}.{r['event_type']}", {"Nats-Msg-Id": str(r["id"])}, r["payload"]),
        subjects="order.* invoice.*",
    ),
    "prefix and a column with dots": Relay(
        lambda r: (f"shop.v1.{r['route']}", {"Event-Type": r["event_type"]}, r["payload"]),
        columns=RANDOM + ", route text NOT NULL",
        row=lambda n: event(n, route=f"eu.r{n % 5}"),
    ),
    "nested envelope": Relay(
        lambda r: (
            f"shop.{r['event_type']}",
            {"Content-Type": "application/cloudevents+json", "Nats-Msg-Id": str(r["id"])},
            {
                "specversion": "1.0",
                "id": str(r["id"]),
                "type": f"com.shop.{r['aggregate_type']}.{r['event_type']}",
                "time": r["created_at"].astimezone(timezone(timedelta(hours=2))).isoformat(),
                "meta": {"version": r["Schema Version"], "urgent": r["urgent"], "note": r["note"], "tags": ["a"]},
                "data": r["payload"],
            },
        ),
        columns=SERIAL + ', "Schema Version" int NOT NULL, urgent bool NOT NULL, note text',
        row=lambda n: event(n, urgent=n % 2 == 0, note=f'say "{n}"' if n % 3 == 0 else None, **{"Schema Version": 2}),
    ),
    "large JSON in a text column": Relay(
        lambda r: ("shop.all", {}, {"kind": r["event_type"], "data": json.loads(r["payload"])}),
        columns=RANDOM.replace("jsonb", "text"),
        row=lambda n: event(n, payload=json.dumps({"n": n, "text": "x" * 5000})),
    ),
    "bytes and a headers column": Relay(
        lambda r: ("shop.all", {**r["carrier"], "Aggregate-Id": r["customer"]}, r["payload"]),
        columns=RANDOM.replace("jsonb", "bytea") + ", carrier jsonb, customer text NOT NULL",
        row=lambda n: event(
            n, payload=b"\x08\xff\x00" + uuid.uuid4().bytes, carrier=json.dumps({"traceparent": trace()}), customer=n
        ),
    ),
    "headers column that is not sent": Relay(
        lambda r: ("shop.all", {"X-Attempt": "1", "X-At": r["created_at"].isoformat()}, r["payload"]),
        columns=RANDOM + ", metadata jsonb",
        row=lambda n: event(n, metadata='{"internal": "yes"}'),
    ),
    "nothing but a serial id": Relay(lambda r: ("shop.all", {}, {"outbox_id": r["id"]})),
    "values made at publish time": Relay(
        lambda r: (
            "shop.all",
            {"traceparent": trace()},
            {"id": str(uuid.uuid4()), "sentAt": datetime.now(UTC).isoformat(), "data": r["payload"]},
        ),
        differences={"header traceparent", "body $.id"},
    ),
    "members of JSON columns": Relay(
        lambda r: (
            f"shop.{r['context']['to']['region']}.{r['event_type']}",
            {"X-Total": str(r["payload"]["total"]), "traceparent": r["context"]["trace"]},
            {"to": r["context"]["to"], "trace": r["context"]["trace"], "data": r["payload"]},
        ),
        columns=RANDOM + ", context jsonb NOT NULL",
        row=lambda n: event(n, context=json.dumps({"to": {"region": ["eu", "us"][n % 2]}, "trace": trace()})),
    ),
    "computed subject and id": Relay(
        lambda r: (f"shop.{r['event_type'].upper()}", {"Nats-Msg-Id": f"{r['event_type']}:{r['id']}"}, r["payload"]),
        differences={"subject shop.CREATED", "header Nats-Msg-Id"},
    ),
    "member added to the payload": Relay(
        lambda r: ("shop.all", {}, {**r["payload"], "event_id": str(r["id"])}),
        columns=RANDOM,
        differences={"body $.event_id"},
    ),
    "base64": Relay(
        lambda r: ("shop.all", {}, {"type": r["event_type"], "data": base64.b64encode(r["payload"]).decode()}),
        columns=RANDOM.replace("jsonb", "bytea"),
        row=lambda n: event(n, payload=f"payload {n}".encode()),
        differences={"body $.data"},
    ),
    "non-ASCII header": Relay(
        lambda r: ("shop.all", {"City": r["city"]}, r["payload"]),
        columns=SERIAL + ", city text",
        row=lambda n: event(n, city=["Bern", "Zürich"][n % 2]),
    ),
}


def normalized(value: Any) -> Any:
    """Replaces times by instants, and decodes the bytes that nats-py returns for a header that is not ASCII."""
    if isinstance(value, Header):
        return decode_header(value)[0][0].decode()
    if isinstance(value, dict):
        return {name: normalized(member) for name, member in value.items()}
    with contextlib.suppress(TypeError, ValueError):
        return datetime.strptime(value, "%Y-%m-%dT%H:%M:%S.%f%z")
    return value


def assert_publishes(team: Team, condition: str, expected: Message) -> None:
    team.waljet("init", "--backfill", "--where", condition)
    subject, headers, body = expected
    stored = team.jetstream(lambda js: js.get_last_msg("TEAM", subject))
    assert stored.headers and stored.data and "Waljet-Position" in stored.headers
    assert normalized({name: stored.headers.get(name) for name in headers}) == normalized(headers)
    assert "internal" not in stored.headers
    assert (stored.data if isinstance(body, bytes) else normalized(json.loads(stored.data))) == normalized(body)


@pytest.mark.parametrize("name", RELAYS)
def test_a_relay_is_reproduced_or_each_difference_is_named(team: Team, name: str) -> None:
    relay = RELAYS[name]
    team.stream("TEAM", relay.subjects)
    team.publish([relay.message(row) for row in team.sent_rows(relay.columns, relay.row)])
    # Another service also counts its events from 1.
    team.stream("OTHER", "other.>")
    team.publish([("other.x", {"Nats-Msg-Id": str(n)}, {"n": n}) for n in range(1, 30)])
    unsent = team.insert(relay.row(13))

    report, text = team.detect()
    comparison = report["comparison"]
    assert {f"{found['part']} {found['name']}" for found in comparison["differences"]} == relay.differences, text
    assert (comparison["compared"], comparison["read"], comparison["unpaired"]) == (12, 41, 0), text
    assert "EUR" not in text and "{column.attempts}" not in text
    if relay.differences:
        assert comparison["identical"] < 12 and "paired messages would differ" in text.splitlines()[0]
        assert all(step.startswith("#") for step in report["next"]) and "if you accept these differences" in text
    else:
        assert text.startswith("all 12 paired messages would be identical")
        assert ("looks like headers" in text) == ("metadata" in relay.columns)
        assert_publishes(team, "published_at IS NULL", relay.message(unsent))


def test_the_commit_time_stands_in_for_the_time_of_publication(team: Team) -> None:
    def message(row: Row) -> Message:
        now = datetime.now(UTC).isoformat(timespec="milliseconds")
        return "shop.all", {"X-Sent": now}, {"meta": {"sentAt": now}, "data": row["payload"]}

    team.stream("TEAM", "shop.>")
    team.publish([message(row) for row in team.sent_rows(RANDOM)])
    _, text = team.detect()
    assert text.startswith("all 12 paired messages would be identical"), text
    assert "writes its time of publication into $.meta.sentAt, header X-Sent; waljet sends the commit time" in text
    report = json.loads(team.waljet("verify", "--against", "stream:TEAM", "--wait", "0s", "--json").stdout)
    assert (report["missing"], report["changed"], report["rows"]["total"]) == (0, 0, 12)

    team.insert(event(13))
    team.waljet("init", "--backfill", "--where", "published_at IS NULL")
    stored = team.jetstream(lambda js: js.get_last_msg("TEAM", "shop.all"))
    assert stored.headers and stored.data
    assert json.loads(stored.data)["meta"]["sentAt"] == stored.headers["X-Sent"] == stored.headers["Waljet-Commit-Time"]


@pytest.mark.parametrize("has_rows", [True, False])
def test_no_secret_of_the_old_messages_is_printed(team: Team, has_rows: bool) -> None:
    key, parent = str(uuid.uuid4()), trace()
    headers = {"Authorization": "hunter2", "X-Caller": TOKEN, "traceparent": parent, "X-Id": json.dumps({"k": key})}
    extra = {"password": "hunter2", "auth": {"user": "hunter2"}, "origin": f"service:{TOKEN}", key: 1}
    extra |= {"url": "postgres://shop:hunter2@db.invalid/shop", "attributes": [{"name": "token", "value": "hunter2"}]}
    team.stream("TEAM", "shop.>")
    team.publish([(f"shop.{key}", headers, {"data": row["payload"], **extra}) for row in team.sent_rows(SERIAL)])
    if not has_rows:
        team.db.execute("DELETE FROM outbox")

    report, text = team.detect()
    for secret in ["hunter2", key, parent, *TOKEN.split(".")]:
        assert secret not in text + json.dumps(report)
    if has_rows:
        assert "header Authorization: not from the row" in text and "body $.password: not from the row" in text
    else:
        assert text.startswith("warning: nothing could be compared") and report["comparison"]["compared"] == 0
        assert "X-Caller" in text and "password" in text and "waljet would send" in text
        assert 'TEAM ["shop.>"]: no column has its subjects' in text


@pytest.mark.parametrize("form", ["default", "quoted", "expanded"])
def test_the_formats_of_debezium_are_recognized_without_rows(team: Team, form: str) -> None:
    def row(n: int) -> Row:
        kind = ["Order", "Invoice"][n % 2]
        return {"id": uuid.uuid4(), "aggregatetype": kind, "aggregateid": n, "type": "x", "payload": f'{{"n": {n}}}'}

    def message(row: Row) -> Message:
        subject, id, payload = f"outbox.event.{row['aggregatetype']}", str(row["id"]), row["payload"]
        if form == "default":
            return subject, {"id": wrapped(id)}, json.loads(wrapped(payload))
        if form == "quoted":
            return subject, {"id": json.dumps(id)}, payload
        return f"{row['aggregatetype']}.events", {"id": json.dumps(id)}, json.loads(payload)

    team.db.execute(f"CREATE TABLE outbox ({DEBEZIUM})")
    team.stream("TEAM", "Order.events Invoice.events" if form == "expanded" else "outbox.event.>")
    team.publish([message(row(n)) for n in range(6)])
    _, text = team.detect()
    assert text.startswith("warning: nothing could be compared")
    assert ("waljet keeps null members" in text) == (form == "expanded")
    team.insert(new := row(7))
    assert_publishes(team, "true", message(new))


def test_copies_are_skipped_and_what_the_pairs_do_not_cover_is_reported(team: Team) -> None:
    team.stream("TEAM", "shop.>", retention="workqueue")
    team.stream("AUDIT", "audit.>")
    rows = [row for row in team.sent_rows(RANDOM) if row["event_type"] != "closed"]
    for prefix in ["shop", "audit"]:
        team.publish([(f"{prefix}.{row['event_type']}", {}, row["payload"]) for row in rows])
    team.publish([("shop.stray", {}, {"n": 1})])

    report, text = team.detect()
    counts = {"compared": 8, "identical": 8, "unpaired": 1, "uncovered_event_types": ["closed"]}
    assert {name: report["comparison"][name] for name in counts} == counts, text
    assert 'stream = "TEAM"' in text and '"AUDIT" also has messages' in text
    assert not any("verify" in step for step in report["next"])
    state = team.jetstream(lambda js: js.stream_info("TEAM")).state
    assert (state.messages, state.consumer_count) == (9, 0)


def test_without_permission_to_read_messages_it_still_guesses(team: Team, monkeypatch: pytest.MonkeyPatch) -> None:
    team.stream("TEAM", "shop.>")
    rows = team.sent_rows(RANDOM + ", topic text", lambda n: event(n, topic="shop.all"))
    team.publish([(row["topic"], {}, row["payload"]) for row in rows])
    monkeypatch.setitem(team.variables, "WALJET_NATS__URL", team.url.replace("//", "//limited:limited@"))
    report, text = team.detect()
    assert text.startswith('warning: nothing could be compared, because stream "TEAM" could not be read')
    assert 'stream = "TEAM"' in report["config"] and any(step.startswith("waljet init") for step in report["next"])


@pytest.mark.parametrize("topic", ["shop.all", None])
def test_copies_do_not_silently_replace_a_drained_work_queue(team: Team, topic: str | None) -> None:
    team.stream("TEAM", "shop.>", retention="workqueue")
    team.stream("AUDIT", "audit.>")
    rows = team.sent_rows(RANDOM + ", topic text", lambda n: event(n, topic=topic))
    team.publish([("audit.all", {"Nats-Msg-Id": str(row["id"])}, row["payload"]) for row in rows])
    report, text = team.detect()
    if topic:
        assert text.startswith("warning: nothing could be compared") and 'stream = "TEAM"' in report["config"]
    else:
        assert 'the streams ["TEAM"] were not read, or remove consumed messages' in text


def test_a_second_message_for_a_row_is_reported_and_those_of_waljet_are_ignored(team: Team) -> None:
    team.stream("TEAM", "shop.> feed.>")
    for row in team.sent_rows(RANDOM):
        headers = {"Nats-Msg-Id": str(row["id"])}
        own = {"Id": str(row["id"]), "Aggregate-Type": row["aggregate_type"], "Waljet-Position": "1:1:0/5:0"}
        team.publish([(to, of, row["payload"]) for to, of in [("shop.all", headers), ("feed.all", {})]])
        team.publish([("shop.all", own, {"data": row["payload"]})])
    report, text = team.detect()
    assert text.startswith("all 12 paired messages would be identical") and report["comparison"]["unpaired"] == 0
    assert "subject feed.all also has messages" in text and "which were ignored" in text
    assert "body =" not in report["config"]


def test_transformed_subjects_are_neither_learned_nor_called_identical(team: Team) -> None:
    config = {"name": "TEAM", "subjects": ["shop.>"], "subject_transform": {"src": "shop.>", "dest": "shop.v1.>"}}

    async def create() -> None:
        async with await nats.connect(team.url) as client:
            await client.request("$JS.API.STREAM.CREATE.TEAM", json.dumps(config).encode(), timeout=PATIENCE)

    asyncio.run(create())
    rows = team.sent_rows(RANDOM + ", topic text", lambda n: event(n, topic="shop.all"))
    team.publish([(row["topic"], {}, row["payload"]) for row in rows])
    report, text = team.detect()
    assert (report["comparison"]["compared"], report["comparison"]["identical"]) == (12, 0)
    assert "subject_transform" in text and 'subject = "topic"' in report["config"] and "v1" not in report["config"]


def test_a_failed_read_of_complete_rows_leaves_the_guess(team: Team, monkeypatch: pytest.MonkeyPatch) -> None:
    team.stream("TEAM", "shop.>")
    team.publish([("shop.all", {}, {})])
    team.db.execute("CREATE DATABASE legacy TEMPLATE template0 ENCODING 'SQL_ASCII' LOCALE 'C'")
    url = urlsplit(team.variables["WALJET_POSTGRES__URL"])._replace(path="/legacy").geturl()
    with psycopg.connect(url) as db:
        db.execute("CREATE TABLE outbox (id int PRIMARY KEY, payload text)")
        # The first read skips a long value, and the server cannot send this one as UTF-8.
        db.execute(r"INSERT INTO outbox VALUES (1, repeat('x', 3000) || E'\xff')")
    monkeypatch.setitem(team.variables, "WALJET_POSTGRES__URL", url)
    assert team.detect()[1].startswith("warning: nothing could be compared, because the rows could not be read in full")


@pytest.mark.parametrize("index", ["id", "id DESC", "id DESC NULLS LAST", "id text_pattern_ops", 'id COLLATE "POSIX"'])
def test_only_an_index_with_the_usual_order_adds_the_newest_rows(team: Team, index: str) -> None:
    team.db.execute("CREATE TABLE outbox (id text, payload text) WITH (fillfactor = 10)")
    team.db.execute("INSERT INTO outbox SELECT n, repeat('x', 500) FROM generate_series(1, 1000) n")
    team.db.execute(f"CREATE INDEX ON outbox ({index})")
    assert (team.detect()[0]["tables"][0]["rows"] == 1000) == (index in ["id", "id DESC"])


def test_a_dead_letter_is_named_by_its_id(team: Team) -> None:
    team.sent_rows(SERIAL + ", topic text", lambda n: event(n, topic="shop.a b" if n == 4 else "shop.all"))
    team.stream("TEAM", "shop.>")
    assert 'dead letters: the row with id "5" in' in team.detect()[1]


def test_events_in_a_second_stream_are_a_difference(team: Team) -> None:
    team.stream("TEAM", "created paid")
    team.stream("CLOSED", "closed")
    team.publish([(row["event_type"], {}, row["payload"]) for row in team.sent_rows(RANDOM)])
    (difference,) = team.detect()[0]["comparison"]["differences"]
    assert (difference["part"], difference["name"], difference["messages"]) == ("stream", "CLOSED", 4)


def test_it_finds_the_rows_of_rare_messages_in_a_large_table_and_reads_few_messages(team: Team) -> None:
    rows = team.sent_rows(RANDOM + ", filler char(1500) NOT NULL DEFAULT ''")
    team.db.execute("""INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
        SELECT 'order', n, 'paid', '{}' FROM generate_series(1, 3000) n""")
    team.stream("TEAM", "shop.> other.>")
    team.publish([("shop.all", {"Nats-Msg-Id": str(row["id"])}, row["payload"]) for row in rows])
    team.publish([("other.x", {}, {"n": n}) for n in range(1000)])
    comparison = team.detect()[0]["comparison"]
    assert comparison["identical"] == 12 and comparison["read"] < 500


@pytest.mark.parametrize("layout", ["partitions", "bloated", "bloated with an index"])
def test_the_sample_has_the_newest_row(team: Team, layout: str) -> None:
    columns = "id bigserial, topic text, payload text"
    fill = "INSERT INTO outbox (topic, payload) SELECT 'a.old', repeat('x', {}) FROM generate_series(1, {})"
    if layout == "partitions":
        team.db.execute(f"CREATE TABLE outbox ({columns}) PARTITION BY RANGE (id)")
        for n in range(20):
            team.db.execute(
                f"CREATE TABLE p{n} PARTITION OF outbox FOR VALUES FROM ({n * 2000}) TO ({n * 2000 + 2000})"
            )
        team.db.execute(fill.format(1, 35000))
        team.insert({"topic": "b.new", "payload": "x"})
    else:
        team.db.execute(f"CREATE TABLE outbox ({columns}) WITH (fillfactor = 10, autovacuum_enabled = false)")
        team.db.execute("CREATE INDEX ON outbox (id)" if "index" in layout else "SELECT")
        team.insert({"topic": "b.new", "payload": "x"})
        team.db.execute(fill.format(500, 3000) + "; DELETE FROM outbox WHERE topic = 'a.old'")
    assert '"b.>"' in team.detect()[0]["config"]


def test_a_stream_beyond_the_first_page_of_names_is_found(team: Team) -> None:
    async def create(js: JetStreamContext) -> None:
        for n in range(1030):
            await js.add_stream(name=f"S{n:04}", subjects=[f"s{n}"], storage="memory")

    team.jetstream(create)
    team.stream("TEAM", "shop.>")
    team.publish([("shop.all", {}, row["payload"]) for row in team.sent_rows(RANDOM)])
    assert team.detect()[0]["comparison"]["identical"] == 12
