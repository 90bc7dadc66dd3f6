-- What commands on other machines need to know about waljet serve with its built-in NATS server.

-- This is repeated, also by roles that may not alter the tables.
DO $$
BEGIN
    IF NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = to_regclass('waljet.installation') AND attname = 'settings')
        AND to_regclass('waljet.installation') IS NOT NULL
    THEN
        -- In the order in which the renewal of a lease locks them.
        ALTER TABLE waljet.store_lease ADD COLUMN state text;
        ALTER TABLE waljet.store_lease ADD COLUMN state_at timestamptz;
        ALTER TABLE waljet.installation ADD COLUMN settings text;
        COMMENT ON COLUMN waljet.store_lease.state IS 'The status of the process at state_at, as JSON in ASCII.';
        COMMENT ON COLUMN waljet.installation.settings IS 'The settings of the last leader without its secrets, as JSON in ASCII. NULL with a shared NATS server.';
    END IF;
END
$$;

CREATE OR REPLACE FUNCTION waljet.relay_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 6, '0.1.0' $$;
