"""The worker's side of the protocol. The test plays the dispatcher, and the database only takes notes."""

import asyncio
import contextvars
import gc
import logging
import threading
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
import sqlalchemy as sa
from fastapi import FastAPI
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from rig.dispatcher import AsyncNotes, Dispatcher, Notes, dispatching, until
from rig.pages import block_of
from rig.process import PATIENCE
from rig.servers import Nats, program

import waljet
import waljet.psycopg
import waljet.sqlalchemy
from waljet import _runner, _task
from waljet._adapter import literal
from waljet.testing import Outbox


class WithoutTickets(waljet.sqlalchemy.Database):
    """A real ticket needs a real dispatcher."""

    def claim(self, sql: str):
        return super().claim("DECLARE waljet_guard CURSOR FOR SELECT 1")

    def execute(self, tx, sql: str) -> str:
        return "work.first"


class PsycopgWithoutTickets(waljet.psycopg.Database):
    def claim_async(self, sql: str):
        return super().claim_async("DECLARE waljet_guard CURSOR FOR SELECT 1")

    async def execute_async(self, tx, sql: str):
        return await super().execute_async(tx, sql) if "pg_backend_pid" in sql else "work.first"


def test_a_task_that_waits_goes_back_and_stopping_finishes_the_running_one(nats_url: str) -> None:
    database, gate = Notes(), threading.Event()
    worker = waljet.Worker("w", database, concurrency=1, nats=nats_url)
    worker.on("a.*")(lambda event, tx: gate.wait())

    async def play() -> None:
        async with dispatching(worker, nats_url) as dispatcher:
            await dispatcher.give("1", "2")
            assert await dispatcher.outcome("2") == "returned"
            assert dispatcher.requests[-1]["working"] == ["1"]
            # As a web framework does when it shuts down.
            run, dispatcher.run = dispatcher.run, asyncio.sleep(0)
            run.cancel()
            await until(lambda: dispatcher.requests[-1]["concurrency"] == 0)
            await dispatcher.give("3")
            assert await dispatcher.outcome("3") == "returned"
            gate.set()
            assert await dispatcher.outcome("1") == "done"
            with pytest.raises(asyncio.CancelledError):
                await run

    asyncio.run(play())
    assert database.committed == ["1"]


