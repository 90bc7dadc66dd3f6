"""Limits, retries and `RetryLater`, on the worker's side of the protocol. The test plays the dispatcher."""

import asyncio
import contextlib
import logging
import pickle
import sys
import threading
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import psycopg
import pytest
from rig.dispatcher import Notes, dispatching, until
from rig.pages import block_of

import waljet
from waljet import RetryLater
from waljet.psycopg import Database
from waljet.testing import Outbox

DAY = 24 * 3600


class Declarations(Notes):
    def execute(self, tx: list[str], sql: str) -> str:
        if "add_consumer" in sql:
            self.attempts = int(sql.split(", ")[-3])
        return super().execute(tx, sql)


@pytest.mark.parametrize(
    ("options", "declared", "members"),
    [
        ({}, 15, {"retry_for_ms": 3 * DAY * 1000}),
        ({"attempts": 5}, 5, {"attempts": 5}),
        ({"retry_for": timedelta(minutes=1), "fair": True}, 15, {"retry_for_ms": 60_000, "fair": True}),
        ({"retry_for": 0.5, "attempts": 40}, 40, {"retry_for_ms": 500, "attempts": 40}),
    ],
)
def test_a_request_has_the_options(nats_url: str, options: dict, declared: int, members: dict) -> None:
    worker = waljet.Worker("w", database := Declarations(), nats=nats_url, **options)
    worker.on("b.*", "a.b", rate=" 6 / min", per="tenant")(lambda event, tx: None)
    worker.on("c.d", rate=10, max_running=4)(lambda event, tx: None)

    async def play() -> dict:
        async with dispatching(worker, nats_url) as dispatcher:
            return dispatcher.requests[0]

    request, usual = asyncio.run(play()), {"timeout_ms": 30_000, "batch": 1}
    assert database.attempts == declared
    assert {name: request[name] for name in ("retry_for_ms", "attempts", "fair") if name in request} == members
    assert request["handlers"] == [
        {"types": ["a.b"], "name": "a.b, b.*", "rate": "6/min", "per": "tenant", **usual},
        {"types": ["c.d"], "rate": "10/s", "max_running": 4, **usual},
        {"types": ["b.*"], "name": "a.b, b.*", "rate": "6/min", "per": "tenant", **usual},
    ]


def test_a_limit_that_cannot_work_is_refused_where_it_is_written() -> None:
    for name, values in {
        "rate": ["0/s", "-1/s", "1.5/s", "10/w", "fast", "", "1000000000/s", "\u0661/s", 0, 1.5, True],
        "max_running": [0, -1, 1.5, "4", True, 1_000_001],
        "per": ["aggregate", "", True],
    }.items():
        for value in values:
            with pytest.raises(ValueError, match=f"^{name} is .*; expected"):
                waljet.Worker("w", Notes()).on("a.b", **{name: value})
    for name, values in {
        "retry_for": [0, -1, float("nan"), 366 * DAY, timedelta(0), "3d", True],
        "attempts": [0, 1.5, True],
        "fair": ["no", 1],
    }.items():
        for value in values:
            with pytest.raises(ValueError, match=f"^{name} is .*; expected"):
                waljet.Worker("w", Notes(), **{name: value})


def test_retry_later_takes_the_times_that_providers_give() -> None:
    for given, seconds in [
        (1.5, 1.5),
        (" 5 ", 5),
        (timedelta(minutes=2), 120),
        (-3, 0),
        ("-1", 0),
        (10**400, 30 * DAY),
        (float("inf"), 30 * DAY),
        ("Wed, 21 Oct 2015 07:28:00 GMT", 0),
        ("Fri Dec 31 23:59:59 9999", 30 * DAY),
        (datetime(9999, 1, 1, tzinfo=UTC), 30 * DAY),
    ]:
        assert RetryLater(given).seconds == seconds
    for given in None, float("nan"), "nan", "soon", "", True, datetime(2030, 1, 1):
        with pytest.raises((TypeError, ValueError), match="expected seconds"):
            RetryLater(given)
    copy = pickle.loads(pickle.dumps(RetryLater(5, pause=True)))
    assert (copy.seconds, copy.pause) == (5, True)


def test_retry_later_commits_nothing_and_is_no_error(nats_url: str, caplog: pytest.LogCaptureFixture) -> None:
    worker = waljet.Worker("w", database := Notes(), nats=nats_url)

    @worker.around
    def hide(event, call):
        with contextlib.suppress(Exception):
            call()

    @worker.on("a.b", batch=5)
    def handle(events, tx):
        raise ExceptionGroup("of a TaskGroup", [KeyError(), RetryLater(1), RetryLater(2.0001)])

    @worker.on("a.c", transaction=False)
    def send(event):
        raise RetryLater(0) from ConnectionError("status 429")

    async def play() -> list[dict]:
        async with dispatching(worker, nats_url) as dispatcher:
            for handler in 0, 1:
                await dispatcher.give(str(handler), handler=handler)
                assert await dispatcher.outcome(str(handler)) == "retry_later"
            return list(dispatcher.answers.values())

    group, single = asyncio.run(play())
    assert (group["retry_after_ms"], single["retry_after_ms"], "pause" in group) == (2001, 0, False)
    assert single["reason"] == "the handler has asked to try again in 0 s, after ConnectionError: status 429"
    assert database.committed == []
    assert [record for record in caplog.records if record.levelno >= logging.WARNING] == []


