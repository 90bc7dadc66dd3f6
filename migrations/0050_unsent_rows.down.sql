-- waljet status then does not count the unpublished rows any more.

ALTER TABLE IF EXISTS waljet.installation DROP COLUMN unsent_to, DROP COLUMN unsent_before;

CREATE OR REPLACE FUNCTION waljet.relay_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 6, '0.1.0' $$;
