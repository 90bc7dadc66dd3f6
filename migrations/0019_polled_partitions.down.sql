ALTER TABLE IF EXISTS waljet.checkpoint DROP COLUMN IF EXISTS partitions;

CREATE OR REPLACE FUNCTION waljet.relay_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 2, '0.1.0' $$;
