-- The rows that an outbox had before its relay began. No catch-up publishes them.

-- This is repeated, also by roles that may not create tables. A relay that keeps everything in NATS gets none.
DO $$
DECLARE
    names constant text[] := '{takeover,earlier_rows}';
    model constant regclass := coalesce(to_regclass('waljet.checkpoint'), to_regclass('waljet.dead_letter'));
    statement text;
BEGIN
    IF to_regclass('waljet.takeover') IS NULL AND model IS NOT NULL THEN
        CREATE TABLE waljet.takeover (
            slot            text     NOT NULL,
            outbox          regclass NOT NULL,
            outbox_name     text     NOT NULL,
            id_column       text     NOT NULL,
            time_column     text,
            newest          bigint,
            by_condition    boolean  NOT NULL,
            stream_created  text     NOT NULL,
            stream_sequence bigint   NOT NULL,
            PRIMARY KEY (slot, outbox)
        );
        COMMENT ON TABLE waljet.takeover IS 'The outbox tables that had rows before their relay began.';
        COMMENT ON COLUMN waljet.takeover.newest IS 'The latest time of these rows in microseconds since 1970, if their ids are numbers, which can begin again.';
        COMMENT ON COLUMN waljet.takeover.by_condition IS 'Whether waljet init --backfill --where has chosen the rows.';
        COMMENT ON COLUMN waljet.takeover.stream_sequence IS 'The messages up to this sequence are from before the relay.';

        CREATE TABLE waljet.earlier_rows (
            slot   text     NOT NULL,
            outbox regclass NOT NULL,
            bucket integer  NOT NULL,
            hashes bigint[] NOT NULL,
            PRIMARY KEY (slot, outbox, bucket)
        );
        COMMENT ON TABLE waljet.earlier_rows IS 'The hashed ids of the rows that the relay must not publish.';
        COMMENT ON COLUMN waljet.earlier_rows.bucket IS 'The last 16 bits of these hashes.';

        ALTER TABLE waljet.takeover DISABLE ROW LEVEL SECURITY;
        ALTER TABLE waljet.earlier_rows DISABLE ROW LEVEL SECURITY;

        -- They get the owner of the relay's other tables, and the relays that write those may write them.
        FOR statement IN
            SELECT format('GRANT SELECT, INSERT, DELETE ON waljet.%s TO %s', name, a.grantee::regrole)
            FROM pg_class c, aclexplode(c.relacl) a, unnest(names) name
            WHERE c.oid = model AND a.privilege_type = 'UPDATE' AND a.grantee NOT IN (0, c.relowner)
            UNION ALL
            SELECT format('ALTER TABLE waljet.%s OWNER TO %s', name, c.relowner::regrole)
            FROM pg_class c, unnest(names) name
            WHERE c.oid = model AND pg_has_role(c.relowner, 'USAGE')
                AND has_schema_privilege(c.relowner, 'waljet', 'CREATE')
        LOOP
            EXECUTE statement;
        END LOOP;
    END IF;
END
$$;

CREATE OR REPLACE FUNCTION waljet.relay_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 8, '0.1.0' $$;
