"""Replacing a poller: the guide's side-by-side setup, and the warnings of `config detect` and `init`.

integration/tests/migration/poller.rs follows the guide's sections "Switch" and "Switch back".
"""

import json
import re
import textwrap
from collections.abc import Iterator

import pytest
from rig.pages import block_of
from rig.poller import Team, number_of, team_with_poller
from rig.process import wait_for

GUIDE = "../docs/relay/migrate-from-a-poller.md"
UNSENT = "published_at IS NULL"


@pytest.fixture
def team() -> Iterator[Team]:
    """The poller has sent three events, and is stopped."""
    with team_with_poller() as team:
        for _ in range(3):
            team.write()
        with team.polling():
            wait_for("the poller", lambda: not team.count(UNSENT))
        yield team


def shown(containing: str, language: str = "sh") -> str:
    return textwrap.dedent(block_of(GUIDE, containing, language)).strip()


def warnings(output: str) -> str:
    return "\n".join(line for line in output.splitlines() if line.startswith("warning:"))


def next_commands(team: Team, flags: str = "") -> list[str]:
    """Writes the configuration, and returns the commands that `detect` prints."""
    team.run(f"waljet config detect --json {flags} > detected.json")
    report = json.loads((team.folder / "detected.json").read_text())
    (team.folder / "waljet.toml").write_text(report["config"])
    return [step for step in report["next"] if not step.startswith("#")]


def start_side_by_side(team: Team) -> str:
    """Follows the guide up to the start of the relay, and returns the command for that."""
    team.run(shown("config detect"))
    team.sql(shown("ADD COLUMN", "sql"))
    with (team.folder / "waljet.toml").open("a") as file:
        print("", shown("route.rules", "toml"), sep="\n", file=file)
    init, run = shown("waljet init --skip-existing\n").splitlines()
    team.run(init)
    return run


def test_before_the_switch_detect_says_that_an_update_publishes_nothing_and_verify_passes(team: Team) -> None:
    assert re.search(r"(?m)^note: .*an UPDATE publishes nothing.*upsert", team.run(shown("config detect")))
    team.sql("UPDATE outbox SET created_at = created_at - interval '5 min'")
    team.run(shown("waljet verify"))


def test_side_by_side_each_row_is_published_once_and_none_early(team: Team) -> None:
    tomorrow = team.write("1 day")
    with team.polling():
        with team.writing("0s", "0s", "1s"):
            relay = team.start(start_side_by_side(team))
            team.wait_for_slot(active=True)
            team.wait_for_more("true")
            team.sql(shown("CREATE TRIGGER", "sql"))
            team.wait_for_more("for_waljet")
            team.run(shown("--no-follow"))

            relay.kill()
            team.wait_for_more("for_waljet")
            team.wait_for_slot(active=False)
            relay.start()
            team.wait_for_slot(active=True)
            team.run(shown("--no-follow"))

            relay.kill()
            team.wait_for_more("for_waljet")
            team.wait_for_slot(active=False)
            team.sql("SELECT pg_drop_replication_slot('waljet')")
            team.wait_for_more("for_waljet")
            team.run("waljet repair --yes")
            team.wait_for_slot(active=False)
            relay.start()
            team.wait_for_slot(active=True)
            team.wait_for_more("for_waljet")

            team.sql(shown("DROP TRIGGER", "sql"))
            team.run(shown("--no-follow"))
            assert relay.stop() == 0
            team.wait_for_slot(active=False)
            team.run("waljet slot drop --yes")
            team.wait_for_more("true")
        wait_for("the poller", lambda: team.count(UNSENT) == 1)

    messages, due = team.messages(), team.due_times()
    assert sorted(map(number_of, messages)) == sorted(due.keys() - {tomorrow})
    assert [message for message in messages if not message.time or message.time < due[number_of(message)]] == []
    by_waljet = {number_of(message) for message in messages if "Waljet-Position" in (message.headers or {})}
    assert by_waljet == {number for (number,) in team.sql("SELECT (payload->'n')::int FROM outbox WHERE for_waljet")}


