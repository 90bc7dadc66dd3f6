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

-- The trigger of polling must stop neither a subscription nor a commit.
DO $$
BEGIN
    IF NOT EXISTS (SELECT FROM pg_proc WHERE oid = to_regproc('waljet.number_commit') AND prosrc NOT LIKE '%pg_subscription_rel%') THEN RETURN; END IF;

CREATE OR REPLACE FUNCTION waljet.number_commit() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
AS $body$
DECLARE
    noted text;
BEGIN
    IF TG_RELID = 'waljet.commit_order'::regclass THEN
        -- A transaction that has become read-only can neither draw a number nor store one, and commits without.
        IF current_setting('transaction_read_only') = 'on' THEN RETURN NEW; END IF;
        INSERT INTO waljet.commit_order VALUES (NEW.xid, NEW.outbox, nextval('waljet.commit_number'))
        ON CONFLICT (xid, outbox) DO UPDATE SET number = EXCLUDED.number;
        -- SET CONSTRAINTS may have run this before the commit. A further insert then asks for a new number.
        noted := set_config('waljet.noted', '', true);
        RETURN NEW;
    END IF;
    -- A subscriber that receives the publisher's rows of waljet.commit_order must add none. Its own transaction ids would
    -- collide with theirs, which stops the subscription.
    IF current_setting('session_replication_role') = 'replica' THEN
        IF EXISTS (SELECT FROM pg_subscription_rel WHERE srrelid = 'waljet.commit_order'::regclass) THEN RETURN NEW; END IF;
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
END
$$;

CREATE OR REPLACE FUNCTION waljet.relay_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 11, '0.8.0' $$;
