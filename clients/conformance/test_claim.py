"""The short path of `waljet.claim` makes the same checks as the general one."""

from collections.abc import Iterator

import psycopg
import pytest
from rig.claims import ADD_CONSUMER, OWNER_LOCK, Session, database, sessions, ticket, value
from rig.servers import Postgres

GENERAL_CALLS = "SELECT coalesce(pg_stat_get_xact_function_calls('waljet.claim_events'::regproc), 0)"
LIMITS = "SELECT ARRAY[current_setting('statement_timeout'), current_setting('idle_in_transaction_session_timeout')]"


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
    ("own", "expected"), [(["0", "0"], ["31s", "31s"]), (["30s", "0"], ["30s", "31s"]), (["1h", "30s"], ["31s", "30s"])]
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
        locks = "SELECT classid, objid FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()"
        assert set(worker.execute(locks)) == {(1463897418, 1), (OWNER_LOCK >> 32, int(claimed.split(",")[3]))}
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
