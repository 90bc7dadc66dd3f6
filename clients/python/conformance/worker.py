"""The worker program of each Python adapter. clients/conformance/README.md says what it has to do."""

import asyncio
import dataclasses
import json
import logging
import os
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "src"))

import waljet
from waljet import Event

ADAPTER, URL, CONSUMER = sys.argv[1], os.environ["DATABASE_URL"], os.environ["WORKER_CONSUMER"]
OPTIONS = json.loads(os.environ["WORKER_OPTIONS"])

INSERT = """INSERT INTO effect (consumer, event_id, worker, attempt, batch, seen)
VALUES (%(consumer)s, %(event_id)s, %(worker)s, %(attempt)s, %(batch)s, %(seen)s)"""

Execute = Callable[[Any, str, dict[str, Any]], Any]


def library() -> tuple[waljet.Adapter, Execute]:
    if ADAPTER.startswith("psycopg"):
        from waljet import psycopg

        return psycopg.Database(URL), lambda tx, sql, values: tx.execute(sql, values)
    if ADAPTER.startswith("sqlalchemy"):
        from sqlalchemy import create_engine, text
        from sqlalchemy.ext.asyncio import create_async_engine

        from waljet import sqlalchemy

        create: Any = create_async_engine if ADAPTER.endswith("async") else create_engine
        engine = create(URL.replace("://", "+psycopg://"), pool_size=OPTIONS["concurrency"])
        database = sqlalchemy.Database(engine)
        return database, lambda tx, sql, values: tx.execute(text(sql % {name: f":{name}" for name in values}), values)
    from django import setup
    from django.conf import settings

    from waljet import django

    url = urlsplit(URL)
    default = {"NAME": url.path[1:], "USER": url.username, "HOST": url.hostname, "PORT": url.port}
    settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **default}})
    setup()
    return django.Database(), lambda tx, sql, values: tx.cursor().execute(sql, values)


database, execute = library()


def begin(event: Event) -> dict[str, Any]:
    """Reports the call, and returns what the event asks for in this attempt."""
    os.write(1, f"call {event.id} {event.attempt}\n".encode())
    if "WORKER_BROKEN" in os.environ:
        return {"do": "fail"}
    return {} if event.attempt > event.data.get("times", event.attempt) else dict(event.data)


def row(event: Event, batch: int) -> dict[str, Any]:
    seen = None
    if event.data.get("show"):
        fields = {field.name: getattr(event, field.name) for field in dataclasses.fields(event) if field.init}
        seen = json.dumps(fields | {"data": event.data, "payload": event.payload.decode()}, default=str)
    origin = {"consumer": CONSUMER, "worker": os.environ["WORKER_NAME"]}
    return origin | {"event_id": event.id, "attempt": event.attempt, "batch": batch, "seen": seen}


def is_held(orders: dict[str, Any]) -> bool:
    return "hold" in orders and not os.path.exists(orders["hold"])


def misdeeds(orders: dict[str, Any], tx: Any, values: dict[str, Any]) -> list[Callable[[], Any]]:
    """Raises what the event asks for, or returns the steps whose errors the handler catches."""
    match orders.get("do"):
        case "fail":
            raise RuntimeError("told to fail")
        case "reject":
            raise waljet.Rejected("told to reject")
        case "exit":
            os._exit(9)
        case "swallow":
            return [lambda: execute(tx, "SELECT 1/0", {})]
        case "commit" | "rollback" as deed:
            # Django refuses its own methods in an atomic block, and the transaction goes on.
            end = (lambda: execute(tx, deed, {})) if ADAPTER == "django" else getattr(tx, deed)
            return [end, lambda: execute(tx, INSERT, values), lambda: execute(tx, "COMMIT", {})]
    return []


def handle(argument: Event | list[Event], tx: Any = None) -> None:
    events = argument if isinstance(argument, list) else [argument]
    for event in events:
        orders, values = begin(event), row(event, len(events))
        if tx:
            execute(tx, INSERT, values)
        if "sleep" in orders:
            time.sleep(orders["sleep"])
        while is_held(orders):
            time.sleep(0.02)
        for step in misdeeds(orders, tx, values):
            with suppress(Exception):
                step()
        if not tx and event.data.get("answer"):
            with event.transaction() as own:
                execute(own, INSERT, values)


async def handle_async(argument: Event | list[Event], tx: Any = None) -> None:
    events = argument if isinstance(argument, list) else [argument]
    for event in events:
        orders, values = begin(event), row(event, len(events))
        if tx:
            await execute(tx, INSERT, values)
        if "sleep" in orders:
            await asyncio.sleep(orders["sleep"])
        while is_held(orders):
            await asyncio.sleep(0.02)
        for step in misdeeds(orders, tx, values):
            with suppress(Exception):
                await step()
        if not tx and event.data.get("answer"):
            async with event.transaction() as own:
                await execute(own, INSERT, values)


logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
worker = waljet.Worker(CONSUMER, database, **OPTIONS)
for options in json.loads(os.environ["WORKER_HANDLERS"]):
    worker.on(options.pop("on"), **options)(handle_async if ADAPTER.endswith("async") else handle)
worker.run()
