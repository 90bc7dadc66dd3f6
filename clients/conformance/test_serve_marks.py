"""Consumers and targets are ahead of the journal when `waljet serve` loses its store."""

import psycopg
import pytest
from rig.process import wait_for
from rig.serve import Installation, Instance, installed

PUBLISH = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload) VALUES (%s, %s, 'changed', '{}')"
WAITING = "SELECT consumer, event_id, sequence FROM waljet.consumer_event ORDER BY number"


def wait_for_positions(shop: Installation, sequence: int) -> None:
    shop.wait_for_rows(f"waljet.consumer_position WHERE done_to = {sequence}", 2)
    shop.wait_for_rows(f"waljet.delivery WHERE head = {sequence}", 1)


def discard(shop: Installation, serve: Instance, aggregate: str, *whose: str) -> None:
    shop.waljet("dead-letters", "discard", *whose, "--aggregate", aggregate, "--reason", "test", "--yes", beside=serve)


@pytest.mark.parametrize("loses_slot", [False, True])
def test_finished_dead_and_discarded_events_are_known_again(loses_slot: bool) -> None:
    with installed(has_slot=True) as shop:
        old = shop.lead()
        shop.add_target()
        shop.sql("UPDATE waljet.target SET final_statuses = '{503}'")
        shop.place(10)
        wait_for_positions(shop, 10)
        shop.wait_for_rows("waljet.checkpoint WHERE stream_sequence = 10", 1)

        shop.sql("ALTER TABLE waljet.journal_page ADD CONSTRAINT stands_still CHECK (false) NOT VALID")
        # This event is committed last, but a catch-up stores it first, and so moves all others.
        with psycopg.connect(shop.variables["DATABASE_URL"]) as slow:
            slow.execute(PUBLISH, ["user", "1"])
            shop.place(10)
            shop.check_webhooks()
            shop.target.is_down = True
            for aggregate in "dead", "discarded":
                shop.sql(PUBLISH, ["order", aggregate])
        shop.check_effects()
        shop.wait_for_rows("waljet.consumer_event WHERE dead", 4)
        shop.wait_for_rows("waljet.target_event WHERE state = 'dead' AND payload IS NOT NULL", 2)
        discard(shop, old, "order/discarded", "--consumer", "billing")
        discard(shop, old, "order/discarded", "--target", "acme")
        waiting = shop.sql(WAITING)

        old.kill()
        # One consumer has the marks of its waiting events as release 0.4.0 leaves them.
        shop.sql(
            """UPDATE waljet.consumer_done SET fingerprint = NULL, id_hash = NULL
            WHERE (consumer, sequence) IN (SELECT consumer, sequence FROM waljet.consumer_event)
              AND consumer = (SELECT id FROM waljet.consumer WHERE name = 'shipping')"""
        )
        shop.target.is_down = False
        shop.wait_for_rows("pg_replication_slots WHERE NOT active", 1)
        if loses_slot:
            shop.sql("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots")
        shop.sql("ALTER TABLE waljet.journal_page DROP CONSTRAINT stands_still")
        new = shop.lead()
        shop.place(10)
        wait_for_positions(shop, 33)
        shop.check_effects()
        repeated = shop.check_webhooks()
        assert loses_slot or repeated == 0
        assert shop.sql(WAITING) == [(consumer, event, at + loses_slot) for consumer, event, at in waiting]
        assert shop.count("waljet.consumer_done") == 0

        assert "order/dead" in shop.waljet("dead-letters", "list", "--target", "acme", beside=new)
        shop.waljet("dead-letters", "retry", "--target", "acme", "--all", "--yes", beside=new)
        wait_for("the retry", lambda: shop.sql("SELECT state FROM waljet.target_event") == [("discarded",)])
        assert len(shop.target.requests) == 31 + repeated


def test_the_marks_of_release_0_4_0_count_in_the_next_store() -> None:
    """That release notes only the sequence and the time of an event that has waited in the database."""
    with installed(has_slot=False) as shop:
        shop.sql("CREATE UNIQUE INDEX ON effect (consumer, version) WHERE aggregate = 0")
        old = shop.lead()
        # The first event waits for this row, so the position stays before the marks of the others.
        with psycopg.connect(shop.variables["DATABASE_URL"]) as obstacle, obstacle.transaction(force_rollback=True):
            obstacle.execute("INSERT INTO effect (consumer, aggregate, version) VALUES ('billing', 0, 1)")
            shop.place(3)
            shop.wait_for_rows("effect", 5)
            shop.wait_for_rows("waljet.checkpoint WHERE stream_sequence = 3", 1)
            old.kill()
            shop.sql("UPDATE waljet.consumer_done SET fingerprint = NULL, id_hash = NULL")
        shop.lead()
        shop.wait_for_rows("waljet.consumer_position WHERE done_to = 3", 2)
        shop.check_effects()


def test_a_new_consumer_finds_no_gap_in_a_store_whose_events_have_all_expired() -> None:
    with installed(has_slot=False) as shop:
        shop.variables |= {"WALJET_RETENTION__KEEP": "0s", "WALJET_RETENTION__INTERVAL": "200ms"}
        old = shop.serve([])
        old.wait_until("to lead", old.leads)
        shop.sql(PUBLISH, ["user", "1"])
        shop.wait_for_rows("waljet.journal WHERE floor = 2", 1)
        assert old.stop() == 0
        second = shop.serve([])
        second.wait_until("to lead", second.leads)
        assert second.stop() == 0

        shop.lead()
        shop.place(10)
        shop.check_effects()
