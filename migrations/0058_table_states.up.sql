-- A running relay publishes the first rows of a new table between the events of the other tables.

-- This is repeated, also by roles that may not alter the tables.
DO $$
BEGIN
    IF NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = to_regclass('waljet.covered_table') AND attname = 'copy_began_at')
        AND to_regclass('waljet.covered_table') IS NOT NULL
    THEN
        ALTER TABLE waljet.covered_table ADD COLUMN copy_began_at timestamptz;
        COMMENT ON COLUMN waljet.covered_table.copy_began_at IS 'When a relay began to publish the first rows of a new table. If it did not finish, a catch-up finds the rest.';
    END IF;
END
$$;

CREATE OR REPLACE FUNCTION waljet.relay_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 11, '0.8.0' $$;
