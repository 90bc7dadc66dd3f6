-- Drops all targets of webhooks, with their waiting events and dead letters. The schema stays: others may use it.

DROP VIEW waljet.target_delivery, waljet.target_status;
DROP TABLE waljet.target, waljet.delivery, waljet.target_state, waljet.target_event, waljet.target_recent, waljet.target_change;
DROP FUNCTION waljet.complete_target(), waljet.announce_target();
DROP SEQUENCE waljet.target_id;
