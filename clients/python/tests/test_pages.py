"""Makes a project from the files on a page, and runs the framework's own commands in it."""

import contextlib
import os
import re
import subprocess
import sys
from pathlib import Path

import psycopg
import pytest
from rig.pages import block_of
from rig.programs import CLIENTS

import waljet
from waljet.psycopg import Database
from waljet.testing import Outbox

DJANGO = {
    "settings.py": Path(__file__).with_name("shop").joinpath("settings.py").read_text().replace("billing", "shop"),
    "shop/__init__.py": "",
    "shop/models.py": """
from django.db import models
class Order(models.Model):
    total = models.IntegerField()
class Invoice(models.Model):
    order = models.ForeignKey(Order, models.CASCADE)
""",
}

SQLALCHEMY = {
    "models.py": """
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column
class Base(DeclarativeBase):
    id: Mapped[int] = mapped_column(primary_key=True)
class Order(Base):
    __tablename__ = "orders"
    total: Mapped[int]
class Invoice(Base):
    __tablename__ = "invoice"
    order_id: Mapped[int]
""",
    "conftest.py": """
import os, pytest, sqlalchemy.orm
engine = sqlalchemy.create_engine(os.environ["DATABASE_URL"].replace("://", "+psycopg://"))
@pytest.fixture
def session():
    with sqlalchemy.orm.Session(engine) as session:
        yield session
""",
    "migrations/env.py": """
from alembic import context
import conftest, shop
with conftest.engine.begin() as connection:
    context.configure(connection, target_metadata=shop.Base.metadata, include_schemas=True)
    context.run_migrations()
""",
}

TABLES_FOR_TIMERS = """
CREATE TABLE orders (id integer PRIMARY KEY, total integer, is_paid boolean NOT NULL DEFAULT false);
CREATE TABLE reminder (order_id integer);
CREATE TABLE cart_item (cart_id integer, article text);
CREATE TABLE report (orders integer)"""


class Project:
    def __init__(self, folder: Path, url: str) -> None:
        self.folder = folder
        self.variables = os.environ | {"DATABASE_URL": url, "PYTHONPATH": str(CLIENTS / "python/src")}

    def write(self, page: str, more: dict[str, str]) -> None:
        source = (CLIENTS.parent / "docs/workers/frameworks" / page).read_text()
        files = re.findall(r"```python\n# (\S+)\n(.*?)```", source, re.DOTALL)
        for name, text in [*files, *more.items()]:
            (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
            (self.folder / name).write_text(text)

    def run(self, command: str) -> str:
        arguments = [sys.executable, "-m", *command.split()]
        result = subprocess.run(arguments, cwd=self.folder, env=self.variables, capture_output=True, text=True)
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout + result.stderr


def test_the_page_for_django(empty_url: str, tmp_path: Path) -> None:
    project = Project(tmp_path, empty_url)
    project.write("django.md", DJANGO)
    assert "Ran 1 test" in project.run("django test shop --settings=settings")
    for _ in range(2):
        project.run("django release --settings=settings")
    with psycopg.connect(empty_url) as connection:
        for table in "timer", "consumer_type":
            assert connection.execute(f"SELECT count(*) FROM waljet.{table}").fetchone() == (1,)


@pytest.mark.long
def test_the_page_for_sqlalchemy(empty_url: str, tmp_path: Path) -> None:
    project = Project(tmp_path, empty_url)
    project.run("alembic init migrations")
    project.write("sqlalchemy.md", SQLALCHEMY)
    project.run("alembic upgrade head")
    with psycopg.connect(empty_url) as connection:
        connection.execute("CREATE INDEX outbox_waljet_poll ON outbox (xid, seq)")
    project.run("alembic revision --autogenerate --rev-id shop")
    upgrade = next(tmp_path.glob("migrations/versions/shop*.py")).read_text().partition("def downgrade")[0]
    assert re.findall(r"op\.(\w+)\('(\w+)", upgrade) == [("create_table", "invoice"), ("create_table", "orders")]
    project.run("alembic upgrade head")
    assert "No new upgrade operations" in project.run("alembic check")
    assert "1 passed" in project.run("pytest")


def test_the_page_for_timers(url: str) -> None:
    worker = waljet.Worker("shop", Database())
    page = {"waljet": waljet, "worker": worker}
    for block in re.findall(r"```python\n(.*?)```", (CLIENTS.parent / "docs/workers/timers.md").read_text(), re.DOTALL):
        exec(block, page)

    with contextlib.closing(psycopg.connect(url)) as tx:
        tx.execute(TABLES_FOR_TIMERS)
        page["test_only_an_unpaid_order_is_reminded"](tx)

        outbox = Outbox(tx)
        for article in "tea", "milk":
            page["add_to_cart"](tx, 7, article)
            assert outbox.advance(20 * 60) == []
        assert [event.type for event in outbox.advance(10 * 60)] == ["cart.abandoned"]

        page["plan_report"](tx)
        [first] = outbox.timers()
        page["plan_report"](tx)
        nights = outbox.advance(50 * 3600, worker)
        assert nights[0].id == first.id and len(nights) >= 2
        assert tx.execute("SELECT * FROM report").fetchall() == [(2,)] * len(nights)
        assert [timer.type for timer in outbox.timers()] == ["report.due"]

        schedule = [(timer.id, timer.due_at) for timer in outbox.timers()]
        page["report_now"](tx)
        outbox.deliver(worker)
        assert tx.execute("SELECT count(*) FROM report").fetchone() == (len(nights) + 1,)
        assert [(timer.id, timer.due_at) for timer in outbox.timers()] == schedule


def test_a_repeating_job_skips_only_its_stale_runs(url: str) -> None:
    worker = waljet.Worker("shop", Database())
    exec(block_of("../docs/workers/timers.md", "Waljet-Due-Time"), {"worker": worker})

    with contextlib.closing(psycopg.connect(url)) as tx:
        tx.execute("CREATE TEMP TABLE digest (event_id text)")
        outbox = Outbox(tx)
        waljet.publish(tx, "digest.due", "daily", every="1 day")
        for age in "49 hours", "25 hours", "1 hour":
            tx.execute("UPDATE waljet.timer SET due_at = now() - %s::interval WHERE aggregate_id = 'daily'", [age])
            tx.execute("SELECT waljet.fire_timers(now())")
        waljet.publish(tx, "digest.due", "daily")

        _, _, recent, on_request = outbox.deliver(worker)
        assert set(tx.execute("SELECT * FROM digest")) == {(recent.id,), (on_request.id,)}


def test_a_retried_request_publishes_once(url: str) -> None:
    page = {"waljet": waljet}
    exec(block_of("../docs/workers/handlers.md", "request_key"), page)

    with contextlib.closing(psycopg.connect(url)) as tx:
        tx.execute("CREATE TEMP TABLE orders (id serial, request_key text UNIQUE, total integer)")
        outbox = Outbox(tx)
        for request_key, total in ("a", 99), ("a", 99), ("b", 45):
            page["place_order"](tx, request_key, total)
        assert [event.data["total"] for event in outbox.events()] == [99, 45]
