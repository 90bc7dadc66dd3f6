-- Generated from migrations/. Do not edit: see schema/README.md.

-- Each step is a migration without its functions and views, because today's definitions have replaced those already.

IF installed < 2 THEN EXECUTE $sql$
REVOKE ALL ON FUNCTION waljet.authorize_target() FROM PUBLIC;
-- Some databases do not grant this by default.
GRANT EXECUTE ON FUNCTION waljet.target_is_visible(text), waljet.is_subscribed(regclass) TO PUBLIC;
CREATE OR REPLACE TRIGGER authorize BEFORE INSERT OR UPDATE OR DELETE ON waljet.target
    FOR EACH ROW EXECUTE FUNCTION waljet.authorize_target();
CREATE OR REPLACE TRIGGER authorize_all BEFORE TRUNCATE ON waljet.target EXECUTE FUNCTION waljet.authorize_target();
-- The owner of a schema may replace its tables, and so choose the code that a SECURITY DEFINER function runs. If these
-- objects were created by a role with more privileges, they now go to the owner of the schema.
DO $$
DECLARE
    names constant text := '^(delivery|webhooks_version|is_subscribed|(authorize|complete|announce)_target|'
        'target(_(id|state|event|recent|change|status|delivery|is_visible))?)$';
    statement text;
BEGIN
    FOR statement IN
        SELECT format('ALTER %s %s OWNER TO %I', o.kind, o.name, heir.rolname)
        FROM (SELECT 'TABLE', oid::regclass::text, relowner, relnamespace FROM pg_class
              WHERE relname ~ names AND relkind IN ('r', 'v', 'S')
              UNION ALL
              SELECT 'FUNCTION', oid::regprocedure::text, proowner, pronamespace FROM pg_proc WHERE proname ~ names
        ) AS o (kind, name, owner, namespace)
        JOIN pg_namespace n ON n.oid = o.namespace AND n.nspname = 'waljet' AND n.nspowner <> o.owner
        JOIN pg_roles heir ON heir.oid = n.nspowner AND NOT heir.rolsuper
        WHERE pg_has_role(o.owner, 'USAGE') AND pg_has_role(o.owner, heir.oid, 'USAGE')
    LOOP
        EXECUTE statement;
    END LOOP;
END
$$;
$sql$; END IF;

IF installed < 3 THEN EXECUTE $sql$
ALTER TABLE waljet.target
    ADD COLUMN final_statuses integer[]
        CONSTRAINT final_statuses_are_from_400_to_599_without_410_and_429 CHECK (
            array_position(final_statuses, NULL) IS NULL AND cardinality(final_statuses) <= 200
            AND 400 <= ALL (final_statuses) AND 599 >= ALL (final_statuses) AND NOT final_statuses && '{410,429}'),
    ADD COLUMN schema_versions integer[]                 -- NULL: all versions
        CONSTRAINT schema_versions_is_a_list_of_at_most_100_numbers CHECK (
            array_position(schema_versions, NULL) IS NULL AND cardinality(schema_versions) <= 100),
    -- A trigger sets it. All transactions with a lower id had ended when the row was inserted.
    ADD COLUMN created_xmin bigint;
-- The last row of waljet.target_change whose effect is saved. It shows whether the database has lost one.
ALTER TABLE waljet.delivery ADD COLUMN applied bigint NOT NULL DEFAULT 0;
ALTER TABLE waljet.target_event
    ADD COLUMN failing_ms bigint NOT NULL DEFAULT 0,     -- without the time in which its target was paused or down
    ADD COLUMN suspect boolean NOT NULL DEFAULT false,   -- it was being sent at a crash
    ADD COLUMN bytes bigint;
CREATE INDEX target_event_failed ON waljet.target_event (number)
    WHERE reason IS NOT NULL AND head IS NULL AND state <> 'discarded';
