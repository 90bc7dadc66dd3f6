"""Replacing pollers with several tables or streams, by the guide and by the commands that `config detect` prints."""

import itertools
import json
import re
import textwrap
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from rig.pages import block_of
from rig.poller import Message, Team, team_with_poller
from rig.process import wait_for

GUIDE = "../docs/relay/migrate-from-a-poller.md"
COLUMNS = """id bigserial PRIMARY KEY, aggregate_type text NOT NULL, aggregate_id text NOT NULL,
    event_type text NOT NULL, payload jsonb NOT NULL, created_at timestamptz NOT NULL DEFAULT now(),
    published_at timestamptz"""
POLLED = ", xid xid8 NOT NULL DEFAULT pg_current_xact_id(), seq bigint GENERATED ALWAYS AS IDENTITY"
STREAMS = {"order": "ORDERS", "invoice": "BILLING", "parcel": "SHIPPING"}
Row = dict[str, Any]
numbers = itertools.count(1)


@pytest.fixture
def team() -> Iterator[Team]:
    with team_with_poller() as team:
        # Other programs of this machine may have the ports that `detect` writes.
        team.variables["WALJET_ADMIN__LISTEN"] = "off"
        team.sql("DROP TABLE outbox")
        team.add_stream("BILLING", "billing.>")
        team.add_stream("SHIPPING", "shipping.>")
        yield team


class Outbox:
    """A table, and the code with which its poller builds a message."""

    def __init__(self, team: Team, name: str, message: Callable[[Row], Message], columns: str = COLUMNS) -> None:
        self.team, self.name, self.message = team, name, message
        self.expected: list[Message] = []
        team.sql(f"CREATE SCHEMA IF NOT EXISTS {name.split('.')[0]}; CREATE TABLE {name} ({columns})")

    def write(self, *aggregate_types: str) -> None:
        for kind, event_type in itertools.product(aggregate_types, ["issued", "paid"] * 2):
            payload = json.dumps({"n": next(numbers)})
            ((row,),) = self.team.sql(
                f"""INSERT INTO {self.name} AS new (aggregate_type, aggregate_id, event_type, payload)
                VALUES ('{kind}', 'a', '{event_type}', '{payload}') RETURNING to_jsonb(new)"""
            )
            self.expected.append(self.message(row))

    def poll(self) -> None:
        marked = f"UPDATE {self.name} AS sent SET published_at = now() WHERE published_at IS NULL"
        rows = [row for (row,) in self.team.sql(f"{marked} RETURNING to_jsonb(sent)")]
        self.team.publish([self.message(row) for row in sorted(rows, key=lambda row: row["id"])])

    def rows(self) -> int:
        return int(self.team.sql(f"SELECT count(*) FROM {self.name}")[0][0])


def shown(containing: str, language: str = "sh") -> list[str]:
    lines = textwrap.dedent(block_of(GUIDE, containing, language)).strip().splitlines()
    return [line for line in lines if not line.startswith("#")]


def printed(report: str) -> list[str]:
    return re.findall(r"(?m)^  (waljet .*)$", report)


def detect(team: Team, command: str) -> str:
    report = team.run(command)
    assert re.search(r"(?m)^all \d+ paired messages would be identical", report), report
    return report


def assert_stored(team: Team, stream: str, expected: list[Message]) -> None:
    """Waits until the stream has exactly these messages, each subject's in this order."""
    wait_for(f"the events of {stream}", lambda: len(team.messages(stream)) >= len(expected))
    stored = [
        (str(message.subject), {"Nats-Msg-Id": (message.headers or {})["Nats-Msg-Id"]}, json.loads(message.data or b""))
        for message in team.messages(stream)
    ]
    assert sorted(stored, key=lambda message: message[0]) == sorted(expected, key=lambda message: message[0])


def refusal(team: Team, command: str) -> str:
    process = team.start(command)
    code, output = process.wait(), process.out.read_text() + process.log.read_text()
    assert code != 0, output
    return output


