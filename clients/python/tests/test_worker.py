"""The worker's side of the protocol. The test plays the dispatcher, and the database only takes notes."""

import asyncio
import json
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path

import nats
import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from rig.process import PATIENCE
from rig.servers import Nats, program

import waljet
import waljet.psycopg
from waljet import _runner, _task
from waljet._adapter import literal
from waljet.testing import Outbox


@pytest.fixture(scope="module")
def nats_url(folder: Path) -> Iterator[str]:
    server = Nats(folder, program("WALJET_NATS_SERVER"))
    yield server.url
    server.kill()


class Notes(waljet.Adapter):
    def __init__(self) -> None:
        self.committed: list[str] = []
        self.subject = "work.first"
        self.before_claim: Callable[[], object] = lambda: None

    @contextmanager
    def transaction(self) -> Iterator[list[str]]:
        tx: list[str] = []
        yield tx
        self.committed += tx

    def execute(self, tx: list[str], sql: str) -> str:
        if "waljet.claim" in sql:
            self.before_claim()
            tx.append(sql.split("'")[1])
        return self.subject


class Dispatcher:
    def __init__(self, client: nats.NATS) -> None:
        self.client = client
        self.requests: list[dict] = []
        self.answers: dict[str, dict] = {}

    async def receive(self, message) -> None:
        self.inbox = message.reply
        self.requests.append(json.loads(message.data) | {"subject": message.subject})
        self.answers |= {answer["task"]: answer for answer in self.requests[-1]["answers"]}

    async def give(self, *ids: str, payload: bytes = b"{}", headers: dict | None = None, **more: object) -> None:
        """Each task's id is also its ticket, and the id of its event."""
        nulls = dict.fromkeys(["aggregate_type", "aggregate_id", "tenant_id", "schema_version", "committed_at"])
        event = nulls | {"type": "a.b", "attempt": 1, "headers": headers or {}, "size": len(payload)}
        tasks = [{"id": id, "ticket": id, "handler": 0, "events": [event | {"id": id}]} for id in ids]
        await self.client.publish(self.inbox, json.dumps({"tasks": tasks} | more).encode() + b"\n" + payload * len(ids))

    async def outcome(self, id: str) -> str:
        await until(lambda: id in self.answers)
        return self.answers[id]["outcome"]


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(PATIENCE):
        while not condition():
            await asyncio.sleep(0.01)


@asynccontextmanager
async def dispatching(worker: waljet.Worker, url: str) -> AsyncIterator[Dispatcher]:
    async with await nats.connect(url) as client:
        dispatcher = Dispatcher(client)
        await client.subscribe("work.*", cb=dispatcher.receive)
        dispatcher.run = asyncio.create_task(worker.run_async())
        await until(lambda: dispatcher.requests)
        yield dispatcher
        worker.stop()
        await dispatcher.run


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
            await until(lambda: worker._session._runner._abandoned == 0)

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
            case "swallowed":
                with suppress(ZeroDivisionError), event.transaction():
                    raise ZeroDivisionError
        return event.data

    async def play() -> None:
        async with dispatching(worker, nats_url) as dispatcher:
            await dispatcher.give("coroutine", "exit", "swallowed", "fine")
            await dispatcher.give("binary", payload=b"\xff\n")
            outcomes = [await dispatcher.outcome(id) for id in ("coroutine", "exit", "swallowed", "binary", "fine")]
            assert outcomes == ["failed", "failed", "failed", "rejected", "done"]
            assert dispatcher.answers["exit"]["reason"] == ("SystemExit: ?" + "ü" * 1000)[:1000]

    asyncio.run(play())
    assert database.committed == ["fine"]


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
        (lambda: worker.on(asynchronous), "needs a type"),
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


def test_any_text_passes_through_a_literal(url: str) -> None:
    text = "a'b\\c %s :d $1 ? {e} \n ü 😀"
    database = waljet.psycopg.Database(url)
    with database.transaction() as tx:
        assert database.execute(tx, f"SELECT {literal(text)}") == text
    asyncio.run(database.close())
