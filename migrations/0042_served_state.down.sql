-- Commands on other machines then need the settings of waljet serve, and do not see its state.

ALTER TABLE IF EXISTS waljet.store_lease DROP COLUMN state, DROP COLUMN state_at;
ALTER TABLE IF EXISTS waljet.installation DROP COLUMN settings;

CREATE OR REPLACE FUNCTION waljet.relay_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 5, '0.1.0' $$;
