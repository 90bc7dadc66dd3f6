"""The worker program of each Python adapter. clients/conformance/README.md says what it has to do."""

import asyncio
import contextvars
import dataclasses
import json
import logging
import os
import socket
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import datetime
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "src"))

import waljet
from waljet import Event

ADAPTER, URL, CONSUMER = sys.argv[1], os.environ["DATABASE_URL"], os.environ["WORKER_CONSUMER"]
IS_ASYNC = ADAPTER.endswith("async")
DRIVER = "psycopg2" if ADAPTER.endswith("psycopg2") else "psycopg"
if DRIVER == "psycopg2":
    # Django takes psycopg 3 if it can be imported.
    sys.modules["psycopg"] = None  # type: ignore[assignment]
OPTIONS = json.loads(os.environ["WORKER_OPTIONS"])

INSERT = """INSERT INTO effect (consumer, event_id, worker, attempt, batch, seen)
VALUES (%(consumer)s, %(event_id)s, %(worker)s, %(attempt)s, %(batch)s, %(seen)s)"""

TENANT: contextvars.ContextVar[str | None] = contextvars.ContextVar("tenant", default=None)

Execute = Callable[[Any, str, dict[str, Any]], Any]


@dataclasses.dataclass
class Order:
    total: int


class Unprintable(Exception):
    def __str__(self) -> str:
        raise SystemExit("this error cannot be printed")

    __repr__ = __str__

    @property
    def sqlstate(self) -> str:
        raise SystemExit("this error cannot be inspected")


def library() -> tuple[waljet.Adapter, Execute]:
    if ADAPTER.startswith("psycopg"):
        from waljet import psycopg

        return psycopg.Database(URL), lambda tx, sql, values: tx.execute(sql, values)
    if ADAPTER.startswith("sqlalchemy"):
        from sqlalchemy import create_engine, text
        from sqlalchemy.ext.asyncio import create_async_engine

        from waljet import sqlalchemy

        create: Any = create_async_engine if IS_ASYNC else create_engine
        engine = create(URL.replace("://", f"+{DRIVER}://"), pool_size=OPTIONS["concurrency"])
        database = sqlalchemy.Database(engine)
        return database, lambda tx, sql, values: tx.execute(text(sql % {name: f":{name}" for name in values}), values)
    from asgiref.sync import sync_to_async
    from django import setup
    from django.conf import settings

    from waljet import django

    url = urlsplit(URL)
    default = {"NAME": url.path[1:], "USER": url.username, "HOST": url.hostname, "PORT": url.port}
    settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **default}})
    setup()

    def execute(tx: Any, sql: str, values: dict[str, Any]) -> None:
        tx.cursor().execute(sql, values)

    return django.Database(), sync_to_async(execute) if IS_ASYNC else execute


database, execute = library()


def say(line: str) -> None:
    os.write(1, f"{line}\n".encode())


def data_of(event: Event) -> dict[str, Any]:
    return dataclasses.asdict(event.data) if isinstance(event.data, Order) else dict(event.data)


def begin(event: Event) -> dict[str, Any]:
    """Reports the call, and returns what the event asks for in this attempt."""
    say(f"call {event.id} {event.attempt}")
    if "WORKER_BROKEN" in os.environ:
        return {"do": "fail"}
    if event.is_last_attempt and data_of(event).get("relents"):
        return {}
    return {} if event.attempt > data_of(event).get("times", event.attempt) else data_of(event)


def call_provider(event: Event) -> None:
    with socket.create_connection(("127.0.0.1", data_of(event)["provider"])) as provider, provider.makefile() as lines:
        provider.sendall(f"{event.id}\n".encode())
        match lines.readline().split():
            case ["ok"]:
                pass
            case ["later" | "pause" as wish, seconds]:
                raise waljet.RetryLater(seconds, pause=wish == "pause")
            case _:
                raise RuntimeError("the provider has failed")


def row(event: Event, batch: int) -> dict[str, Any]:
    seen = TENANT.get() if data_of(event).get("context") else None
    if "number" in data_of(event):
        seen = str(data_of(event)["number"])
    if data_of(event).get("show"):
        fields = {field.name: getattr(event, field.name) for field in dataclasses.fields(event) if field.init}
        del fields["is_stopping"]
        seen = json.dumps(fields | {"data": event.data, "payload": event.payload.decode()}, default=str)
    origin = {"consumer": CONSUMER, "worker": os.environ["WORKER_NAME"]}
    return origin | {"event_id": event.id, "attempt": event.attempt, "batch": batch, "seen": seen}


def waits_for(key: str, orders: dict[str, Any]) -> bool:
    return key in orders and not os.path.exists(orders[key])


def close(tx: Any) -> Any:
    if ADAPTER == "sqlalchemy":
        return tx.connection().connection.driver_connection.close()
    if ADAPTER == "sqlalchemy-async":
        return tx.run_sync(lambda session: session.connection().connection.dbapi_connection.close())
    if ADAPTER == "django-async":
        return database.in_thread_of_handler(tx.close)
    return tx.close()


def misdeeds(orders: dict[str, Any], tx: Any, values: dict[str, Any]) -> list[Callable[[], Any]]:
    """Raises what the event asks for, or returns the steps whose errors the handler catches."""
    match orders.get("do"):
        case "fail":
            raise RuntimeError("told to fail")
        case "reject":
            raise waljet.Rejected("told to reject")
        case "later" if not os.path.exists(orders.get("until", "")):
            raise waljet.RetryLater(orders["after"], pause=orders.get("pause", False))
        case "unprintable":
            raise Unprintable
        case "exit":
            os._exit(9)
        case "close":
            return [lambda: close(tx)]
        case "swallow":
            return [lambda: execute(tx, "SELECT 1/0", {})]
        case "unawaited":
            return [lambda: execute(tx, "SELECT pg_sleep(0.2)", {}), lambda: execute(tx, INSERT, values)]
        case "commit" | "rollback" as deed:
            # Django refuses its own methods in an atomic block, and the transaction goes on.
            end = (lambda: execute(tx, deed, {})) if ADAPTER.startswith("django") else getattr(tx, deed)
            return [end, lambda: execute(tx, INSERT, values), lambda: execute(tx, "COMMIT", {})]
    return []