def test_hanging_threads_take_places_only_beyond_a_limit_and_commit_nothing(
    nats_url: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(_runner, "SPARE_PLACES", 1)
    database, gate = Notes(), threading.Event()
    worker = waljet.Worker("w", database, concurrency=1, nats=nats_url, timeout=0.05, alive_file=tmp_path / "alive")
    worker.on("a.*")(lambda event, tx: gate.wait())

    async def play() -> None:
        async with dispatching(worker, nats_url) as dispatcher:
            for id, places in ("1", 1), ("2", 0):
                await dispatcher.give(id)
                assert await dispatcher.outcome(id) == "timed_out"
                assert (dispatcher.requests[-1]["concurrency"], worker.alive()) == (places, places > 0)
            (tmp_path / "alive").unlink()
            gate.set()
            await until((tmp_path / "alive").exists)
            assert worker.alive()

    assert not worker.alive()
    asyncio.run(play())
    assert database.committed == []


def test_a_late_call_loses_its_event_at_the_end_of_its_overtime(nats_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(waljet._task, "OVERTIME", 0.05)
    database, gate = Notes(), threading.Event()
    worker = waljet.Worker("w", database, nats=nats_url)
    worker.on("a.*", transaction=False, timeout=0.05)(lambda event: gate.wait())
    worker.on("b.*", transaction=False)(lambda event: None)

    async def play() -> None:
        async with dispatching(worker, nats_url) as dispatcher:
            await dispatcher.give("hangs")
            assert await dispatcher.outcome("hangs") == "timed_out"
            assert [offer["timeout_ms"] for offer in dispatcher.requests[-1]["handlers"]] == [900_050, 1_200_000]
            gate.set()
            await until(lambda: not worker._session._runner._abandoned)

    asyncio.run(play())
    assert database.committed == []


def test_trouble_before_the_handler_is_no_attempt(nats_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    database, gate, calls = Notes(), threading.Event(), []
    worker = waljet.Worker("w", database, nats=nats_url, timeout=0.05)
    worker.on("a.*")(lambda event, tx: calls.append(event))

    async def play() -> None:
        async with dispatching(worker, nats_url) as dispatcher:
            database.before_claim = lambda: 1 / 0
            await dispatcher.give("1")
            assert await dispatcher.outcome("1") == "returned"
            assert "ZeroDivisionError" in dispatcher.answers["1"]["reason"]
            monkeypatch.setattr(_task, "DATABASE_PATIENCE", 0.05)
            database.before_claim = gate.wait
            await dispatcher.give("2")
            assert await dispatcher.outcome("2") == "returned"
            gate.set()
            await until(lambda: not worker._session._runner._abandoned)

    asyncio.run(play())
    assert (calls, database.committed) == ([], [])


def test_a_handler_whose_work_did_not_happen_is_not_done(nats_url: str) -> None:
    database = Notes()
    worker = waljet.Worker("w", database, nats=nats_url)

    @worker.on("a.*", transaction=False)
    def handle(event):
        match event.id:
            case "coroutine":
                return asyncio.sleep(0)
            case "exit":
                raise SystemExit("\0\udc80" + "ü" * 5000)
            case "group":
                raise ExceptionGroup("of a TaskGroup", [KeyError(), ExceptionGroup("inner", [waljet.Rejected("no")])])
            case "swallowed":
                with suppress(ZeroDivisionError), event.transaction():
                    raise ZeroDivisionError
        return event.data

    async def play() -> None:
        async with dispatching(worker, nats_url) as dispatcher:
            await dispatcher.give("coroutine", "exit", "swallowed", "group", "fine")
            await dispatcher.give("binary", payload=b"\xff\n")
            outcomes = [await dispatcher.outcome(id) for id in ("coroutine", "exit", "swallowed", "binary", "fine")]
            assert outcomes == ["failed", "failed", "failed", "rejected", "done"]
            assert (await dispatcher.outcome("group"), dispatcher.answers["group"]["reason"]) == ("rejected", "no")
            assert dispatcher.answers["exit"]["reason"] == ("SystemExit: ?" + "ü" * 1000)[:1000]

    asyncio.run(play())
    assert database.committed == ["fine"]


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
def test_a_handler_that_catches_the_error_of_its_transaction_fails_for_its_own_reason(nats_url: str, url: str) -> None:
    worker, caught = waljet.Worker("w", PsycopgWithoutTickets(url), nats=nats_url), []

    @worker.on("a.*", transaction=False)
    async def handle(event):
        try:
            async with event.transaction() as tx:
                tx.execute("SELECT 'without await'")
        except Exception as error:
            caught.append(str(error))
        raise waljet.Rejected("its own reason")

    async def play() -> None:
        async with dispatching(worker, nats_url) as dispatcher:
            await dispatcher.give("1")
            assert await dispatcher.outcome("1") == "rejected"

    asyncio.run(play())
    gc.collect()
    assert "await each statement" in caught[0]


def test_an_asynchronous_claim_that_was_given_up_does_not_go_on_waiting_in_the_server(url: str) -> None:
    async def claim() -> None:
        async with waljet.psycopg.Database(url).claim_async("LOCK invoice"):
            pytest.fail("the table is locked")

    async def play() -> None:
        with waljet.psycopg.Database(url).connect() as migration:
            migration.execute("LOCK invoice")
            task = asyncio.create_task(claim())
            await until(lambda: migration.execute("SELECT FROM pg_locks WHERE NOT granted").rowcount)
            task.cancel()
            await until(
                lambda: task.done() and not migration.execute("SELECT FROM pg_locks WHERE NOT granted").rowcount
            )

    asyncio.run(play())


def test_an_error_is_answered_also_if_the_logger_fails(nats_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    worker = waljet.Worker("w", Notes(), nats=nats_url)
    worker.on("a.*")(lambda event, tx: 1 / 0)
    monkeypatch.setattr(logging.getLogger("waljet"), "filters", [lambda record: record.no_such_attribute])

    async def play() -> None:
        async with dispatching(worker, nats_url) as dispatcher:
            await dispatcher.give("1")
            assert await dispatcher.outcome("1") == "failed"

    asyncio.run(play())


@pytest.mark.parametrize("kind", ["def", "async def"])
def test_each_handler_begins_with_the_context_in_which_the_worker_was_started(nats_url: str, kind: str) -> None:
    note, seen = contextvars.ContextVar("note"), []
    worker = waljet.Worker("w", Notes() if kind == "def" else AsyncNotes(), concurrency=1, nats=nats_url)

    def handle(event, tx):
        seen.append(note.get())
        note.set(event.id)

    async def handle_async(event, tx):
        handle(event, tx)

    worker.on("a.*")(handle if kind == "def" else handle_async)

    async def play() -> None:
        note.set("release 7")
        async with dispatching(worker, nats_url) as dispatcher:
            await dispatcher.give("1", "2")
            assert await dispatcher.outcome("2") == "done"

    asyncio.run(play())
    assert seen == ["release 7"] * 2


def test_a_callable_object_is_a_handler_and_its_cancelled_task_is_only_a_failure(nats_url: str) -> None:
    class Handler:
        async def __call__(self, event, tx):
            task = asyncio.create_task(asyncio.sleep(0))
            if event.id == "cancelled":
                task.cancel()
            await task

    worker = waljet.Worker("w", AsyncNotes(), nats=nats_url)
    worker.on("a.*")(Handler())

    async def play() -> None:
        async with dispatching(worker, nats_url) as dispatcher:
            for id, outcome in ("cancelled", "failed"), ("next", "done"):
                await dispatcher.give(id)
                assert await dispatcher.outcome(id) == outcome

    asyncio.run(play())


def test_a_request_has_a_longer_silence(nats_url: str) -> None:
    worker = waljet.Worker("w", Notes(), nats=nats_url, max_silence=20)
    worker.on("a.*")(lambda event, tx: None)

    async def play() -> None:
        async with dispatching(worker, nats_url) as dispatcher:
            assert dispatcher.requests[0]["max_silence_ms"] == 20_000

    asyncio.run(play())


def test_a_worker_that_was_blocked_names_the_cause_and_the_option(
    nats_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    worker = waljet.Worker("w", Notes(), nats=nats_url)
    worker.on("a.*")(lambda event, tx: None)

    async def play() -> None:
        async with dispatching(worker, nats_url):
            # As if its last tick were 9 s ago.
            worker._session._ticked_at -= 9
            await until(lambda: "GIL" in caplog.text and "max_silence=" in caplog.text)

    asyncio.run(play())


def test_a_hanging_handler_leaves_the_users_pool_and_a_full_pool_is_named(
    nats_url: str, url: str, caplog: pytest.LogCaptureFixture
) -> None:
    engine = sa.create_engine(url.replace("://", "+psycopg://"), pool_size=1, max_overflow=0, pool_timeout=PATIENCE)
    worker, gate = waljet.Worker("w", WithoutTickets(engine), concurrency=2, nats=nats_url), threading.Event()
    worker.on("a.*", timeout=1)(lambda event, tx: event.id == "hangs" and gate.wait())

    async def play() -> None:
        async with dispatching(worker, nats_url) as dispatcher:
            await dispatcher.give("hangs")
            assert await dispatcher.outcome("hangs") == "timed_out"
            assert "the pool has 1 connections, and all are in use" in dispatcher.answers["hangs"]["reason"]
            await dispatcher.give("other")
            assert await dispatcher.outcome("other") == "done"
            gate.set()
            await until(lambda: not worker._session._runner._abandoned)

    asyncio.run(play())
    assert "the pool has 1 connections, but concurrency is 2" in caplog.text
    assert engine.pool.checkedout() == 0
    engine.dispose()


def test_a_worker_whose_hanging_handlers_keep_it_from_claiming_is_not_alive(nats_url: str) -> None:
    database, gate = Notes(), threading.Event()
    worker = waljet.Worker("w", database, nats=nats_url, timeout=0.05)
    worker.on("a.*")(lambda event, tx: gate.wait())

    async def fail_to_claim_for_long(dispatcher: Dispatcher, id: str) -> None:
        database.before_claim = lambda: 1 / 0
        await dispatcher.give(id)
        assert await dispatcher.outcome(id) == "returned"
        worker._session._consumer.claims._failing_since -= 60
        database.before_claim = lambda: None

    async def play() -> None:
        async with dispatching(worker, nats_url) as dispatcher:
            await fail_to_claim_for_long(dispatcher, "outage")
            assert worker.alive()
            await dispatcher.give("hangs")
            assert await dispatcher.outcome("hangs") == "timed_out"
            await fail_to_claim_for_long(dispatcher, "starved")
            assert not worker.alive()
            gate.set()
            await until(worker.alive)

    asyncio.run(play())


def test_an_engine_in_autocommit_mode_is_refused(nats_url: str, url: str) -> None:
    engine = sa.create_engine(url.replace("://", "+psycopg://"), isolation_level="AUTOCOMMIT", poolclass=sa.NullPool)
    worker = waljet.Worker("w", waljet.sqlalchemy.Database(engine), nats=nats_url)
    worker.on("a.*")(lambda event, tx: None)
    with pytest.raises(waljet.WorkerError, match="not in autocommit mode"):
        worker.run()


def test_it_runs_during_the_lifespan_of_fastapi_and_a_mistake_stops_the_start(nats_url: str, empty_url: str) -> None:
    def application(database: waljet.Adapter) -> tuple[waljet.Worker, FastAPI]:
        worker = waljet.Worker("w", database, nats=nats_url)
        worker.on("a.*")(lambda event, tx: None)
        names = {"worker": worker}
        exec(block_of("python/README.md", "FastAPI"), names)
        return worker, names["app"]

    async def play() -> None:
        worker, app = application(Notes())
        async with app.router.lifespan_context(app):
            assert worker.alive()
        assert not worker.alive()
        _, app = application(waljet.psycopg.Database(empty_url))
        with pytest.raises(waljet.WorkerError, match="run the service's migrations"):
            async with app.router.lifespan_context(app):
                pytest.fail("the application has started")

    asyncio.run(play())


def test_it_declares_again_when_told_and_uses_the_new_subject(nats_url: str) -> None:
    database = Notes()
    worker = waljet.Worker("w", database, nats={"servers": nats_url}, timeout=2)
    worker.on("a.*", batch=5)(lambda events, tx: None)
    worker.on("a.b", timeout=0.5)(lambda event, tx: None)

    async def play() -> None:
        async with dispatching(worker, nats_url) as dispatcher:
            assert dispatcher.requests[0]["handlers"] == [
                {"types": ["a.b"], "timeout_ms": 500, "batch": 1},
                {"types": ["a.*"], "timeout_ms": 2000, "batch": 5},
            ]
            database.subject = "work.second"
            await dispatcher.give(declare=True)
            await until(lambda: dispatcher.requests[-1]["subject"] == "work.second")

    asyncio.run(play())


def test_the_handler_continues_the_producers_trace(nats_url: str, url: str) -> None:
    trace.set_tracer_provider(TracerProvider())
    with waljet.psycopg.Database(url).connect() as tx, trace.get_tracer("shop").start_as_current_span("buy") as span:
        outbox = Outbox(tx)
        waljet.publish(tx, "a.b", 1)
        [event] = outbox.events()
    worker, parents = waljet.Worker("w", Notes(), nats=nats_url), []
    worker.on("a.*")(lambda event, tx: parents.append(trace.get_current_span().parent))

    async def play() -> None:
        async with dispatching(worker, nats_url) as dispatcher:
            await dispatcher.give("1", headers=event.headers)
            assert await dispatcher.outcome("1") == "done"

    asyncio.run(play())
    assert (parents[0].trace_id, parents[0].span_id) == (span.context.trace_id, span.context.span_id)


@pytest.mark.parametrize(("error", "status"), [(waljet.RetryLater(5), "UNSET"), (KeyError("a DETAIL: zq"), "ERROR")])
def test_a_trace_has_no_later_try_as_an_error_and_no_value_of_a_row(url: str, error: Exception, status: str) -> None:
    if not isinstance(trace.get_tracer_provider(), TracerProvider):
        trace.set_tracer_provider(TracerProvider())
    worker, spans = waljet.Worker("w", database := waljet.psycopg.Database(url)), []

    @worker.on("a.b")
    def handle(event, tx):
        spans.append(trace.get_current_span())
        raise error

    with database.connect() as tx, pytest.raises(type(error)):
        outbox = Outbox(tx)
        waljet.publish(tx, "a.b", 1)
        outbox.deliver(worker)
    assert spans[0].status.status_code.name == status and len(spans[0].events) == (status == "ERROR")
    assert "zq" not in spans[0].to_json()


def test_mistakes_are_refused_before_any_event_is_tried() -> None:
    async def asynchronous(event, tx):
        pass

    worker = waljet.Worker("w", Notes())
    with pytest.raises(waljet.WorkerError, match="has no handler"):
        worker.run()
    worker.on("a.b")(lambda event, tx: None)
    for mistake, message in [
        (lambda: waljet.Worker("", Notes()), "1 to 200 bytes"),
        (lambda: waljet.Worker("w", "postgres://"), "database is a str"),
        (lambda: waljet.Worker("w", Notes(), concurrency=0), "from 1 to 1000"),
        (lambda: waljet.Worker("w", Notes(), start="last"), "'first' or 'new'"),
        (lambda: waljet.Worker("w", Notes(), max_silence=1), "from 6 to 3600"),
        (lambda: worker.on(asynchronous), "needs a type"),
        (lambda: worker.on("error"), "use @worker.around"),
        (lambda: worker.on("a.c", data=dict), "expected a dataclass"),
        (lambda: worker.around(lambda event: None), r"must take \(event, call\)"),
        (lambda: worker.on("a.c", timeout=float("nan")), "expected seconds"),
        (lambda: worker.on("a.c", batch=1001), "from 1 to 1000"),
        (lambda: worker.on("a.c")(lambda event: None), r"must take \(event, tx\)"),
        (lambda: worker.on("a.c", transaction=False)(lambda event, tx: None), r"must take \(event\)"),
        (lambda: worker.on("a.c")(asynchronous), "its handlers need def"),
        (lambda: worker.on("a.b")(lambda event, tx: None), "has a handler for a.b"),
    ]:
        with pytest.raises((TypeError, ValueError), match=message):
            mistake()
    wrong_url = waljet.Worker("w", Notes(), nats="nats://127.0.0.1:port")
    wrong_url.on("a.b")(lambda event, tx: None)
    with pytest.raises(waljet.WorkerError, match="options for NATS"):
        wrong_url.run()


def test_an_annotation_may_name_what_only_a_type_checker_imports() -> None:
    if TYPE_CHECKING:
        from collections.abc import Callable

        from psycopg import Connection

    worker = waljet.Worker("w", Notes())

    @worker.on("a.b")
    def handle(event: waljet.Event, tx: Connection) -> None:
        pass

    @worker.around
    def wrap(event: waljet.Event, call: Callable[[], None]) -> None:
        call()


def test_any_text_passes_through_a_literal(url: str) -> None:
    text = "a'b\\c %s :d $1 ? {e} \n ü 😀"
    database = waljet.psycopg.Database(url)
    with database.transaction() as tx:
        assert database.execute(tx, f"SELECT {literal(text)}") == text
    asyncio.run(database.close())


def test_the_login_of_the_url_is_also_for_the_other_servers_of_a_cluster(tmp_path: Path) -> None:
    (tmp_path / "nats.conf").write_text("authorization { user: shop, password: secret }")
    cluster = Nats(tmp_path, program("WALJET_NATS_SERVER"), 2, tmp_path / "nats.conf")
    first, second = cluster.url.replace("//", "//shop:secret@").split(",")
    worker = waljet.Worker("w", Notes(), nats=first)
    worker.on("a.*")(lambda event, tx: None)

    async def play() -> None:
        async with dispatching(worker, second) as dispatcher:
            cluster.servers[0].kill()
            # Requests of the old connection may still be on their way, but no task can reach that one.
            dispatcher.requests.clear()
            await until(lambda: len(dispatcher.requests) > 1)
            await dispatcher.give("1")
            assert await dispatcher.outcome("1") == "done"

    try:
        asyncio.run(play())
    finally:
        cluster.kill()
