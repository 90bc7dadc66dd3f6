-- The checkpoint's low watermark, from which a starting relay reads the stream back, the age of the record of the
-- durable consumers, the outbox tables that a relay covers, and the order of commits for a polling relay.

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
        COMMENT ON COLUMN waljet.covered_table.state IS 'pattern, covered, former, lost, waiting, or why the rows of a new table may be published: empty, added or returned.';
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

-- A deferred trigger runs while its transaction still has all row locks, so the number that it draws orders the
-- transactions that lock the same row. The trigger is not on the outbox, which could then not be altered or dropped in
-- a transaction that has inserted a row. Nothing here reads a row, so serializable transactions get no new conflicts.
DO $$
DECLARE
    statement text;
BEGIN
    IF to_regclass('waljet.commit_order') IS NOT NULL OR to_regclass('waljet.round') IS NULL THEN RETURN; END IF;

    CREATE SEQUENCE waljet.commit_number;
    CREATE TABLE waljet.commit_order (
        xid    xid8 NOT NULL,
        outbox oid  NOT NULL,
        number bigint,
        PRIMARY KEY (xid, outbox)
    );
    COMMENT ON TABLE waljet.commit_order IS 'The transactions that have inserted into a polled table, until every polling relay has passed them.';
    COMMENT ON COLUMN waljet.commit_order.number IS 'Drawn at the commit. A transaction that has waited for another has a higher one.';
    ALTER TABLE waljet.commit_order DISABLE ROW LEVEL SECURITY;

CREATE FUNCTION waljet.number_commit() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
AS $body$
DECLARE
    noted text;
BEGIN
    IF TG_RELID = 'waljet.commit_order'::regclass THEN
        INSERT INTO waljet.commit_order VALUES (NEW.xid, NEW.outbox, nextval('waljet.commit_number'))
        ON CONFLICT (xid, outbox) DO UPDATE SET number = EXCLUDED.number;
        -- SET CONSTRAINTS may have run this before the commit. A further insert then asks for a new number.
        noted := set_config('waljet.noted', '', true);
        RETURN NEW;
    END IF;
    FOR attempt IN 1..2 LOOP
        -- With this setting, the trigger of the outbox table skips the further rows.
        noted := set_config('waljet.noted', coalesce(pg_partition_root(TG_RELID)::oid, TG_RELID)::text, true);
        INSERT INTO waljet.commit_order AS own VALUES (pg_current_xact_id(), noted::oid)
        ON CONFLICT (xid, outbox) DO UPDATE SET number = NULL WHERE own.number IS NOT NULL;
        EXIT WHEN current_setting('waljet.noted') = noted;
        -- The transaction has made all constraints immediate.
        SET CONSTRAINTS waljet.number_commit DEFERRED;
    END LOOP;
    RETURN NEW;
END
$body$;

    GRANT EXECUTE ON FUNCTION waljet.number_commit() TO PUBLIC;
    CREATE CONSTRAINT TRIGGER number_commit AFTER INSERT OR UPDATE ON waljet.commit_order DEFERRABLE INITIALLY DEFERRED FOR EACH ROW WHEN (NEW.number IS NULL) EXECUTE FUNCTION waljet.number_commit();

    -- The roles that poll may use the table. The owner of a schema may replace its tables, and so choose the code that
    -- the function runs. If a role with more privileges has created these objects, they go to the owner of the schema.
    FOR statement IN
        SELECT format('GRANT SELECT, DELETE ON waljet.commit_order TO %s',
            CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END)
        FROM pg_class c, aclexplode(coalesce(c.relacl, acldefault('r', c.relowner))) a
        WHERE c.oid = to_regclass('waljet.round') AND a.privilege_type = 'DELETE' AND pg_get_userbyid(a.grantee) <> current_user
        UNION ALL
        SELECT format('ALTER %s OWNER TO %I', object, heir.rolname)
        FROM unnest('{TABLE waljet.commit_order, TABLE waljet.commit_number, FUNCTION waljet.number_commit}'::text[]) object,
            pg_namespace n JOIN pg_roles heir ON heir.oid = n.nspowner
        WHERE n.nspname = 'waljet' AND NOT heir.rolsuper AND pg_has_role(heir.oid, 'USAGE')
    LOOP
        EXECUTE statement;
    END LOOP;
END
$$;

CREATE OR REPLACE FUNCTION waljet.relay_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 10, '0.7.0' $$;
