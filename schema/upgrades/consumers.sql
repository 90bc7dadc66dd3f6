-- Generated from migrations/. Do not edit: see schema/README.md.

-- Each step is a migration without its functions and views, because today's definitions have replaced those already.

IF installed < 2 THEN EXECUTE $sql$
CREATE INDEX IF NOT EXISTS consumer_discarded_due ON waljet.consumer_discarded (consumer, due);
COMMENT ON COLUMN waljet.consumer_discarded.due IS 'When the row is deleted: dead_letter.keep after the discard.';
-- The roles of today's consumers get this privilege.
DO $$
DECLARE
    service regrole;
BEGIN
    FOR service IN
        SELECT a.grantee FROM pg_class c, aclexplode(c.relacl) a
        WHERE c.oid = 'waljet.consumer_event'::regclass AND a.privilege_type = 'DELETE'
            AND a.grantee NOT IN (0, c.relowner)
    LOOP
        EXECUTE format('GRANT SELECT (consumer, due), DELETE ON waljet.consumer_discarded TO %s', service);
    END LOOP;
END
$$;
$sql$; END IF;

IF installed < 3 THEN EXECUTE $sql$
-- A dispatcher adds the row of waljet.consumer, because only it knows the stream.
CREATE TABLE IF NOT EXISTS waljet.consumer_declaration (
    name          text COLLATE "C" PRIMARY KEY,
    identity      uuid             NOT NULL DEFAULT gen_random_uuid(),
    consumer      integer          UNIQUE REFERENCES waljet.consumer ON DELETE CASCADE,
    attempts      integer          NOT NULL,
    declared_at   timestamptz      NOT NULL, -- the last time; workers repeat it while no dispatcher answers
    accepted_gaps text[]           NOT NULL DEFAULT '{}',
    replays       text[]           NOT NULL DEFAULT '{}'
);
CREATE TABLE IF NOT EXISTS waljet.consumer_type (
    name    text COLLATE "C" NOT NULL REFERENCES waljet.consumer_declaration ON DELETE CASCADE,
    pattern text COLLATE "C" NOT NULL,
    since   timestamptz, -- NULL: from the first event of the stream
    PRIMARY KEY (name, pattern)
);
-- Apart from the declaration, so that a dispatcher never waits for a worker that is declaring.
CREATE TABLE IF NOT EXISTS waljet.consumer_dispatch (
    consumer integer PRIMARY KEY REFERENCES waljet.consumer ON DELETE CASCADE,
    workers  integer NOT NULL DEFAULT 0,
    unserved text[]  NOT NULL DEFAULT '{}', -- declared types for which no worker has a handler
    gap      text                           -- the id of the gap at which the consumer has stopped
);
ALTER TABLE waljet.consumer_declaration DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.consumer_type DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.consumer_dispatch DISABLE ROW LEVEL SECURITY;
COMMENT ON TABLE waljet.consumer_declaration IS 'The consumers that workers have declared with waljet.add_consumer.';
COMMENT ON TABLE waljet.consumer_type IS 'The types of events that each of them gets, and since when.';
COMMENT ON TABLE waljet.consumer_dispatch IS 'What the dispatcher last knew about each of them.';
REVOKE EXECUTE ON FUNCTION waljet.add_consumer(text, text[], text, integer), waljet.claim(text, boolean) FROM PUBLIC;
GRANT EXECUTE ON FUNCTION waljet.refuse_commit(), waljet.work_subject(uuid) TO PUBLIC;
-- The owner of a schema may replace its tables, and so choose the code that a SECURITY DEFINER function runs. If these
-- objects were created by a role with more privileges, they now go to the owner of the schema.
DO $$
DECLARE
    names constant text := '^(consumer(_[a-z]+)?|consumers_version|begin_event|add_consumer|claim|refuse_commit|'
        'work_subject)$';
    statement text;
BEGIN
    FOR statement IN
        SELECT format('ALTER %s %s OWNER TO %I', o.kind, o.name, heir.rolname)
        FROM (SELECT 'TABLE', oid::regclass::text, relowner, relnamespace FROM pg_class
              WHERE relname ~ names AND relkind = 'r'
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

IF installed < 4 THEN EXECUTE $sql$
GRANT EXECUTE ON FUNCTION waljet.stream_marks() TO PUBLIC;
ALTER TABLE waljet.consumer_declaration
    ADD COLUMN IF NOT EXISTS first_declared_at timestamptz NOT NULL DEFAULT statement_timestamp(),
    ADD COLUMN IF NOT EXISTS stream_marks jsonb DEFAULT waljet.stream_marks();
COMMENT ON COLUMN waljet.consumer_declaration.stream_marks IS 'What the checkpoints said at the first declaration.';
-- All objects of this part have one owner, also if a role with more privileges runs this.
DO $$
BEGIN
    EXECUTE format('ALTER FUNCTION waljet.stream_marks() OWNER TO %s',
        (SELECT relowner::regrole FROM pg_class WHERE oid = 'waljet.consumer_declaration'::regclass));
END
$$;
$sql$; END IF;
