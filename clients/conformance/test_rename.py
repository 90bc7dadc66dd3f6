"""`waljet consumers rename`, while workers with the old and the new name run."""

import json
import re
import shlex
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest
from rig.consumer import Consumer, Event
from rig.fleet import working
from rig.process import wait_for
from rig.programs import Program
from rig.service import ROLE, Service

DECLARE = "SELECT waljet.add_consumer(%s, '{rename.a}', 'new')"
MARK = "SELECT waljet.first_time_exact(%s, %s)"


@pytest.fixture(autouse=True)
def without_leftovers(service: Service) -> Iterator[None]:
    yield
    service.sql("DELETE FROM waljet.consumer_declaration WHERE starts_with(name, 'renamed-')")


def rename(service: Service, old: str, new: str) -> None:
    report = json.loads(service.waljet("consumers", "rename", old, new, "--yes", "--json"))
    assert report == {"from": old, "to": new, "renamed": True}


def refusal(service: Service, *arguments: str) -> str:
    with pytest.raises(AssertionError) as failure:
        service.waljet("consumers", *arguments)
    return str(failure.value).partition("\n")[2]


def test_old_and_new_workers_share_the_events_and_the_inbox(service: Service, programs: list[Program]) -> None:
    one_of_each_language = list({program.folder: program for program in reversed(programs)}.values())
    with working(service, one_of_each_language, kinds=["plain"], inbox=True, concurrency=1, timeout=600) as fleet:
        for member in fleet.members:
            consumer, new = member.consumer, f"renamed-{member.consumer.name}"
            gate, known = consumer.gate(), Event("other")
            service.sql(MARK, [consumer.name, known.id])
            consumer.publish(running := Event("running", {"hold": str(gate)}))
            consumer.wait_for_call(running)

            rename(service, consumer.name, new)
            variables = {"WORKER_CONSUMER": new}
            consumer.start(member.program, kinds=["plain"], wait=False, variables=variables, inbox=True, start="first")
            # The old worker has no room, so only the new one can get this far.
            consumer.publish(known, other := Event("other"))
            wait_for_effect(service, new, other)
            gate.touch()
            consumer.wait_for_effects(running)

            effects = service.sql("SELECT event_id FROM effect WHERE consumer IN (%s, %s)", [consumer.name, new])
            assert sorted(effects) == sorted((event.id,) for event in consumer.published if event != known)


def wait_for_effect(service: Service, name: str, event: Event) -> None:
    query = "SELECT n FROM effect WHERE (consumer, event_id) = (%s, %s)"
    wait_for(f"an effect of {name}", lambda: service.sql(query, [name, event.id]))


def test_the_state_stays_and_commands_take_the_alias(consumer: Consumer, programs: list[Program]) -> None:
    service, old, new = consumer.service, consumer.name, f"renamed-{consumer.name}"
    worker = consumer.start(programs[0], kinds=["plain", "paused"])
    service.waljet("consumers", "bind", old, ROLE)
    service.waljet("consumers", "pause", old, f"{old}.paused")
    consumer.publish(paused := Event("a", event_type="paused"), dead := Event("b", {"do": "reject"}))
    consumer.wait_for_dead_letter(dead)
    settings = "SELECT bound_role, paused_types FROM waljet.consumer_declaration WHERE name = %s"
    assert "would be renamed" in refusal(service, "rename", old, new) and not service.sql(settings, [new])

    rename(service, old, new)
    assert service.sql(settings, [new]) == [(ROLE, [f"{old}.paused"])]
    assert dead.id in service.waljet("dead-letters", "list", "--consumer", new, "--json")
    assert "an alias needs no removal" in refusal(service, "remove", old, "--yes")
    # A rollback of the deployment starts a worker with the old name, and another dispatcher takes over.
    worker.stop()
    service.waljet("consumers", "rewind", old, "--since", "2999-01-01T00:00:00Z", "--yes")
    worker.start()
    service.waljet("consumers", "resume", old)
    consumer.wait_for_effects(paused)
    service.waljet("consumers", "bind", old, "--none")
    assert service.sql(settings, [new]) == [(None, [])]
    listed = {row["name"] for row in json.loads(service.waljet("consumers", "list", "--json"))}
    assert listed & {old, new} == {new}


