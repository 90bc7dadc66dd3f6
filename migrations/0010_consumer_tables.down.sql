-- Drops the positions, waiting events and dead letters of all consumers of the crate. Each then begins as a new one.

DROP FUNCTION waljet.begin_event(integer, bigint, bigint, bigint, integer);
DROP TABLE waljet.consumer_discarded, waljet.consumer_event, waljet.consumer_done, waljet.consumer_position,
    waljet.consumer;
