"""Go's drivers close the connection of a statement whose context ends, and each reports a lost connection differently.

The orders `query`, `within` and `then` exist only in the worker for Go: it runs that statement with a time limit of its
own. With the error, it does what `then` says: `return` it, run another `query`, or by default go on to follow `do`.
With `in_loop`, the statement gets one parameter, and is sent while the rows of another one are being read.
"""

from collections.abc import Iterator
from contextlib import closing

import pytest
from rig.consumer import Consumer, Event
from rig.process import wait_for
from rig.programs import Program, registered
from rig.service import ROLE, Service

ATTEMPTS = 2
TOO_SLOW = {"query": "SELECT pg_sleep(5)", "within": 0.3}

# These share one program, so `./test` has to build nothing for them.
CHEAP = ("go-pgx", "go-sql", "go-sql-pool")
ALL = [name for name in registered() if name.startswith("go-")]


@pytest.fixture(scope="module", params=[pytest.param(n, marks=[pytest.mark.long] * (n not in CHEAP)) for n in ALL])
def driver(request: pytest.FixtureRequest) -> Program:
    program = registered()[request.param]
    if obstacle := program.obstacle():
        pytest.skip(f"{program.name}: {obstacle}")
    return program


@pytest.fixture(scope="module")
def shared(service: Service, driver: Program) -> Iterator[Consumer]:
    with closing(Consumer(service, "driver")) as consumer:
        consumer.start(driver, attempts=ATTEMPTS, concurrency=5)
        yield consumer


def test_a_connection_that_the_handler_breaks_is_no_outage(shared: Consumer) -> None:
    rejects = Event("rejects", TOO_SLOW | {"do": "reject"})
    waits = Event("waits", TOO_SLOW | {"do": "later", "after": 3600})
    failures = [
        Event("returns", TOO_SLOW | {"then": "return"}),
        Event("has its own error", TOO_SLOW | {"do": "fail"}),
        Event("queries again", TOO_SLOW | {"then": "query"}),
        Event("ignores the error", TOO_SLOW),
    ]
    shared.publish(rejects, waits, *failures)
    for event in rejects, *failures:
        shared.wait_for_dead_letter(event)
    calls = shared.calls()
    assert [calls[event.id] for event in (rejects, waits, *failures)] == [1, 1] + [ATTEMPTS] * len(failures)
    assert shared.effects(rejects, waits, *failures) == []
    assert "outcome=interrupted" not in shared.workers[0].log.read_text()


def test_a_statement_inside_a_loop_over_rows_uses_up_the_attempts(shared: Consumer, driver: Program) -> None:
    if not driver.name.startswith("go-sql") or driver.name == "go-sqlx":
        pytest.skip("the order needs a *sql.Tx")
    in_loop = {"query": "SELECT $1::boolean", "in_loop": True}
    endings = {"then": "return"}, {"then": "query"}, {"do": "fail"}
    shared.publish(*(events := [Event(f"loop {n}", in_loop | ending) for n, ending in enumerate(endings)]))
    for event in events:
        shared.wait_for_dead_letter(event)
        assert shared.calls()[event.id] == ATTEMPTS


def test_a_connection_that_the_server_ends_during_a_statement_is_no_attempt(shared: Consumer, service: Service) -> None:
    event = Event("cut", {"query": "SELECT pg_advisory_xact_lock(7)", "then": "return"})
    service.sql("SELECT pg_advisory_lock(7)")
    shared.publish(event)
    waiting = "SELECT pid FROM pg_locks WHERE locktype = 'advisory' AND objid = 7 AND NOT granted"
    [(backend,)] = wait_for("the statement", lambda: service.sql(waiting))
    service.sql("SELECT pg_terminate_backend(%s, 60000)", [backend])
    service.sql("SELECT pg_advisory_unlock(7)")
    assert shared.wait_for_effects(event)[0].attempt == 1
    assert shared.calls()[event.id] == 2


def test_a_conflict_is_no_attempt(shared: Consumer, service: Service) -> None:
    tries = f'"tries of {shared.name}"'
    service.sql(f"CREATE SEQUENCE {tries}; GRANT USAGE ON {tries} TO {ROLE}")
    conflict = f"DO $$BEGIN IF nextval('{tries}') <= {ATTEMPTS} THEN RAISE serialization_failure; END IF; END$$"
    shared.publish(event := Event("conflict", {"query": conflict, "then": "return"}))
    assert shared.wait_for_effects(event)[0].attempt == 1
    assert shared.calls()[event.id] == ATTEMPTS + 1
