"""Each condition of `waljet.claim`, on its short and its general path. `./test --long mutants claim` removes them."""

from collections.abc import Iterator

import psycopg
import pytest
from rig.claims import ADD_CONSUMER, OWNER_LOCK, Session, database, sessions, ticket, value
from rig.servers import Postgres

GENERAL_CALLS = "SELECT coalesce(pg_stat_get_xact_function_calls('waljet.claim_events'::regproc), 0)"
LIMITS = "SELECT ARRAY[current_setting('statement_timeout'), current_setting('idle_in_transaction_session_timeout')]"
LOCKS = "SELECT classid, objid FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()"

# Consumer 1 has the waiting events 7 to 9, and a long job for event 9 from a former dispatcher with the lock 77. The
# neighbours have the same epoch and another one, so a statement that does not name its consumer finds their rows.
NEIGHBOURS = f"""
DELETE FROM waljet.consumer; DELETE FROM waljet.consumer_done; {ADD_CONSUMER},
    (2, 'mail', 'OUTBOX', 0, 1), (3, 'search', 'OUTBOX', 0, 2);
SELECT waljet.add_consumer('mail', ARRAY['order.*']);
UPDATE waljet.consumer_declaration SET bound_role = CASE name WHEN 'mail' THEN 'postgres' END;
INSERT INTO waljet.consumer_event (number, consumer, key, event_id, head, payload) OVERRIDING SYSTEM VALUE
SELECT n, CASE n WHEN 6 THEN 2 ELSE 1 END, n, n, '', '' FROM generate_series(6, 9) n;
INSERT INTO waljet.consumer_job (consumer, owner_lock, task, events, epoch, work_subject, terms)
SELECT 1, 77, 5, ARRAY[9], 1, waljet.work_subject(identity), '' FROM waljet.consumer_declaration WHERE name = 'billing'
"""
JOB = "1,0,77,5,31000,0,9"
MARKS = """
SELECT ARRAY(SELECT concat_ws(',', consumer, sequence, stored_at, fingerprint, id_hash) FROM waljet.consumer_done
ORDER BY 1)"""
WAITING = "SELECT ARRAY(SELECT number FROM waljet.consumer_event ORDER BY 1)"


@pytest.fixture(scope="module")
def postgres() -> Iterator[Postgres]:
    with database("WALJET_OLD_PG_BIN", "track_functions=pl") as postgres:
        yield postgres


def outcome(worker: Session, ticket: str, *, guard: bool = False) -> str | None:
    """Claims and commits. Returns the path that has accepted the ticket, or the SQLSTATE."""
    try:
        with worker.transaction():
            before = value(worker, GENERAL_CALLS)
            assert value(worker, f"SELECT waljet.claim('{ticket}', {guard})") is True
            return "general" if value(worker, GENERAL_CALLS) > before else "short"
    except psycopg.Error as error:
        return error.sqlstate


def test_only_a_valid_ticket_for_one_new_event_takes_the_short_path(postgres: Postgres) -> None:
    with sessions(postgres) as (owner, worker):
        first = ticket()
        assert outcome(worker, first, guard=True) == "WJ003"
        assert outcome(worker, first) == "short"
        mark = "SELECT concat_ws(',', sequence, stored_at, fingerprint, id_hash) FROM waljet.consumer_done"
        assert value(owner, f"{mark} ORDER BY sequence DESC") == first.partition(",-1,")[2]
        assert outcome(worker, first) == "WJ001"
        assert outcome(worker, ticket(epoch=0)) == "WJ002"
        assert outcome(worker, ticket(lock=77)) == "WJ002"
        assert outcome(worker, "no ticket") == "22023"
        without_hash = ticket().rpartition(",")[0]
        for with_missing_row in f"{ticket()},7", f"{without_hash},7":
            assert outcome(worker, with_missing_row) == "WJ001"
        assert outcome(worker, without_hash) == "general"
        worker.execute("SET default_transaction_isolation = 'repeatable read'")
        assert outcome(worker, ticket()) == "general"
        with pytest.raises(psycopg.errors.InsufficientPrivilege):
            worker.execute("SELECT waljet.claim_events(%s, false)", [ticket()])


@pytest.mark.parametrize("level", ["READ COMMITTED", "REPEATABLE READ"])
@pytest.mark.parametrize(
    ("own", "expected"),
    [
        (["0", "0"], ["31s", "31s"]),
        (["30s", "0"], ["30s", "31s"]),
        (["0", "30s"], ["31s", "30s"]),
        (["1h", "30s"], ["31s", "30s"]),
    ],
)
def test_limits_and_locks_last_for_the_transaction(
    postgres: Postgres, level: str, own: list[str], expected: list[str]
) -> None:
    with sessions(postgres) as (_, worker):
        settings = "SET statement_timeout = '{}'; SET idle_in_transaction_session_timeout = '{}'"
        worker.execute(settings.format(*own).encode())
        claimed = ticket()
        worker.execute(f"BEGIN ISOLATION LEVEL {level}; SELECT waljet.claim('{claimed}')".encode())
        assert value(worker, LIMITS) == expected
        assert set(worker.execute(LOCKS)) == {(1463897418, 1), (OWNER_LOCK >> 32, int(claimed.split(",")[3]))}
        worker.execute("COMMIT")
        assert value(worker, LIMITS) == own


