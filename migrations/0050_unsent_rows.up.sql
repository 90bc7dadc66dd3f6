-- Which rows of the outbox the first waljet serve has left unpublished, such as those that were loaded from another database.

-- This is repeated, also by roles that may not alter the table.
DO $$
BEGIN
    IF NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = to_regclass('waljet.installation') AND attname = 'unsent_to')
        AND to_regclass('waljet.installation') IS NOT NULL
    THEN
        ALTER TABLE waljet.installation ADD COLUMN unsent_to bigint;
        ALTER TABLE waljet.installation ADD COLUMN unsent_before timestamptz;
        COMMENT ON COLUMN waljet.installation.unsent_to IS 'Rows up to this seq are not published if they were created before unsent_before. 0: there are none. NULL: not known.';
    END IF;
END
$$;

CREATE OR REPLACE FUNCTION waljet.relay_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 7, '0.1.0' $$;
