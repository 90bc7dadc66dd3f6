"""The removal of a consumer at the moment in which a dispatcher adds it."""

import psycopg
import pytest
from rig.serve import installed

pytestmark = pytest.mark.independent


def test_a_consumer_that_is_removed_before_its_first_position_leaves_no_row() -> None:
    with installed(has_slot=True) as shop, psycopg.connect(shop.variables["DATABASE_URL"]) as other:
        serve = shop.serve([])
        serve.wait_until("to lead", serve.leads)
        other.execute("LOCK TABLE waljet.consumer_position IN SHARE MODE")
        shop.sql("SELECT waljet.add_consumer('forgotten', '{order.*}')")
        shop.wait_for_rows("pg_stat_activity WHERE wait_event = 'relation' AND query LIKE '%WITH added%'", 1)
        other.execute("DELETE FROM waljet.consumer_declaration")
        other.commit()
        # This waits for the end of the dispatcher's transaction.
        other.execute("LOCK TABLE waljet.consumer_position IN SHARE MODE")
        assert shop.count("waljet.consumer") == 0
