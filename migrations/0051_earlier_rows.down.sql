-- A catch-up can then publish rows from before the relay, and waljet verify reports them as missing.

DROP TABLE IF EXISTS waljet.earlier_rows, waljet.takeover;

CREATE OR REPLACE FUNCTION waljet.relay_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 7, '0.1.0' $$;
