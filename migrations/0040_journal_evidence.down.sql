-- A removal while no relay runs then counts as a hole.

DROP FUNCTION IF EXISTS waljet.absences;

ALTER TABLE IF EXISTS waljet.journal
    DROP COLUMN servers, DROP COLUMN holes, DROP COLUMN copies, DROP COLUMN stream_settings, DROP COLUMN id_rules,
    DROP COLUMN settled_to, DROP COLUMN boundary;

CREATE OR REPLACE FUNCTION waljet.relay_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 4, '0.1.0' $$;
