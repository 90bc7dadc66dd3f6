-- Lets a polling relay notice a partition that was detached before its rows were read, also while no relay ran.

-- This is repeated, also by roles that may not alter the table.
DO $$
BEGIN
    IF NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = to_regclass('waljet.checkpoint') AND attname = 'partitions')
        AND to_regclass('waljet.checkpoint') IS NOT NULL
    THEN
        ALTER TABLE waljet.checkpoint ADD COLUMN partitions regclass[];
        COMMENT ON COLUMN waljet.checkpoint.partitions IS 'The partitions that the polled tables had at the last round.';
    END IF;
END
$$;

CREATE OR REPLACE FUNCTION waljet.relay_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 3, '0.1.0' $$;