def test_a_name_belongs_to_one_consumer_until_that_is_removed(service: Service) -> None:
    a, b, c, other = (f"renamed-{name}" for name in ("a", "b'", "c", "other"))
    subject = service.sql(DECLARE, [a])
    service.sql(DECLARE, [other])
    service.sql(MARK, [a, "1"])
    for old, new in (a, b), (a, b), (b, c), (c, a), (a, c):
        rename(service, old, new)
    for name in a, b, c:
        assert service.sql(DECLARE, [name]) == subject
        assert service.sql(MARK + ", waljet.check_marked(%s, '1')", [name, "1", name]) == [(False, True)]
    service.sql(MARK, [b, "2"])
    assert service.sql("SELECT waljet.forget(%s, '0')", [c]) == [(1,)]
    with pytest.raises(psycopg.Error, match="has forgotten old events"):
        service.sql("SELECT waljet.check_start(%s)", [b])

    assert "is a former name" in refusal(service, "rename", other, a, "--yes")
    assert "white space" in refusal(service, "rename", other, "blank ", "--yes")
    with pytest.raises(psycopg.Error, match="was renamed"):
        service.sql("INSERT INTO waljet.consumer (name, stream, stream_created) VALUES (%s, 'OUTBOX', 0)", [a])
    service.sql("UPDATE waljet.consumer_declaration SET declared_at = '2001-01-01' WHERE name = %s", [c])
    [removal] = re.findall("run: waljet (.*)", refusal(service, "rename", other, c, "--yes"))
    service.waljet(*shlex.split(removal))
    assert service.sql(MARK, [c, "2"]) == [(False,)]
    rename(service, other, a)
    [deletion] = re.findall("DELETE .*'", refusal(service, "rename", a, c, "--yes"))
    service.sql(deletion)
    rename(service, a, c)


@pytest.mark.parametrize("level", ["READ COMMITTED", "REPEATABLE READ"])
def test_a_worker_that_starts_during_the_rename_is_no_new_consumer(service: Service, level: str) -> None:
    old, new = f"renamed-from {level}", f"renamed-to {level}"
    subject = service.sql(DECLARE, [old])

    def wait_for_lock(statement: str) -> None:
        query = "SELECT pid FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND strpos(query, %s) > 0"
        wait_for(f"{statement} to wait", lambda: service.sql(query, [statement]))

    def declare() -> object:
        worker.execute(f"SET TRANSACTION ISOLATION LEVEL {level}".encode())
        try:
            return worker.execute(DECLARE, [old]).fetchall()
        except psycopg.errors.SerializationFailure:
            worker.rollback()
            return declare()

    url = service.postgres.url()
    with psycopg.connect(url) as worker, ThreadPoolExecutor() as threads:
        with psycopg.connect(url) as brake:
            brake.execute("SELECT FROM waljet.consumer_type WHERE name = %s FOR KEY SHARE", [old])
            renamed = threads.submit(rename, service, old, new)
            wait_for_lock("WITH declaration")
            declared = threads.submit(declare)
            wait_for_lock("add_consumer")
        assert declared.result() == subject
        worker.commit()
        renamed.result()


@pytest.mark.long
def test_a_rename_is_repeated_after_a_deadlock_with_a_backfill(service: Service) -> None:
    old, new = "renamed-before a deadlock", "renamed-after a deadlock"
    service.sql(DECLARE, [old])
    position = "SELECT id FROM waljet.consumer WHERE name = %s"
    # Otherwise the dispatcher would wait for the type's row, too, and might be the one that the server ends.
    is_checked = "SELECT 1 FROM waljet.consumer_type WHERE name = %s AND NOT needs_check"
    before = wait_for("the dispatcher", lambda: service.sql(is_checked, [old]) and service.sql(position, [old]))
    # A session looks for a deadlock only once in each wait. So the server itself takes the second lock in time.
    store_event = f"""DO $$ BEGIN
        WHILE NOT EXISTS (SELECT FROM pg_stat_activity
            WHERE query ~ 'WITH declaration' AND pg_backend_pid() = ANY (pg_blocking_pids(pid)))
        LOOP PERFORM pg_sleep(0.02), pg_stat_clear_snapshot(); END LOOP;
        PERFORM FROM waljet.consumer WHERE name = '{old}' FOR KEY SHARE;
    END $$"""
    with ThreadPoolExecutor() as threads:
        with psycopg.connect(service.postgres.url()) as backfill:
            backfill.execute("SET deadlock_timeout = '1h'; SET statement_timeout = '2min'")
            backfill.execute("SELECT FROM waljet.consumer_type WHERE name = %s FOR NO KEY UPDATE", [old])
            renamed = threads.submit(rename, service, old, new)
            backfill.execute(store_event.encode())
        renamed.result()
    assert service.sql(position, [new]) == before
