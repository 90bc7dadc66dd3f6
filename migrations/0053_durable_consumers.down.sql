-- A refill then restores no durable consumers.

ALTER TABLE IF EXISTS waljet.journal DROP COLUMN durable_consumers;

CREATE OR REPLACE FUNCTION waljet.relay_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 8, '0.1.0' $$;
