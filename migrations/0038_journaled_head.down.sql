-- The deliverer can then find a gap after a restore.

ALTER TABLE waljet.delivery DROP COLUMN journaled;

CREATE OR REPLACE FUNCTION waljet.webhooks_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 8, '0.1.0' $$;