@pytest.mark.parametrize("is_bound_first", [False, True])
def test_a_binding_counts_at_once(postgres: Postgres, is_bound_first: bool) -> None:
    with sessions(postgres) as (owner, worker):
        for role, expected in ("postgres", "WJ005"), ("team", "short"), ("missing", "WJ005"), (None, "short"):
            owner.execute("UPDATE waljet.consumer_declaration SET bound_role = %s", [role])
            if is_bound_first:
                owner.execute("DELETE FROM waljet.consumer;" + ADD_CONSUMER)
            assert outcome(worker, ticket()) == expected, role


@pytest.fixture
def among_neighbours(postgres: Postgres) -> Iterator[tuple[Session, Session]]:
    with sessions(postgres) as (owner, worker):
        owner.execute(NEIGHBOURS.encode())
        yield owner, worker


def ticket_for(events: str, *, epoch: int = 1, lock: int = OWNER_LOCK) -> str:
    return f"1,{epoch},{lock},1,31000,{events}"


@pytest.mark.parametrize(
    ("events", "marks", "waiting"),
    [
        pytest.param("-1,1,10,5,-5", ["1,1,10,5,-5"], [6, 7, 8, 9], id="new"),
        pytest.param("-1,1,10,5,7", ["1,1,10,5"], [6, 8, 9], id="without a hash, and waiting"),
        pytest.param("1,1,10,7", ["1,1,10"], [6, 8, 9], id="without a fingerprint, and waiting"),
        pytest.param("-2,1,2,10,20,5,6,-5,-6", ["1,1,10,5,-5", "1,2,20,6,-6"], [6, 7, 8, 9], id="batch"),
        pytest.param("0,7,8", [], [6, 9], id="waiting"),
    ],
)
def test_a_ticket_marks_exactly_its_events_once_and_only_for_their_owner(
    among_neighbours: tuple[Session, Session], events: str, marks: list[str], waiting: list[int]
) -> None:
    owner, worker = among_neighbours
    assert outcome(worker, ticket_for(events, epoch=2)) == "WJ002"
    assert outcome(worker, ticket_for(events, lock=77)) == "WJ002"
    assert outcome(worker, ticket_for(events), guard=True) == "WJ003"
    assert outcome(worker, ticket_for(events)) in ("short", "general")
    assert outcome(worker, ticket_for(events)) == "WJ001"
    assert (value(owner, MARKS), value(owner, WAITING)) == (marks, waiting)


def test_a_ticket_needs_complete_events_of_its_own_consumer(among_neighbours: tuple[Session, Session]) -> None:
    _, worker = among_neighbours
    assert outcome(worker, ticket_for("0")) == "22023"
    assert outcome(worker, ticket_for("2,1,2,10")) == "22023"
    assert outcome(worker, ticket_for("0,6")) == "WJ001"


def test_a_long_job_is_claimed_once_and_only_with_its_own_ticket(among_neighbours: tuple[Session, Session]) -> None:
    owner, worker = among_neighbours
    for other in "3,0,77,5,31000,0,9", "1,0,78,5,31000,0,9", "1,0,77,6,31000,0,9", "1,0,77,5,31000,0,8":
        assert outcome(worker, other) == "WJ002", other
    assert outcome(worker, JOB, guard=True) == "WJ003"
    with worker.transaction():
        worker.execute("SELECT waljet.claim(%s)", [JOB])
        assert set(worker.execute(LOCKS)) == {(0, 5)}
    assert outcome(worker, JOB) == "WJ001"
    assert value(owner, WAITING) == [6, 7, 8]
    # The sequence and the time of an event from the stream are no row numbers.
    owner.execute("UPDATE waljet.consumer_job SET events = '{7,8}'")
    assert outcome(worker, "1,0,77,5,31000,1,7,8") == "WJ002"


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ("consumer SET epoch = 2 WHERE id = 1", "WJ002"),
        ("consumer_job SET work_subject = 'of another database'", "WJ002"),
        (
            "consumer_job SET work_subject = waljet.work_subject(identity) FROM waljet.consumer_declaration"
            " WHERE name = 'mail'",
            "WJ002",
        ),
        ("consumer_event SET consumer = 2", "WJ001"),
    ],
)
def test_a_long_job_ends_with_its_epoch_its_subject_or_its_events(
    among_neighbours: tuple[Session, Session], change: str, expected: str
) -> None:
    owner, worker = among_neighbours
    owner.execute(f"UPDATE waljet.{change}".encode())
    assert outcome(worker, JOB) == expected


def test_a_claim_waits_for_a_takeover(among_neighbours: tuple[Session, Session]) -> None:
    owner, worker = among_neighbours
    worker.execute("SET lock_timeout = 1")
    with owner.transaction():
        owner.execute("SELECT pg_advisory_xact_lock(1463897418, 1)")
        assert outcome(worker, ticket()) == psycopg.errors.LockNotAvailable.sqlstate


@pytest.mark.parametrize("change", ["UPDATE waljet.consumer SET epoch = 3", "DELETE FROM waljet.consumer"])
def test_a_snapshot_is_too_old_only_if_its_own_consumer_has_changed(
    among_neighbours: tuple[Session, Session], change: str
) -> None:
    owner, worker = among_neighbours
    for consumer, expected in (2, "general"), (1, psycopg.errors.SerializationFailure.sqlstate):
        worker.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 'a snapshot'")
        owner.execute(f"{change} WHERE id = {consumer}".encode())
        assert outcome(worker, ticket()) == expected
        worker.execute("ROLLBACK")
