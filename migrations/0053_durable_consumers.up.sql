-- The settings and ack floors of the stream's durable consumers, from which a refill restores them.

-- This is repeated, also by roles that may not alter the table.
DO $$
BEGIN
    IF NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = to_regclass('waljet.journal') AND attname = 'durable_consumers')
        AND to_regclass('waljet.journal') IS NOT NULL
    THEN
        ALTER TABLE waljet.journal ADD COLUMN durable_consumers text;
        COMMENT ON COLUMN waljet.journal.durable_consumers IS 'The settings and ack floors of the durable consumers, as JSON in ASCII. NULL: not recorded.';
    END IF;
END
$$;

CREATE OR REPLACE FUNCTION waljet.relay_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 9, '0.1.0' $$;
