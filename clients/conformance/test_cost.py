"""What one event costs the database. These tests count, since times depend on what else the machine does."""

import itertools
import re
import shutil
import signal
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path

import pytest
from rig.claims import Session, database, sessions, ticket, value
from rig.consumer import Consumer, Event
from rig.process import Process, server_user
from rig.programs import registered
from rig.service import ROLE

# The requests of a transaction. Each takes one round trip.
EFFECT = "INSERT INTO effect"
CLAIM = "SELECT waljet.claim('TICKET', true)"
ALONE = ["BEGIN", EFFECT, "COMMIT"]
WITH_CLAIM = [f"BEGIN; {CLAIM}", EFFECT, "CLOSE waljet_guard; COMMIT"]
# The drivers for Rust do not notice a handler's ROLLBACK, so the crate makes the session read-only meanwhile.
# sqlx insists on sending the COMMIT itself.
IN_RUST = [
    f"BEGIN; SET default_transaction_read_only = on; COMMIT AND CHAIN; {CLAIM}",
    EFFECT,
    "CLOSE waljet_guard; RESET default_transaction_read_only;",
    "COMMIT",
]
LIBRARIES = {"psycopg": WITH_CLAIM, "pg": WITH_CLAIM, "go-pgx": WITH_CLAIM, "sqlx": IN_RUST}

# Only a ticket of this form takes the short path of the claim.
SINGLE_TICKET = r"E?'(\d+,){5}-1,\d+,\d+,-?\d+,-\d+'"
COUNTED_EVENTS = 50


def requests_of_events(log: str) -> list[list[str]]:
    """Returns what each session has sent from one claim to the next."""
    sent = defaultdict(list)
    for session, request in re.findall(r"\[(\d+)\] LOG:  (?:statement|execute [^:]*): \s*(.*)", log):
        request = re.sub(SINGLE_TICKET, "'TICKET'", re.sub("; *", "; ", request)).strip()
        sent[session].append(EFFECT if request.startswith(EFFECT) else request)
    return [
        requests[start:end]
        for requests in sent.values()
        for start, end in itertools.pairwise(n for n, request in enumerate(requests) if "waljet.claim" in request)
    ]


@pytest.mark.parametrize("library", LIBRARIES)
def test_a_library_sends_only_these_statements_for_an_event(consumer: Consumer, library: str) -> None:
    program, service = registered()[library], consumer.service
    if obstacle := program.obstacle():
        pytest.skip(f"{library}: {obstacle}")
    log = service.folder / "postgres.log"
    start = log.stat().st_size
    service.sql(f"ALTER ROLE {ROLE} SET log_statement = 'all'")
    try:
        consumer.start(program, kinds=["plain"], concurrency=1)
        consumer.publish(*(Event(str(n)) for n in range(20)))
        consumer.wait_for_effects(*consumer.published)
    finally:
        service.sql(f"ALTER ROLE {ROLE} RESET log_statement")
    # Not each event: after a pause, a pool tests its connection, and a worker declares its consumer again.
    assert LIBRARIES[library] in requests_of_events(log.read_bytes()[start:].decode(errors="replace"))


def transact(worker: Session, requests: Sequence[str]) -> None:
    for request in requests:
        if request == EFFECT:
            worker.execute("INSERT INTO effect (aggregate, number) VALUES (%s, %s)", ["order-1", "100000"])
        else:
            worker.execute(request.replace("TICKET", ticket()).encode())


def test_a_claim_writes_only_its_mark_to_the_wal() -> None:
    with database("WALJET_PG_BIN") as postgres, sessions(postgres) as (owner, worker):

        def written(requests: Sequence[str]) -> int:
            before = value(owner, "SELECT pg_current_wal_insert_lsn()")
            transact(worker, requests)
            return int(value(owner, f"SELECT pg_current_wal_insert_lsn() - '{before}'"))

        # The least of several, because new pages and the server's own records come in between.
        alone, *claimed = (min(written(requests) for _ in range(10)) for requests in (ALONE, WITH_CLAIM, IN_RUST))
        assert 0 < max(claimed) - alone <= 224


@pytest.mark.long
@pytest.mark.skipif(not shutil.which("valgrind"), reason="there is no valgrind")
@pytest.mark.parametrize("binaries", ["WALJET_PG_BIN", "WALJET_OLD_PG_BIN"])
def test_an_event_costs_postgres_a_limited_number_of_instructions(binaries: str) -> None:
    with database(binaries) as postgres:
        with sessions(postgres) as (owner, _):
            data = Path(value(owner, "SHOW data_directory"))
        postgres.stop()
        # At each call of pg_sleep, a session writes what it has counted since the last one to a numbered file.
        valgrind = ["valgrind", "--tool=callgrind", "--dump-before=pg_sleep", f"--callgrind-out-file={data}/count.%p"]
        settings = [f"--port={postgres.port}", "--unix_socket_directories=", "--wal_level=logical", "--autovacuum=off"]
        command = [*valgrind, f"{postgres.binaries}/postgres", "-D", str(data), "--fsync=off", *settings]
        server = Process(data.with_name("valgrind"), command, user=server_user())
        try:
            server.wait_until("to accept connections", lambda: "ready to accept" in server.log.read_text())
            with sessions(postgres) as (owner, worker):
                files = (data / f"count.{worker.info.backend_pid}.{n}" for n in itertools.count(1))

                def count(requests: Sequence[str], events: int) -> int:
                    for _ in range(events):
                        transact(worker, requests)
                    worker.execute("SELECT pg_sleep(0)")
                    return int(re.findall(r"summary: (\d+)", next(files).read_text())[0])

                def cost(requests: Sequence[str]) -> float:
                    # The first events fill the session's caches.
                    count(requests, 10)
                    return (count(requests, COUNTED_EVENTS) - count(requests, 0)) / COUNTED_EVENTS

                alone, claimed, in_rust = map(cost, (ALONE, WITH_CLAIM, IN_RUST))
        finally:
            server.signal(signal.SIGQUIT)
            server.wait()
    print(f"the effect alone: {alone:,.0f} instructions; with its claim: {claimed:,.0f}; in Rust: {in_rust:,.0f}")
    assert claimed <= 2.9 * alone
    assert in_rust <= 3.3 * alone
