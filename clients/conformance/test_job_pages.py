"""Runs the manual's examples for people who move their jobs from a job queue."""

import asyncio
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psycopg
import pytest
import sqlalchemy as sa
from rig.pages import block_of
from rig.programs import CLIENTS
from rig.service import Service
from sqlalchemy.orm import Session

import waljet
from waljet.sqlalchemy import Database
from waljet.testing import Outbox

PAGE = "../docs/workers/migrate-from-a-job-queue.md"

Names = dict[str, Any]


@pytest.fixture(autouse=True)
def application(service: Service, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("DATABASE_URL", service.postgres.url())
    monkeypatch.setenv("NATS_URL", service.nats.url)
    service.sql(block_of(PAGE, "CREATE TABLE export", "sql"))
    yield
    service.sql("DROP TABLE export")
    service.sql("DELETE FROM waljet.consumer_declaration WHERE name IN ('jobs', 'importer', 'released')")


@pytest.fixture
def page() -> Names:
    """What the page defines. Its retries come sooner, and the export of user 0 fails with an SQL error."""
    calls: list[int] = []

    def build_export(tx: psycopg.Connection, user_id: int) -> str:
        calls.append(user_id)
        tx.execute("SELECT 1 / %s", [user_id])
        return f"{user_id}.zip"

    names: Names = {"build_export": build_export, "calls": calls}
    for block in re.findall(r"```python\n(.*?)```", (CLIENTS / PAGE).read_text(), re.DOTALL):
        exec(block.replace("backoff=60", "backoff=0.05"), names)
    return names


def work_until(service: Service, worker: waljet.Worker, condition: str) -> None:
    async def work() -> None:
        async with worker.running(), asyncio.timeout(120):
            while service.sql(f"SELECT {condition}") != [(True,)]:
                await asyncio.sleep(0.1)

    asyncio.run(work())


def test_the_unit_test_of_the_page_passes(service: Service, page: Names) -> None:
    with service.connection.transaction(force_rollback=True):
        page["test_a_double_click_makes_one_export"](service.connection)


def test_independent_delayed_jobs_do_not_replace_each_other(service: Service, page: Names) -> None:
    tx = service.connection
    with tx.transaction(force_rollback=True):
        outbox = Outbox(tx)
        page["send_later"](tx, "anna")
        page["send_later"](tx, "anna")
        assert [event.data for event in outbox.advance(601)] == [{"to": "anna"}] * 2


def test_a_job_has_a_state_is_unique_and_can_be_cancelled(service: Service, page: Names) -> None:
    tx = service.connection
    with tx.transaction():
        page["request_export"](tx, 5)
        assert page["cancel_export"](tx, 1)
        for user_id in 7, 7, 0, 5:
            page["request_export"](tx, user_id)

    work_until(service, page["worker"], "bool_and(state <> 'queued') FROM export")

    assert not page["cancel_export"](tx, 2)
    rows = service.sql("SELECT user_id, state, result FROM export ORDER BY id")
    assert rows == [(5, "cancelled", None), (7, "done", "7.zip"), (0, "failed", None), (5, "done", "5.zip")]
    assert sorted(page["calls"]) == [0, 0, 0, 0, 5, 7]


def test_a_unique_job_can_be_requested_again_after_a_dead_letter(service: Service, page: Names) -> None:
    def request_often(user_id: int) -> None:
        for _ in range(5):
            with service.connection.transaction():
                page["request_export"](service.connection, user_id)

    def reject(*_: object) -> None:
        raise waljet.Rejected("as after a timeout, the row stays queued")

    # The stream still has the jobs of other tests.
    service.sql("ALTER SEQUENCE export_id_seq RESTART 100")
    build_export, page["build_export"] = page["build_export"], reject
    request_often(7)
    work_until(
        service, page["worker"], "count(*) = 1 FROM waljet.consumer_event WHERE dead AND reason ~ 'stays queued'"
    )

    page["build_export"] = build_export
    # This job is only late.
    request_often(8)
    service.sql("UPDATE export SET queued_at = queued_at - interval '16 minutes'")
    request_often(8)
    request_often(7)
    work_until(service, page["worker"], "bool_and(state = 'done') FROM export")

    jobs = "SELECT count(*) FROM outbox JOIN export ON aggregate_id = export.id::text AND aggregate_type = 'export'"
    assert (sorted(page["calls"]), service.sql(jobs)) == ([7, 8], [(4,)])


def test_code_that_commits_takes_effect_once(service: Service) -> None:
    failures = [RuntimeError("after the commit")]

    def import_order(session: Session, order_id: str) -> None:
        insert = sa.text("INSERT INTO export (user_id, state) VALUES (1, :state)")
        session.execute(insert, {"state": "rolled back"})
        session.rollback()
        session.execute(insert, {"state": "committed"})
        session.commit()
        session.execute(insert, {"state": "left open"})
        if failures:
            raise failures.pop()
        session.rollback()
        session.execute(insert, {"state": "finished"})
        session.commit()

    worker = waljet.Worker("importer", Database(service.postgres.url()), start="first")
    example = block_of("../docs/workers/frameworks/sqlalchemy.md", "create_savepoint")
    exec(example, {"worker": worker, "import_order": import_order})
    waljet.publish(service.connection, "order.imported", 1, alone=True)

    work_until(service, worker, "bool_or(state = 'finished') FROM export")
    assert service.sql("SELECT state FROM export ORDER BY id") == [("committed",), ("finished",)]


def test_the_release_command_keeps_the_events_before_the_workers_start(service: Service, tmp_path: Path) -> None:
    source = """
import os, waljet, waljet.psycopg
worker = waljet.Worker("released", waljet.psycopg.Database(os.environ["DATABASE_URL"]), start="new")
@worker.on("user.released")
def note(event, tx):
    tx.execute("INSERT INTO export (user_id) VALUES (%s)", [event.data])
"""
    (tmp_path / "shop.py").write_text(source)
    command = block_of("../docs/workers/handlers.md", "declare", "sh")
    assert block_of("../docs/workers/frameworks/sqlalchemy.md", "declare", "sh").endswith(command)
    variables = os.environ | {"PATH": str(Path(sys.executable).parent), "PYTHONPATH": str(CLIENTS / "python/src")}

    waljet.publish(service.connection, "user.released", "anna", 1, alone=True)
    subprocess.run(command, shell=True, cwd=tmp_path, env=variables, check=True)
    waljet.publish(service.connection, "user.released", "anna", 2, alone=True)

    shop: Names = {}
    exec(source, shop)
    work_until(service, shop["worker"], "count(*) > 0 FROM export")
    assert service.sql("SELECT user_id FROM export") == [(2,)]
