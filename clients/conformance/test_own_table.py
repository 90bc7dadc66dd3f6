"""A team brings its own outbox table, whose old rows a poller has sent long ago."""

import contextlib
import re
from pathlib import Path

import psycopg
import pytest
from rig.dev import start_dev
from rig.programs import CLIENTS
from rig.servers import program
from rig.service import Service

from waljet.testing import Outbox

TABLE = """CREATE TABLE order_events (id bigserial PRIMARY KEY, order_id text, kind text, body jsonb,
    sent_at timestamptz, xid xid8 NOT NULL DEFAULT pg_current_xact_id())"""
INSERT = "INSERT INTO order_events (order_id, kind, body) VALUES ('42', %s, '{}')"
SETTINGS = """
[outbox]
table = "public.order_events"

[outbox.columns]
aggregate_type = "=order"
aggregate_id = "order_id"
event_type = "kind"
payload = "body"
sequence = "id"
"""


def test_dev_publishes_only_the_new_rows(service: Service, tmp_path: Path) -> None:
    service.sql("CREATE DATABASE with_own_table")
    url = service.postgres.url("postgres", "with_own_table")
    (tmp_path / "waljet.toml").write_text(SETTINGS)
    with psycopg.connect(url, autocommit=True) as db, contextlib.ExitStack() as cleanup:
        db.execute(TABLE)
        db.execute(INSERT, ["ancient"])
        dev = start_dev(program("WALJET_PROGRAM"), tmp_path, {"DATABASE_URL": url}, cleanup)
        db.execute(INSERT, ["fresh"])
        dev.wait_until("to show the event", lambda: "order.fresh" in dev.out.read_text())
        assert "ancient" not in dev.out.read_text()
        assert "will not be published" in dev.log.read_text()


def test_a_unit_test_is_told_of_the_view_through_which_it_sees_the_rows(service: Service) -> None:
    [view] = re.findall("CREATE TEMP VIEW .*?;", (CLIENTS.parent / "docs/workers/testing.md").read_text(), re.DOTALL)
    with service.connection.transaction(force_rollback=True) as tx:
        service.sql(TABLE)
        for table in "order_events", "missing":
            with pytest.raises(RuntimeError, match="through a view"), service.connection.transaction():
                Outbox(tx, table=table)
        service.sql(view)
        outbox = Outbox(tx, table="test_outbox")
        service.sql(INSERT, ["created"])
        assert [(event.type, event.aggregate_id) for event in outbox.events()] == [("order.created", "42")]
