-- The checkpoint's low watermark, from which a starting relay reads the stream back, the age of the record of the
-- durable consumers, and the outbox tables that a relay covers.

-- This is repeated, also by roles that may not alter the tables.
DO $$
DECLARE
    statement text;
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
    IF to_regclass('waljet.covered_table') IS NULL AND to_regclass('waljet.checkpoint') IS NOT NULL THEN
        CREATE TABLE waljet.covered_table (
            slot         text NOT NULL,
            outbox_name  text NOT NULL,
            outbox       oid  NOT NULL,
            state        text NOT NULL,
            not_before   pg_lsn,
            searched_at  timestamptz,
            searched_xid xid8,
            id_name      text,
            key_scope    text,
            PRIMARY KEY (slot, outbox_name)
        );
        COMMENT ON TABLE waljet.covered_table IS 'The outbox tables and the patterns of a relay that has several tables.';
        COMMENT ON COLUMN waljet.covered_table.outbox IS 'The OID by which the checkpoint lists the table. It stays after the table was dropped.';
        COMMENT ON COLUMN waljet.covered_table.state IS 'pattern, covered, former, waiting, or why the rows of a new table may be published: empty, added or returned.';
        COMMENT ON COLUMN waljet.covered_table.not_before IS 'A new table is read once the checkpoint has passed its excluded rows, which end here.';
        COMMENT ON COLUMN waljet.covered_table.searched_at IS 'The last search for a pattern, or the one before a waiting table was found. Older rows need a decision.';
        COMMENT ON COLUMN waljet.covered_table.searched_xid IS 'The first transaction that had not ended before that search.';
        COMMENT ON COLUMN waljet.covered_table.id_name IS 'For a table that has matched a pattern: the name in front of its numeric ids. No other table gets it.';
        COMMENT ON COLUMN waljet.covered_table.key_scope IS 'For such a table: what sets its ordering keys apart. NULL if it was configured by name before.';

        ALTER TABLE waljet.covered_table DISABLE ROW LEVEL SECURITY;

        -- It gets the owner of the checkpoint, and the roles that read or write the checkpoint may do the same here.
        FOR statement IN
            SELECT format('GRANT %s ON waljet.covered_table TO %s',
                CASE a.privilege_type WHEN 'UPDATE' THEN 'INSERT, UPDATE, DELETE' ELSE 'SELECT' END,
                CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END)
            FROM pg_class c, aclexplode(coalesce(c.relacl, acldefault('r', c.relowner))) a
            WHERE c.oid = to_regclass('waljet.checkpoint') AND a.privilege_type IN ('SELECT', 'UPDATE')
                AND NOT (a.grantee = c.relowner AND pg_has_role(c.relowner, 'USAGE')
                    AND has_schema_privilege(c.relowner, 'waljet', 'CREATE'))
            UNION ALL
            SELECT format('ALTER TABLE waljet.covered_table OWNER TO %s', c.relowner::regrole)
            FROM pg_class c
            WHERE c.oid = to_regclass('waljet.checkpoint') AND pg_has_role(c.relowner, 'USAGE')
                AND has_schema_privilege(c.relowner, 'waljet', 'CREATE')
        LOOP
            EXECUTE statement;
        END LOOP;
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
