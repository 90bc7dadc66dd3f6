"""The database fails over beneath a running `waljet serve`, whose built-in store must not overrule it."""

import psycopg
import pytest
from rig.serve import installed
from rig.servers import Postgres


@pytest.mark.parametrize(
    ("source", "lost", "is_killed"),
    [
        ("polling", 15, False),
        ("slot", 15, True),
        pytest.param("slot", 0, False, marks=pytest.mark.long),
        pytest.param("polling", 0, False, marks=pytest.mark.long),
        pytest.param("slot", 15, False, marks=pytest.mark.long),
        pytest.param("polling", 15, True, marks=pytest.mark.long),
    ],
)
def test_each_event_of_the_new_primary_takes_effect_once_and_no_other(source: str, lost: int, is_killed: bool) -> None:
    with installed(has_slot=source == "slot") as shop:
        primary, level = shop.postgres, f"wal_level={shop.sql('SHOW wal_level')[0][0]}"
        standby = Postgres(shop.folder, primary.binaries, level, primary=primary.url())
        try:
            hosts = f"127.0.0.1:{primary.port},127.0.0.1:{standby.port}"
            shop.variables["DATABASE_URL"] = f"postgresql://shop@{hosts}/shop?target_session_attrs=read-write"
            serve = shop.lead()
            shop.place(10)
            shop.wait_for_rows("waljet.checkpoint WHERE stream_sequence = 10", 1)

            # Under load, effects are always ahead of the journal. Here, the old primary refuses further pages.
            is_standby = f"current_setting('port') = '{standby.port}'"
            shop.sql(f"ALTER TABLE waljet.journal_page ADD CHECK ({is_standby}) NOT VALID")
            shop.place(10)
            shop.check_effects()
            [(end,)] = shop.sql("SELECT pg_current_wal_lsn()::text")
            with psycopg.connect(standby.url(), autocommit=True) as connection:
                has_all = "SELECT 1 WHERE pg_last_wal_replay_lsn() >= %s::pg_lsn"
                serve.wait_until("to be replicated", lambda: connection.execute(has_all, [end]).fetchone())
            standby.stop()
            shop.place(lost)
            shop.check_effects()

            primary.crash()
            if is_killed:
                serve.kill()
            standby.start()
            with psycopg.connect(standby.url(), autocommit=True) as connection:
                connection.execute("SELECT pg_promote()")
            if is_killed:
                serve = shop.lead()
            shop.place(5)
            shop.wait_for_rows("waljet.checkpoint WHERE stream_sequence >= 25", 1)
            shop.check_effects()
            assert serve.stored() == 25
        finally:
            standby.crash()
