"""The database answers so slowly that the dispatcher's periodic queries alone would keep its session busy."""

from contextlib import closing

import pytest
from rig.load import repeating
from rig.proxy import Proxy
from rig.serve import WORKER, installed

# The first has to be stored behind a dead letter. For the second, the dispatcher has to read the declared types.
OTHER_EVENTS = """INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
    VALUES ('order', 'dead', 'changed', '{}'), ('page', 'home', 'viewed', '{}')"""


@pytest.mark.long
def test_the_later_events_of_an_aggregate_still_start() -> None:
    with installed(has_slot=True) as shop, closing(Proxy(shop.postgres.port)) as proxy:
        direct = shop.variables["DATABASE_URL"]
        delayed = direct.replace(str(shop.postgres.port), str(proxy.port))
        serve = shop.serve(("--", "env", f"DATABASE_URL={direct}", *WORKER), DATABASE_URL=delayed)
        serve.wait_until("to lead", serve.leads)
        shop.place(10)
        shop.check_effects()
        epochs = shop.sql("SELECT sum(epoch) FROM waljet.consumer")

        proxy.delay = 0.4
        with repeating(direct, lambda connection, _: connection.execute(OTHER_EVENTS), pause=0.3):
            shop.place(50)
            # Each version takes several slow queries.
            for version in range(2, 7):
                shop.wait_for_rows(f"effect WHERE version = {version}", 20)
            shop.check_effects()
        assert shop.sql("SELECT sum(epoch) FROM waljet.consumer") == epochs, "only takeovers have moved the events on"