def failing_statement(orders: dict[str, Any]) -> str | None:
    statements = {
        "violate": "INSERT INTO effect (seen) VALUES (%(secret)s)",
        "miscast": "SELECT CAST(CAST(%(secret)s AS text) AS integer)",
    }
    return statements.get(orders.get("do", ""))


def take(steps: list[Callable[[], Any]]) -> None:
    for step in steps:
        with suppress(Exception):
            step()


async def take_async(steps: list[Callable[[], Any]]) -> None:
    for step in steps:
        with suppress(Exception):
            await step()


def take_in_another_thread(steps: list[Callable[[], Any]], tx: Any) -> None:
    """Returns when the first step's statement is running."""
    driver = tx.connection().connection.driver_connection if ADAPTER == "sqlalchemy" else tx
    thread = threading.Thread(target=take, args=[steps], daemon=True)
    thread.start()
    while driver.info.transaction_status.name != "ACTIVE" and thread.is_alive():
        time.sleep(0.001)


def handle(argument: Event | list[Event], tx: Any = None) -> None:
    events = argument if isinstance(argument, list) else [argument]
    for event in events:
        orders, values = begin(event), row(event, len(events))
        if "provider" in data_of(event):
            call_provider(event)
        if tx:
            execute(tx, INSERT, values)
        elif orders.get("read"):
            with event.read() as reading:
                execute(reading, INSERT if orders["read"] == "write" else "SELECT 1", values)
        if statement := failing_statement(orders):
            execute(tx, statement, {"secret": orders["secret"]})
        for timer in orders.get("timers", ()):
            options = {"key": timer.get("key"), "replace": timer.get("replace")}
            at = datetime.fromisoformat(timer["at"])
            waljet.publish(tx, "reminder.due", event.id, timer["payload"], at=at, **options)
        if "sleep" in orders:
            time.sleep(orders["sleep"])
        while orders.get("lasts") and not event.is_stopping:
            time.sleep(0.02)
        while waits_for("hold", orders) or waits_for("hang", orders):
            time.sleep(0.02)
        if orders.get("do") == "unawaited":
            take_in_another_thread(misdeeds(orders, tx, values), tx)
        else:
            take(misdeeds(orders, tx, values))
        if not tx and data_of(event).get("answer"):
            with event.transaction() as own:
                execute(own, INSERT, values)
        if orders.get("afterwards"):
            raise RuntimeError("told to fail afterwards")


unawaited: list[asyncio.Task[None]] = []


async def handle_async(argument: Event | list[Event], tx: Any = None) -> None:
    events = argument if isinstance(argument, list) else [argument]
    for event in events:
        orders, values = begin(event), row(event, len(events))
        if "provider" in data_of(event):
            await asyncio.to_thread(call_provider, event)
        if tx:
            await execute(tx, INSERT, values)
        elif orders.get("read"):
            async with event.read() as reading:
                await execute(reading, INSERT if orders["read"] == "write" else "SELECT 1", values)
        if statement := failing_statement(orders):
            await execute(tx, statement, {"secret": orders["secret"]})
        if "sleep" in orders:
            await asyncio.sleep(orders["sleep"])
        while (orders.get("lasts") and not event.is_stopping) or waits_for("hold", orders):
            await asyncio.sleep(0.02)
        while waits_for("hang", orders):
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(0.02)
        if orders.get("do") == "unawaited":
            unawaited.append(asyncio.create_task(take_async(misdeeds(orders, tx, values))))
        else:
            await take_async(misdeeds(orders, tx, values))
        if not tx and data_of(event).get("answer"):
            async with event.transaction() as own:
                await execute(own, INSERT, values)
        if orders.get("afterwards"):
            raise RuntimeError("told to fail afterwards")


@contextmanager
def wrapping(argument: Event | list[Event]) -> Iterator[None]:
    event = argument[0] if isinstance(argument, list) else argument
    if event is argument and event.tenant_id:
        TENANT.set((TENANT.get() or "") + event.tenant_id)
    try:
        yield
    except Exception:
        say(f"around {event.id}")


def wrap(argument: Event | list[Event], call: Callable[[], None]) -> None:
    with wrapping(argument):
        call()


async def wrap_async(argument: Event | list[Event], call: Callable[[], Awaitable[None]]) -> None:
    with wrapping(argument):
        await call()


def report_the_end_of_life() -> None:
    while not worker.alive():
        time.sleep(0.2)
    while worker.alive():
        time.sleep(0.2)
    say("not alive")


logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
worker = waljet.Worker(CONSUMER, database, **OPTIONS)
worker.around(wrap_async if IS_ASYNC else wrap)
for options in json.loads(os.environ["WORKER_HANDLERS"]):
    data = Order if options.pop("typed", False) else None
    worker.on(options.pop("on"), data=data, **options)(handle_async if IS_ASYNC else handle)
threading.Thread(target=report_the_end_of_life, daemon=True).start()
if "WORKER_SERVER" in os.environ:
    threading.Thread(target=socket.create_server(("127.0.0.1", 0)).accept).start()
worker.run()