@pytest.mark.parametrize("way", ["same stream", "own stream", "both tables named"])
def test_two_modules_move_one_after_the_other(team: Team, way: str) -> None:
    prefix = "billing" if way == "own stream" else "orders.billing"

    def poller(subject: str, name: str) -> Callable[[Row], Message]:
        return lambda row: (f"{subject}.{row['event_type']}", {"Nats-Msg-Id": f"{name}-{row['id']}"}, row["payload"])

    orders = Outbox(team, "orders.outbox", poller("orders.shop", "orders"))
    billing = Outbox(team, "billing.outbox", poller(prefix, "billing"))
    for outbox, kind in (orders, "order"), (billing, "invoice"):
        outbox.write(kind)
        outbox.poll()
        outbox.write(kind)
    assert "--table '*.outbox'" in refusal(team, "waljet config detect")
    *_, init, run = printed(detect(team, "waljet config detect --table orders.outbox > waljet.toml"))
    team.run(init)
    relay = team.start(run)
    orders.write("order")
    team.wait_for_slot(active=True)
    # The other poller works on, so its messages lie between the relay's.
    team.run("waljet wait")
    billing.poll()
    billing.write("invoice")
    with (team.folder / "waljet.toml").open("a") as file:
        print('\n[retention]\nkeep = "30d"', file=file)

    both = "waljet config detect --table orders.outbox --table billing.outbox > waljet.toml"
    report = detect(team, both if way == "both tables named" else shown("--table billing.outbox")[0])
    *_, init, run = printed(report)
    if prefix == "billing":
        commands = shown("init --config billing.toml")
        assert [command.replace(" --config billing.toml", "") for command in commands] == [init, run], report
        assert "--config FILE" in report
        team.run(commands[0])
        team.start(commands[1])
    elif way == "both tables named":
        warned = team.start(init)
        assert warned.wait() == 0
        statement = re.search(r"ALTER PUBLICATION .*?;", warned.log.read_text())
        assert statement
        team.sql(statement[0])
        team.run(init)
        assert relay.stop() == 0
        team.start(run)
    else:
        assert shown("mv billing.toml")[1:] == [init, run], report
        (team.folder / "empty.toml").touch()
        assert "orders.outbox" in refusal(team, "waljet config detect --config empty.toml --table billing.outbox")
        assert 'keep = "30d"' in (team.folder / "billing.toml").read_text()
        team.sql(*shown("ALTER PUBLICATION", "sql"))
        (team.folder / "billing.toml").replace(team.folder / "waljet.toml")
        team.run(init)
        billing.write("invoice")
        orders.write("order")
        assert relay.stop() == 0
        team.start(run)
    billing.write("invoice")
    orders.write("order")
    if prefix == "billing":
        assert_stored(team, "BILLING", billing.expected)
    assert_stored(team, "ORDERS", orders.expected + (billing.expected if prefix != "billing" else []))


def to_its_stream(row: Row) -> Message:
    subject = f"{STREAMS.get(row['aggregate_type'], 'nowhere').lower()}.{row['event_type']}"
    return subject, {"Nats-Msg-Id": str(row["id"])}, row["payload"]