-- A secret is derived from name and version, so the version has to outlive the row.
CREATE TABLE waljet.target_removed (
    name           text    PRIMARY KEY,
    secret_version integer NOT NULL,
    configured     boolean NOT NULL
);
ALTER TABLE waljet.target_removed DISABLE ROW LEVEL SECURITY;
REVOKE ALL ON FUNCTION waljet.remember_target(), waljet.carry_over_target(), waljet.resume_target(),
    waljet.mark_target_commit() FROM PUBLIC;
CREATE TRIGGER carry_over BEFORE INSERT OR UPDATE ON waljet.target
    FOR EACH ROW EXECUTE FUNCTION waljet.carry_over_target();
CREATE TRIGGER remember AFTER DELETE ON waljet.target FOR EACH ROW EXECUTE FUNCTION waljet.remember_target();
CREATE TRIGGER remember_all BEFORE TRUNCATE ON waljet.target EXECUTE FUNCTION waljet.remember_target();
CREATE TRIGGER resume AFTER UPDATE OF paused ON waljet.target
    FOR EACH ROW WHEN (NOT OLD.paused AND NOT NEW.paused) EXECUTE FUNCTION waljet.resume_target();
ALTER TABLE waljet.target
    ENABLE ALWAYS TRIGGER carry_over, ENABLE ALWAYS TRIGGER remember, ENABLE ALWAYS TRIGGER remember_all;
CREATE CONSTRAINT TRIGGER mark_commit AFTER INSERT ON waljet.target_change DEFERRABLE INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION waljet.mark_target_commit();
-- The new objects go to the owner of the others, so that no function runs with more privileges than that role has.
DO $$
DECLARE
    heir constant regrole := (SELECT relowner FROM pg_class WHERE oid = 'waljet.target'::regclass);
    object text;
BEGIN
    FOREACH object IN ARRAY ARRAY['TABLE waljet.target_removed', 'FUNCTION waljet.remember_target',
        'FUNCTION waljet.carry_over_target', 'FUNCTION waljet.resume_target', 'FUNCTION waljet.mark_target_commit']
    LOOP
        EXECUTE format('ALTER %s OWNER TO %s', object, heir);
    END LOOP;
END
$$;
$sql$; END IF;

IF installed < 4 THEN EXECUTE $sql$
-- Encrypted with the master key and bound to the target's id. Only waljet can make a value that it accepts.
ALTER TABLE waljet.target ADD COLUMN IF NOT EXISTS credentials text;
ALTER TABLE waljet.target_change ADD COLUMN IF NOT EXISTS event jsonb,
    DROP CONSTRAINT IF EXISTS target_change_kind_check,
    ADD CONSTRAINT target_change_kind_check CHECK (kind IN ('row', 'resume', 'resend', 'retry', 'discard', 'event'));
REVOKE ALL ON FUNCTION waljet.check_target() FROM PUBLIC;
CREATE OR REPLACE TRIGGER check_values BEFORE INSERT OR UPDATE ON waljet.target
    FOR EACH ROW EXECUTE FUNCTION waljet.check_target();
-- The role of a deliverer may update single columns only. Whoever may replace a secret may import one, too.
DO $$
DECLARE
    role text;
BEGIN
    FOR role IN
        SELECT DISTINCT acl.grantee::regrole::text FROM pg_attribute, aclexplode(attacl) acl
        WHERE attrelid = 'waljet.target'::regclass AND attname = 'secret_version' AND acl.privilege_type = 'UPDATE'
            AND acl.grantee <> 0
    LOOP
        EXECUTE format('GRANT UPDATE (credentials) ON waljet.target TO %s', role);
    END LOOP;
END
$$;
$sql$; END IF;

IF installed < 5 THEN EXECUTE $sql$
-- The target had finished the event before, and gets it again.
ALTER TABLE waljet.target_event ADD COLUMN IF NOT EXISTS is_repeat boolean NOT NULL DEFAULT false;
-- Identifies the master key from which receivers have their secrets. It is empty until a deliverer has started.
ALTER TABLE waljet.delivery ADD COLUMN IF NOT EXISTS key_fingerprint text NOT NULL DEFAULT '';
$sql$; END IF;

