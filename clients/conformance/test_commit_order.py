"""With polling, transactions that lock the same row are published in commit order. All libraries run at once."""

import contextlib

from rig.consumer import Event
from rig.fleet import working
from rig.process import wait_for
from rig.programs import Program
from rig.servers import temporary_folder
from rig.service import ROLE, Service, Setup

GATE = 1
ROUNDS = "hashtextextended('waljet.round of waljet', 0)"

# Each consumer has a product. The effect of a cause lets the handler's transaction publish a price before it updates
# the row, with no other privilege than a service has.
TABLES = f"""
CREATE TABLE product (name text PRIMARY KEY, cause text, price text);
CREATE FUNCTION set_price(item text, event uuid, is_slow boolean) RETURNS void LANGUAGE sql AS $$
    INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type, payload)
    VALUES (event, item, 'product', 'plain', '{{}}');
    SELECT pg_advisory_xact_lock_shared({GATE}) WHERE is_slow;
    UPDATE product SET price = event WHERE name = item
$$;
CREATE FUNCTION follow_cause() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    PERFORM set_price(name, gen_random_uuid(), true) FROM product WHERE cause = NEW.event_id;
    RETURN NEW;
END $$;
CREATE TRIGGER follow_cause BEFORE INSERT ON effect FOR EACH ROW EXECUTE FUNCTION follow_cause();
GRANT INSERT ON outbox TO {ROLE};
GRANT SELECT, UPDATE ON product TO {ROLE};
"""


def test_the_last_event_has_the_price_of_the_last_commit(libraries: list[Program]) -> None:
    with temporary_folder() as folder, contextlib.ExitStack() as cleanup:
        service = Service(folder, Setup(), cleanup, WALJET_POSTGRES__SOURCE="poll")
        service.sql(TABLES)
        fleet, cause = cleanup.enter_context(working(service, libraries)), Event("cause")
        for consumer in (member.consumer for member in fleet.members):
            service.sql("INSERT INTO product VALUES (%s, %s)", [consumer.name, cause.copy_for(consumer).id])
        service.sql(f"SELECT pg_advisory_lock({GATE})")
        fleet.publish(cause)
        waiting = f"SELECT 1 FROM pg_locks WHERE locktype = 'advisory' AND objid = {GATE} AND NOT granted"
        wait_for("the handlers to publish", lambda: len(service.sql(waiting)) == len(libraries))

        # Both commits of each product get into one round.
        service.sql(f"SELECT pg_advisory_lock({ROUNDS})")
        service.sql("SELECT set_price(name, gen_random_uuid(), false) FROM product")
        service.sql(f"SELECT pg_advisory_unlock({GATE})")
        fleet.wait_for_effects(cause)
        service.sql("SELECT pg_advisory_unlock_all()")

        fleet.wait_until("to handle both prices", lambda member: len(member.consumer.effects()) == 4)
        prices = dict(service.sql("SELECT name, price FROM product"))
        last = {member.consumer.name: member.consumer.effects()[-1].event_id for member in fleet.members}
        assert last == prices