@pytest.mark.parametrize("source", ["wal", "poll"])
def test_a_table_moves_to_three_relays_and_the_cleanup_waits_for_all(team: Team, source: str) -> None:
    outbox = Outbox(team, "public.outbox", to_its_stream, COLUMNS + POLLED)
    if source == "poll":
        # This table also has its subjects in a column.
        team.sql("""ALTER TABLE outbox ADD topic text;
            CREATE FUNCTION topic() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
                NEW.topic := CASE NEW.aggregate_type WHEN 'order' THEN 'orders' WHEN 'invoice' THEN 'billing'
                    WHEN 'parcel' THEN 'shipping' ELSE 'nowhere' END || '.' || NEW.event_type;
                RETURN NEW; END $$;
            CREATE TRIGGER topic BEFORE INSERT ON outbox FOR EACH ROW EXECUTE FUNCTION topic()""")
    (team.folder / "waljet.toml").write_text(f'[postgres]\nsource = "{source}"\n')
    outbox.write(*STREAMS)
    outbox.poll()
    outbox.write(*STREAMS)

    def assert_all_stored() -> None:
        for stream in STREAMS.values():
            assert_stored(team, stream, [one for one in outbox.expected if one[0].startswith(stream.lower())])

    detections, inits, runs = shown("--stream ORDERS"), shown("init --config orders"), shown("run --config orders")
    assert printed(team.run("waljet config detect")) == sorted(line.split(" > ")[0] for line in detections)
    for detection, init in zip(detections, inits, strict=True):
        report = detect(team, detection)
        assert "drop the rows of 8 paired messages" in report, report
        assert "no pair covers" not in report and "dead letters" not in report, report
        assert re.sub(r" --config \S+", "", init) in printed(report), report
    configs = [(team.folder / detection.split(" > ")[1]).read_text() for detection in detections]
    assert len({port for config in configs for port in re.findall(r"(?m)^listen = .*", config)}) == 3
    for init in inits:
        team.run(init)
        outbox.write(*STREAMS)
    relays = [team.start(run) for run in runs]
    outbox.write(*STREAMS)
    assert_all_stored()

    # A second relay for one of the streams creates nothing.
    team.run("waljet wait --config orders.toml")
    for command in "init --skip-existing", "check", "run --catch-up":
        assert "[second-relay]" in refusal(team, f"waljet {command} --config orders.toml --slot second")
    assert ("second",) not in team.sql(
        "SELECT slot FROM waljet.checkpoint UNION SELECT slot_name FROM pg_replication_slots"
    )

    # The first relay cleans up, while the last one is stopped.
    assert [relay.stop() for relay in (relays[0], relays[2])] == [0, 0]
    before = outbox.rows()
    outbox.write(*STREAMS)
    with (team.folder / "orders.toml").open("a") as file:
        print('\n[retention]\nmode = "delete"\nkeep = "0s"\ninterval = "100ms"', file=file)
    relays[0].start()
    relays[0].wait_until("to name the stopped relay", lambda: "waljet_shipping" in relays[0].log.read_text())
    team.run("waljet wait --config orders.toml")
    relays[0].wait_until("to delete what all have published", lambda: outbox.rows() < before)
    assert team.sql(f"SELECT count(*) FROM outbox WHERE id > {before}") == [(12,)]
    relays[2].start()
    assert_all_stored()
    relays[0].wait_until("to delete the rest", lambda: not team.count(f"id <= {before + 12}"))

    outbox.write("refund")
    dead = "SELECT slot FROM waljet.dead_letter WHERE state = 'dead' GROUP BY 1"
    wait_for("a dead letter in each relay", lambda: len(team.sql(dead)) == 3)
    assert_all_stored()


def test_tenants_share_one_section_whose_subject_has_their_schema(team: Team) -> None:
    def poller(schema: str) -> Callable[[Row], Message]:
        def message(row: Row) -> Message:
            return (
                f"orders.{schema}.{row['event_type']}",
                {"Nats-Msg-Id": f"{schema}.outbox:{row['id']}"},
                row["payload"],
            )

        return message

    tenants = [Outbox(team, f"tenant_{n}.outbox", poller(f"tenant_{n}")) for n in (1, 12, 13)]
    team.sql("CREATE TABLE tenant_1.orders (id int)")
    for tenant in tenants:
        tenant.write("order")
    # The only tenant with messages must not lend its name to all others.
    tenants[0].poll()
    detect(team, "waljet config detect > waljet.toml")
    assert 'subject = "orders.{schema}.{event_type}"' in (team.folder / "waljet.toml").read_text()

    tenants[1].poll()
    *_, init, run = printed(detect(team, "waljet config detect --table 'tenant_*.outbox' > waljet.toml"))
    config = (team.folder / "waljet.toml").read_text()
    assert 'table = "tenant_*.outbox"' in config and "[[outbox.tables]]" not in config, config
    team.run(init)
    team.start(run)
    tenants[0].write("order")
    assert_stored(team, "ORDERS", [message for tenant in tenants for message in tenant.expected])

    # A pattern that would also match another table is not proposed.
    team.sql("CREATE SCHEMA tenant_admin; CREATE TABLE tenant_admin.outbox (id uuid PRIMARY KEY, body bytea)")
    assert "tenant_*" not in refusal(team, "waljet config detect --config /dev/null")
