"""The option `stream`. The conformance suite has the real functions of the database, and a real dispatcher."""

import asyncio
import contextlib

import psycopg
import pytest
from rig.dispatcher import Notes, until
from rig.pages import block_of

import waljet
import waljet.psycopg
import waljet.sqlalchemy
from waljet import _session

MESSAGE = "told to refuse; to mend it: waljet consumers"

# In an outdated schema, the function has no parameter for the stream.
WITHOUT_STREAMS = """CREATE SCHEMA waljet;
CREATE FUNCTION waljet.add_consumer(text, text[], text, integer) RETURNS text LANGUAGE sql RETURN 'work.first'"""

# The name of the stream is the code of the error.
REFUSING = f"""CREATE SCHEMA waljet;
CREATE FUNCTION waljet.add_consumer(text, text[], text, integer, text, text[]) RETURNS text LANGUAGE plpgsql
AS $$ BEGIN RAISE '{MESSAGE}' USING ERRCODE = $5; END $$"""


def tracking(database: waljet.Adapter, nats_url: str, stream: str, *, asynchronous: bool = False) -> waljet.Worker:
    async def track(event, tx) -> None:
        pass

    worker = waljet.Worker("tracking", database, stream=stream, nats=nats_url)
    worker.on("shipment.*")(track if asynchronous else lambda event, tx: None)
    return worker


@pytest.mark.parametrize("name", ["", "a b", "a\n", "a\u00a0", "a\x7f", *".*>/\\", "ü" * 128, 7, ["A"]])
def test_what_cannot_be_the_name_of_a_stream_is_refused(name: str) -> None:
    with pytest.raises(ValueError, match="^stream is "):
        waljet.Worker("tracking", Notes(), stream=name)


def test_an_outdated_schema_is_refused_with_the_command_that_helps(empty_url: str, nats_url: str) -> None:
    with psycopg.connect(empty_url) as connection:
        connection.execute(WITHOUT_STREAMS)
    with pytest.raises(waljet.WorkerError, match=r"hint: .* waljet init --consumer"):
        tracking(waljet.psycopg.Database(empty_url), nats_url, "it's-" + "ü" * 125).run()


@pytest.mark.parametrize(
    ("library", "driver", "asynchronous"),
    [(waljet.psycopg, "", False), (waljet.psycopg, "", True), (waljet.sqlalchemy, "+asyncpg", True)],
)
def test_a_refusal_of_the_database_ends_the_worker_with_its_message(
    empty_url: str, nats_url: str, library, driver: str, asynchronous: bool
) -> None:
    with psycopg.connect(empty_url) as connection:
        connection.execute(REFUSING)
    for code, hint in ("WJ004", "option stream"), ("WJ005", "role"), ("WJ006", "remove"):
        database = library.Database(empty_url.replace("://", f"{driver}://"))
        with pytest.raises(waljet.WorkerError, match=f"^tracking: .*{MESSAGE}.*\nhint: .*{hint}"):
            tracking(database, nats_url, code, asynchronous=asynchronous).run()


def test_a_worker_names_the_stream_without_a_dispatcher_and_outlasts_a_later_refusal(
    nats_url: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    class Moved(Notes):
        refusals = 0

        def execute(self, tx: list[str], sql: str) -> str:
            if "add_consumer" in sql and "no dispatcher" in caplog.text:
                self.refusals += 1
                raise psycopg.errors.DatabaseError(MESSAGE) from type("Cause", (Exception,), {"sqlstate": "WJ004"})()
            return super().execute(tx, sql)

    monkeypatch.setattr(_session, "SILENCE", 0.05)
    monkeypatch.setattr(_session, "DECLARE_EVERY", 0.02)
    worker = tracking(database := Moved(), nats_url, "SHIPPING")

    async def play() -> None:
        async with worker.running():
            await until(lambda: database.refusals > 3)
            assert worker.alive()

    asyncio.run(play())
    assert 'no dispatcher answers for stream "SHIPPING"; the stream has to exist' in caplog.text
    assert caplog.text.count(MESSAGE) == 1


def test_the_unit_test_of_the_page_plays_the_other_service(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DATABASE_URL", url)
    page: dict = {}
    workers = block_of("../docs/reference/recipes.md", "waljet.run(")
    exec(workers.replace("waljet.run(tracking, billing)", ""), page)
    exec(block_of("../docs/reference/recipes.md", "Outbox("), page)
    with contextlib.closing(psycopg.connect(url)) as tx:
        tx.execute("CREATE TABLE shipped (order_id text)")
        page["test_a_shipment_is_noted"](tx)
