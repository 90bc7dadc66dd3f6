-- The consumers of a copy forget the original's stream and its events.

TRUNCATE waljet.consumer_event, waljet.consumer_discarded, waljet.consumer_done, waljet.consumer_dispatch;

-- A consumer of workers is paused, and begins like one that is declared now. With a new identity, its workers get
-- another subject than those of the original. No backfill reaches an event from before the copy.
UPDATE waljet.consumer_declaration
SET consumer = NULL, identity = gen_random_uuid(), paused_types = '{*}', accepted_gaps = '{}', replays = '{}',
    first_declared_at = now(), stream_marks = NULL, former_types = '[]', recorded_since = NULL;
WITH declared AS (DELETE FROM waljet.consumer_type RETURNING name, pattern)
INSERT INTO waljet.consumer_type (name, pattern, since) SELECT name, pattern, now() FROM declared;
DELETE FROM waljet.consumer WHERE name IN (SELECT name FROM waljet.consumer_declaration);

-- A service with the crate knows no pause, and its code may name the original's stream. Without its row, it would
-- process that whole stream. So it gets a stream that does not exist, and refuses to start until it is removed.
UPDATE waljet.consumer SET stream = 'PAUSED_BY_WALJET_COPY', stream_created = 0, owner = NULL;
UPDATE waljet.consumer_position SET done_to = 0, stored_at = 0, backend = NULL;