@pytest.mark.parametrize("cause", ["pause", "recall"])
def test_a_pause_returns_the_tasks_that_have_not_started(
    nats_url: str, cause: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(waljet._runner, "LONGEST_WAIT", 3600)
    worker, gate = waljet.Worker("w", Notes(), concurrency=1, nats=nats_url), threading.Event()

    @worker.on("a.b", "a.c")
    def send(event, tx):
        if gate.wait() and cause == "pause":
            raise RetryLater(5, pause=True)

    worker.on("other.*")(lambda event, tx: None)

    async def play() -> None:
        async with dispatching(worker, nats_url) as dispatcher:
            for handler, id in enumerate(["running", "same handler", "other handler"]):
                await dispatcher.give(id, handler=handler)
            await dispatcher.give("last", handler=2, recall=cause == "recall")
            await until(lambda: "last" in dispatcher.requests[-1]["working"])
            gate.set()
            assert await dispatcher.outcome("last") == "done"
            assert await dispatcher.outcome("same handler") == "returned"
            assert await dispatcher.outcome("other handler") == ("done" if cause == "pause" else "returned")
            if cause == "pause":
                first, second, *_ = next(request["answers"] for request in dispatcher.requests if request["answers"])
                assert (first["pause"], first["retry_after_ms"], second["task"]) == (True, 5000, "same handler")

    asyncio.run(play())


def test_a_worker_runs_nothing_for_a_dispatcher_with_a_lower_revision(nats_url: str) -> None:
    worker = waljet.Worker("w", database := Notes(), nats=nats_url)
    worker.on("a.*")(lambda event, tx: None)

    async def play() -> None:
        async with dispatching(worker, nats_url) as dispatcher:
            for id, revision, outcome in ("higher", 7, "done"), ("lower", 5, "returned"):
                await dispatcher.give(id, revision=revision)
                assert await dispatcher.outcome(id) == outcome

    with pytest.raises(waljet.WorkerError, match=r"^w: the dispatcher has revision 5 .* 6\nhint: run `waljet init`"):
        asyncio.run(play())
    assert database.committed == ["higher"]


def test_a_unit_test_sees_retry_later_and_can_deliver_again(url: str) -> None:
    worker, wishes = waljet.Worker("mail", Database()), [RetryLater(30)]

    @worker.on("order.*")
    def send(event, tx):
        tx.execute("INSERT INTO invoice VALUES (%s)", [event.type])
        if wishes:
            raise wishes.pop()

    with psycopg.connect(url) as tx:
        outbox = Outbox(tx)
        ids = [waljet.publish(tx, type, 1) for type in ("order.created", "order.paid")]
        with pytest.raises(RetryLater, match="in 30 s"):
            outbox.deliver(worker)
        assert [event.id for event in outbox.deliver(worker)] == ids


def test_the_programs_of_the_page_on_calling_services(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    statuses, keys = [429, 200, 400], []

    def send(address: str, idempotency_key: str) -> SimpleNamespace:
        keys.append(idempotency_key)
        return SimpleNamespace(status=statuses.pop(0), retry_after="5")

    monkeypatch.setitem(sys.modules, "shop", SimpleNamespace(mail=SimpleNamespace(send=send)))
    monkeypatch.setenv("DATABASE_URL", url)
    page = {"provider": SimpleNamespace(charge=lambda total, idempotency_key: SimpleNamespace(id=f"paid {total}"))}
    workers = []
    for handler in "def welcome", "def charge":
        exec(block_of("../docs/workers/rate-limits.md", handler).replace("worker.run()", ""), page)
        workers.append(page["worker"])
    assert [worker._settings.start for worker in workers] == ["new", "new"]

    with psycopg.connect(url) as tx:
        tx.execute(
            "CREATE TABLE orders AS SELECT '1' AS id, 99 AS total; CREATE TABLE payment (id text, order_id text)"
        )
        outbox = Outbox(tx)
        ids = [waljet.publish(tx, "user.created", user, {"address": "zoe@example.org"}) for user in (1, 2)]
        waljet.publish(tx, "order.created", 1)
        for error in RetryLater, waljet.Rejected:
            with pytest.raises(error):
                outbox.deliver(*workers)
        outbox.deliver(*workers)
        assert keys == [ids[0], *ids]
        assert tx.execute("SELECT * FROM payment").fetchall() == [("paid 99", "1")]
