-- The checkpoint's low watermark, from which a starting relay reads the stream back, and the age of the record of the
-- durable consumers.

-- This is repeated, also by roles that may not alter the tables.
DO $$
BEGIN
    IF NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = to_regclass('waljet.checkpoint') AND attname = 'low_watermark')
        AND to_regclass('waljet.checkpoint') IS NOT NULL
    THEN
        ALTER TABLE waljet.checkpoint ADD COLUMN low_watermark text;
        COMMENT ON COLUMN waljet.checkpoint.low_watermark IS 'A sequence below which the stream has no unconfirmed event, and when that stream was created. NULL: not known.';
    END IF;
    IF NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = to_regclass('waljet.journal') AND attname = 'durable_consumers_at')
        AND to_regclass('waljet.journal') IS NOT NULL
    THEN
        ALTER TABLE waljet.journal ADD COLUMN durable_consumers_at timestamptz;
        COMMENT ON COLUMN waljet.journal.durable_consumers_at IS 'When the record of the durable consumers was last known to be true. NULL: not known.';
    END IF;
END
$$;

-- Dispatchers and deliverers recognize a restored dump by the checkpoints' system identifiers.
DO $$
DECLARE
    reader regrole;
BEGIN
    FOR reader IN
        SELECT a.grantee FROM pg_class journal, aclexplode(journal.relacl) a, pg_class c
        WHERE journal.oid = to_regclass('waljet.journal') AND c.oid = to_regclass('waljet.checkpoint')
            AND a.privilege_type = 'SELECT' AND pg_has_role(c.relowner, 'USAGE')
            AND CASE WHEN a.grantee <> 0 THEN NOT has_column_privilege(a.grantee, c.oid, 'system_id', 'SELECT') END
    LOOP
        EXECUTE format('GRANT SELECT (slot, system_id) ON waljet.checkpoint TO %s', reader);
    END LOOP;
END
$$;

CREATE OR REPLACE FUNCTION waljet.relay_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 10, '0.7.0' $$;
