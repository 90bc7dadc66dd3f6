-- The handover has all waits again. The trigger moves them there, and their dispatchers have to take over anew.

UPDATE waljet.consumer SET epoch = epoch + 1, owner = owner WHERE id IN (SELECT consumer FROM waljet.consumer_wait);
DROP TRIGGER pass_waits_on ON waljet.consumer;
DROP FUNCTION waljet.pass_waits_on;
DROP TABLE waljet.consumer_wait;

CREATE OR REPLACE FUNCTION waljet.consumers_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 15, '0.1.0' $$;