def test_side_by_side_the_poller_takes_back_the_rows_of_a_relay_that_cannot_run(team: Team) -> None:
    start_side_by_side(team)
    team.sql(shown("CREATE TRIGGER", "sql"))
    stranded = team.write()
    assert not team.count(UNSENT)
    team.sql(shown("DROP TRIGGER", "sql"))
    team.sql(shown("SET published_at = NULL", "sql"))
    with team.polling():
        wait_for("the poller", lambda: not team.count(UNSENT))
    assert team.published() == [1, 2, 3, stranded]


def test_detect_proposes_no_backfill_while_unsent_rows_are_due_later(team: Team) -> None:
    team.sql("ALTER TABLE outbox ADD next_retry timestamp; UPDATE outbox SET available_at = now() + interval '1 day'")
    team.write()
    assert f"waljet init --backfill --where '{UNSENT}'" in next_commands(team), "only sent rows are due later"

    team.write("1 day")
    team.write("1 day")
    team.sql(f"UPDATE outbox SET next_retry = now() + interval '1 day' WHERE {UNSENT}")
    output = team.run("waljet config detect > waljet.toml")
    assert re.search(r'2 unsent rows .*"available_at".*side by side', warnings(output)), output
    assert re.search(r'3 unsent rows .*"next_retry"', warnings(output)), output
    assert "--where" not in output and "waljet init" not in output and "stop your" not in output, output


@pytest.mark.parametrize(
    ("change", "condition", "warning"),
    [
        ("", f"{UNSENT} AND available_at <= now() -- the poller's", "2 rows of public.outbox that are not marked as"),
        (
            "DELETE FROM outbox WHERE published_at IS NOT NULL; ALTER TABLE outbox DROP published_at",
            "available_at <= now()",
            "2 rows of public.outbox that are due later",
        ),
    ],
    ids=["mark", "no mark"],
)
def test_a_backfill_warns_of_excluded_unsent_rows_and_its_hint_publishes_them(
    team: Team, change: str, condition: str, warning: str
) -> None:
    team.run(shown("config detect"))
    for due_in in "0s", "1 day", "1 day":
        team.write(due_in)
    team.sql(change)
    output = team.run(f'waljet init --backfill --where "{condition}"')
    assert warning in warnings(output) and "waljet does not delay rows" in warnings(output), output
    assert team.published() == [1, 2, 3, 4]

    hint = re.search(r"start the relay: .* with (waljet slot .*), then (waljet init .*)", output)
    assert hint, output
    team.run(hint[1])
    assert "--where" not in warnings(team.run(hint[2]))
    assert team.published() == [1, 2, 3, 4, 5, 6]


def test_a_backfill_says_so_if_it_cannot_tell_which_excluded_rows_were_sent(team: Team) -> None:
    team.run(shown("config detect"))
    team.sql("ALTER TABLE outbox DROP published_at, ADD state int DEFAULT 0; UPDATE outbox SET state = 2")
    output = team.run("waljet init --backfill --where 'state = 0'")
    assert 'cannot tell which values of "state"' in warnings(output), output


def test_detect_first_proposes_each_other_slot_and_its_steps_keep_the_events_of_deleted_rows(team: Team) -> None:
    team.sql("CREATE PUBLICATION everything FOR ALL TABLES")
    for slot in "audit", "old_relay":
        team.sql(f"SELECT pg_create_logical_replication_slot('{slot}', 'pgoutput')")
    team.sql("SELECT pg_create_physical_replication_slot('standby')")
    in_slot = team.write()
    team.sql(f"DELETE FROM outbox WHERE {UNSENT}")

    # A misspelled name must not hide the slots either.
    for flags in "", "--slot old_rely":
        output = team.run(f"waljet config detect {flags}")
        assert re.search(r'"old_relay" may hold the only copy.*never take the slot of', warnings(output)), output
        assert '"standby"' not in output
    steps = next_commands(team, "--table outbox")
    detect = "waljet config detect --table public.outbox --slot"
    assert steps[:2] == [f"{detect} audit", f"{detect} old_relay"]

    *_, init, run = steps = next_commands(team, steps[1].removeprefix("waljet config detect"))
    assert not any("config detect" in step for step in steps), steps
    # The other slot could be that of a subscriber of all tables.
    team.sql("SELECT pg_drop_replication_slot('audit')")
    team.run(init)
    team.start(run).wait_until("to publish the deleted row", lambda: team.published() == [1, 2, 3, in_slot])