IF installed < 7 THEN EXECUTE $sql$
-- Identifies the event at head after a refill of the stream, which changes head_stored_at.
ALTER TABLE waljet.delivery ADD COLUMN IF NOT EXISTS head_fingerprint bigint NOT NULL DEFAULT 0;
-- The last gaps: when the deliverer continued, and which webhooks it had not sent by then.
ALTER TABLE waljet.delivery ADD COLUMN IF NOT EXISTS given_up jsonb NOT NULL DEFAULT '[]';
$sql$; END IF;

IF installed < 9 THEN EXECUTE $sql$
-- The last position up to head that the journal covers. It names the head with which it was saved, since an older
-- program moves only that.
ALTER TABLE waljet.delivery ADD COLUMN IF NOT EXISTS journaled jsonb NOT NULL DEFAULT '{}';
$sql$; END IF;

IF installed < 10 THEN EXECUTE $sql$
-- Each target has one ring of rows for its successes and one for its failures, so that no success displaces a failure.
CREATE TABLE IF NOT EXISTS waljet.target_attempt (
    target     bigint           NOT NULL,
    number     bigint           NOT NULL,  -- counts the attempts of its ring
    at         timestamptz      NOT NULL,
    sequence   bigint,
    latency_ms double precision NOT NULL,
    attempt    integer          NOT NULL,
    place      smallint         NOT NULL,
    status     smallint,
    has_failed boolean          NOT NULL,
    reason     text,
    event_id   text             NOT NULL,
    event_type text             NOT NULL,
    key        text             NOT NULL,  -- as in waljet.target_event
    response   bytea,  -- the beginning of the answer, in UTF-8
    PRIMARY KEY (target, has_failed, place)
);
COMMENT ON TABLE waljet.target_attempt IS 'The last requests to each target, if waljet serve uses its built-in NATS server.';
ALTER TABLE waljet.target_attempt DISABLE ROW LEVEL SECURITY;
-- The table gets the owner of the others, and the roles of today's deliverers may use it.
DO $$
DECLARE
    owner constant regrole := (SELECT relowner FROM pg_class WHERE oid = 'waljet.target_recent'::regclass);
    grantee text;
BEGIN
    EXECUTE format('ALTER TABLE waljet.target_attempt OWNER TO %s', owner);
    FOR grantee IN
        SELECT a.grantee::regrole::text FROM pg_class c, aclexplode(c.relacl) a
        WHERE c.oid = 'waljet.target_recent'::regclass AND a.privilege_type = 'UPDATE' AND a.grantee NOT IN (0, c.relowner)
    LOOP
        EXECUTE format('GRANT SELECT, INSERT, UPDATE, DELETE ON waljet.target_attempt TO %s', grantee);
    END LOOP;
END
$$;
$sql$; END IF;

IF installed < 11 THEN EXECUTE $sql$
ALTER TABLE waljet.target
    ADD COLUMN private_types boolean NOT NULL DEFAULT true,  -- it also gets types that are not in waljet.public_event_type
    ADD COLUMN all_tenants boolean NOT NULL DEFAULT true,  -- if false, a NULL in tenant_id means events without a tenant
    ADD COLUMN pause_note text;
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
    ADD COLUMN passed_over_tenants boolean NOT NULL DEFAULT false;
-- The event types that targets may get. A pattern that matches nothing would end their wait, and drop their events.
CREATE TABLE waljet.public_event_type (
    pattern text PRIMARY KEY
        CONSTRAINT pattern_is_one_type_and_its_only_wildcard_is_a_star CHECK (
            length(pattern) BETWEEN 1 AND 1000
            AND pattern COLLATE "C" !~ '[[:cntrl:],;|{}]|^[ .]| $|^[^.]*[.]$|(^|[.])[>#%]([.]|$)')
);
COMMENT ON TABLE waljet.public_event_type IS 'The event types that webhook targets may get, such as order.*.';
ALTER TABLE waljet.public_event_type DISABLE ROW LEVEL SECURITY;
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
$sql$; END IF;
