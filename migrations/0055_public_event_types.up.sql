-- A target gets only public event types, and only its own tenant's events, unless its row says otherwise.

-- Existing targets keep what they have meant, and the defaults change below.

ALTER TABLE waljet.target
    ADD COLUMN private_types boolean NOT NULL DEFAULT true,  -- it also gets types that are not in waljet.public_event_type
    ADD COLUMN all_tenants boolean NOT NULL DEFAULT true,  -- if false, a NULL in tenant_id means events without a tenant
    ADD COLUMN pause_note text;  -- who has paused it on the status page, when and why

-- This changes nothing that a target gets, and on a logical subscriber an announcement would take the publisher's number.
DO $$
BEGIN
    EXECUTE 'ALTER TABLE waljet.target DISABLE TRIGGER announce';
    UPDATE waljet.target SET all_tenants = false WHERE tenant_id IS NOT NULL;
    EXECUTE 'ALTER TABLE waljet.target ENABLE ALWAYS TRIGGER announce';
END
$$;
ALTER TABLE waljet.target ALTER COLUMN private_types SET DEFAULT false, ALTER COLUMN all_tenants SET DEFAULT false;

ALTER TABLE waljet.target_state
    ADD COLUMN passed_over_tenants boolean NOT NULL DEFAULT false;  -- it has missed an event only for lack of a tenant

-- The event types that targets may get. A pattern that matches nothing would end their wait, and drop their events.
CREATE TABLE waljet.public_event_type (
    pattern text PRIMARY KEY
        CONSTRAINT pattern_is_one_type_and_its_only_wildcard_is_a_star CHECK (
            length(pattern) BETWEEN 1 AND 1000
            AND pattern COLLATE "C" !~ '[[:cntrl:],;|{}]|^[ .]| $|^[^.]*[.]$|(^|[.])[>#%]([.]|$)')
);
COMMENT ON TABLE waljet.public_event_type IS 'The event types that webhook targets may get, such as order.*.';
ALTER TABLE waljet.public_event_type DISABLE ROW LEVEL SECURITY;

-- Tells the deliverer to read the public types again. No target has the id 0.
CREATE OR REPLACE FUNCTION waljet.announce_public_types() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    IF NOT waljet.is_subscribed('waljet.target_change') THEN
        INSERT INTO waljet.target_change (target, kind) VALUES (0, 'row');
    END IF;
    RETURN NULL;
END $$;

-- Keeps release 0.7.0 away from the first restricted target, to which it would send everything.
--
-- That release looks for the mark only when it connects. It connects again when it reads a change of a target that does
-- not exist, so such a change precedes the target's own.
CREATE OR REPLACE FUNCTION waljet.mark_restricted_target() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    IF to_regprocedure('waljet.webhooks_uses_restricted_targets()') IS NULL THEN
        BEGIN
            CREATE FUNCTION waljet.webhooks_uses_restricted_targets() RETURNS text LANGUAGE sql AS 'SELECT ''0.8.0''';
        EXCEPTION WHEN unique_violation OR duplicate_function THEN
            -- Another transaction was first.
            RETURN NEW;
        END;
        IF NOT waljet.is_subscribed('waljet.target_change') THEN
            INSERT INTO waljet.target_change (target, kind) VALUES (0, 'row');
        END IF;
    END IF;
    RETURN NEW;
END $$;

-- A note belongs to one pause.
CREATE OR REPLACE FUNCTION waljet.forget_target_pause() RETURNS trigger
    LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    NEW.pause_note := NULL;
    RETURN NEW;
END $$;

CREATE OR REPLACE FUNCTION waljet.webhooks_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 11, '0.7.0' $$;

CREATE TRIGGER announce_types AFTER INSERT OR UPDATE OR DELETE OR TRUNCATE ON waljet.public_event_type
    EXECUTE FUNCTION waljet.announce_public_types();
CREATE TRIGGER forget_pause BEFORE UPDATE ON waljet.target
    FOR EACH ROW WHEN (NOT NEW.paused AND NEW.pause_note IS NOT NULL) EXECUTE FUNCTION waljet.forget_target_pause();
-- It must not fire for a row that an upsert only proposes. Its name makes it fire before `announce`.
CREATE TRIGGER add_mark AFTER INSERT OR UPDATE ON waljet.target
    FOR EACH ROW WHEN (NOT NEW.configured AND NOT (NEW.private_types AND (NEW.all_tenants OR NEW.tenant_id IS NOT NULL)))
    EXECUTE FUNCTION waljet.mark_restricted_target();
ALTER TABLE waljet.public_event_type ENABLE ALWAYS TRIGGER announce_types;
ALTER TABLE waljet.target ENABLE ALWAYS TRIGGER add_mark;

REVOKE ALL ON FUNCTION waljet.announce_public_types(), waljet.mark_restricted_target(), waljet.forget_target_pause()
    FROM PUBLIC;

-- The new objects get the owner of the others. Whoever reads the targets may read the list, and whoever adds targets
-- may change it as far as they may change those.
DO $$
DECLARE
    owner constant regrole := (SELECT relowner FROM pg_class WHERE oid = 'waljet.target'::regclass);
    statement text;
BEGIN
    EXECUTE format('ALTER TABLE waljet.public_event_type OWNER TO %s', owner);
    FOREACH statement IN ARRAY '{announce_public_types, mark_restricted_target, forget_target_pause}'::text[] LOOP
        EXECUTE format('ALTER FUNCTION waljet.%s() OWNER TO %s', statement, owner);
    END LOOP;
    FOR statement IN
        SELECT format('GRANT %s ON waljet.public_event_type TO %s', a.privilege_type,
            coalesce(nullif(a.grantee, 0)::regrole::text, 'PUBLIC'))
        FROM pg_class c, aclexplode(c.relacl) a
        WHERE c.oid = 'waljet.target'::regclass AND a.grantee <> c.relowner
            AND (a.privilege_type = 'SELECT' OR a.privilege_type IN ('INSERT', 'UPDATE', 'DELETE') AND a.grantee IN (
                SELECT grantee FROM aclexplode(c.relacl) WHERE privilege_type = 'INSERT' AND grantee <> 0))
        UNION ALL
        SELECT format('GRANT UPDATE (pause_note) ON waljet.target TO %s', a.grantee::regrole)
        FROM pg_attribute, aclexplode(attacl) a
        WHERE attrelid = 'waljet.target'::regclass AND attname = 'paused' AND a.privilege_type = 'UPDATE'
            AND a.grantee <> 0
    LOOP
        EXECUTE statement;
    END LOOP;
END
$$;
