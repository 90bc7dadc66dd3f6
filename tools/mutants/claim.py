"""Removes each condition of `waljet.claim`, and of the function that has its general path."""

import re
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass

from sample import digest
from schemata import Copy

SCHEMA = "schema/consumers.sql"

# Each occurrence of a text is replaced in turn. A condition that permits becomes true, and one that refuses becomes false.
CONDITIONS = {
    "claim": {
        """ticket COLLATE "C" LIKE '%,-1,%,%,%,-%'""": "true",
        """split_part(ticket COLLATE "C", ',', 11) = ''""": "true",
        "current_setting('transaction_isolation') = 'read committed'": "true",
        "current_setting('statement_timeout') = '0'": "true",
        "current_setting('idle_in_transaction_session_timeout') = '0'": "true",
        "set_config('statement_timeout',": "concat(",
        "set_config('idle_in_transaction_session_timeout', one.time_limit_ms, true)": "one.time_limit_ms",
        "waljet.limit_transaction(one.time_limit_ms)": "true",
        "pg_try_advisory_xact_lock_shared(1463897418, one.consumer_id)": "true",
        "NOT pg_try_advisory_xact_lock_shared(one.owner_lock)": "true",
        "pg_try_advisory_xact_lock_shared((one.owner_lock >> 32)::integer, one.task)": "true",
        "c.id = one.consumer_id": "true",
        "c.epoch = one.owner_epoch": "true",
        "c.bound_role IS NULL OR": "",
        "pg_has_role(session_user, to_regrole(quote_ident(c.bound_role)), 'MEMBER')": "true",
        "ON CONFLICT DO NOTHING": "",
        "IF FOUND": "IF true",
        "IF guard": "IF false",
    },
    "claim_events": {
        """ticket COLLATE "C" !~ '[^0-9,-]'""": "true",
        "numbers[6] >= 0": "false",
        "numbers[7 + 3 * stream_count] < 0": "true",
        "waiting_count >= 0": "true",
        "stream_count + waiting_count > 0": "true",
        "waljet.check_bound_role(d.name, d.bound_role)": "true",
        "d.bound_role IS NOT NULL": "true",
        "c.id = consumer_id": "true",
        "waljet.limit_transaction(time_limit_ms::text)": "true",
        "IF stream_count = 0": "IF true",
        "(c.id, c.epoch)": "(j.consumer, c.epoch)",
        "(j.consumer, j.epoch)": "(j.consumer, c.epoch)",
        "(consumer_id, numbers[3],": "(j.consumer, numbers[3],",
        "j.owner_lock": "numbers[3]",
        "j.task": "numbers[4]",
        "j.events": "row_numbers",
        "waljet.work_subject(d.identity)": "j.work_subject",
        "d.name = c.name": "true",
        "pg_advisory_xact_lock_shared((owner_lock >> 32)::integer, task::integer)": "true",
        "e.number = ANY (row_numbers)": "true",
        "e.consumer + 0 = consumer_id": "true",
        "deleted < waiting_count": "false",
        "IF guard": "IF false",
        "pg_try_advisory_xact_lock_shared(1463897418, consumer_id)": "true",
        "pg_advisory_xact_lock_shared(1463897418, consumer_id)": "true",
        "NOT pg_try_advisory_xact_lock_shared(owner_lock)": "true",
        "pg_try_advisory_xact_lock_shared((owner_lock >> 32)::integer, task::integer)": "true",
        "current_setting('transaction_isolation') <> 'read committed'": "false",
        "ON CONFLICT (id) DO NOTHING": "",
        "IF FOUND": "IF false",
        "IF stream_count = 1": "IF true",
        "IF stream_count > 1": "IF true",
        "c.epoch = owner_epoch": "true",
        "ON CONFLICT DO NOTHING": "",
        "IF waiting_count > 0": "IF true",
        "inserted = stream_count": "true",
        "deleted = waiting_count": "true",
    },
}


@dataclass(frozen=True)
class Removal:
    id: str
    name: str
    schema: str


def removals(schema: str) -> Iterator[Removal]:
    for function, conditions in CONDITIONS.items():
        start = schema.index(f"CREATE OR REPLACE FUNCTION waljet.{function}(")
        for condition, replacement in conditions.items():
            places = list(re.compile(re.escape(condition)).finditer(schema, start, schema.index("\n$$;", start)))
            assert places, f"waljet.{function} no longer has {condition}"
            for number, place in enumerate(places):
                line = schema.count("\n", 0, place.start()) + 1
                name = f"{SCHEMA}:{line}: replace {condition} with {replacement or 'nothing'} in {function}"
                yield Removal(digest(function, condition, number), name, schema[: place.start()] + replacement + schema[place.end() :])


def judge(copy: Copy, schema: str) -> tuple[str, str]:
    """Returns the outcome and its reason."""
    (copy.folder / SCHEMA).write_text(schema)
    command = ["clients/conformance/run", "conformance/test_claim.py", "--exitfirst", "--quiet", "--tb=line", "-rfE"]
    ran = subprocess.run(command, cwd=copy.folder, stdout=subprocess.PIPE, text=True)
    if ran.returncode == 0:
        return "survived", "test_claim.py passes"
    if failure := re.search(r"(?m)^FAILED \S+?::(.*)", ran.stdout):
        # A run that was suspended for long ends like this, too, so it proves nothing about the mutant.
        return "timeout" if "from pytest-timeout" in ran.stdout else "caught", failure[1]
    sys.exit(f"{ran.stdout}mutants: the tests of waljet.claim could not run")
