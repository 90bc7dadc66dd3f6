-- Unfinished repeats become ordinary events, and the master key is forgotten.

ALTER TABLE waljet.target_event DROP COLUMN is_repeat;
ALTER TABLE waljet.delivery DROP COLUMN key_fingerprint;

CREATE OR REPLACE FUNCTION waljet.webhooks_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 4, '0.1.0' $$;
