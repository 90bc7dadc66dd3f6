-- Generated from migrations/. Do not edit: see schema/README.md.

-- Each step is a migration without its functions and views, because today's definitions have replaced those already.

IF installed < 2 THEN EXECUTE $sql$
-- Whoever may call waljet.first_time may call these.
REVOKE EXECUTE ON FUNCTION waljet.first_time_exact(text, text), waljet.first_time_exact(text, uuid) FROM PUBLIC;
DO $$
DECLARE
    caller text;
BEGIN
    FOR caller IN
        SELECT CASE WHEN a.grantee = 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END
        FROM pg_proc p, aclexplode(p.proacl) a
        WHERE p.pronamespace = 'waljet'::regnamespace AND p.proname = 'first_time'
    LOOP
        EXECUTE 'GRANT EXECUTE ON FUNCTION waljet.first_time_exact(text, text), waljet.first_time_exact(text, uuid) TO '
            || caller;
    END LOOP;
END
$$;
-- The owner of a schema may replace its tables, and so choose the code that a SECURITY DEFINER function runs. If these
-- objects were created by a role with more privileges, they now go to the owner of the schema.
DO $$
DECLARE
    names constant text := '^(inbox|inbox_version|first_time|first_time_exact|forget)$';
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
-- No unique index: two transactions that clean up at once would wait for each other.
CREATE TABLE IF NOT EXISTS waljet.inbox_forgotten (
    consumer text COLLATE "C" NOT NULL,
    since    timestamptz      NOT NULL DEFAULT now()
);
ALTER TABLE waljet.inbox_forgotten DISABLE ROW LEVEL SECURITY;
COMMENT ON TABLE waljet.inbox_forgotten IS 'The consumers of which waljet.forget has removed ids.';
-- Whoever may call waljet.first_time may call these. They belong to the owner of the table, who could otherwise replace
-- it, and so choose the code that they run with the privileges of another role.
REVOKE EXECUTE ON FUNCTION waljet.check_marked(text, text), waljet.check_start(text) FROM PUBLIC;
DO $$
DECLARE
    owner constant regrole := (SELECT relowner FROM pg_class WHERE oid = 'waljet.inbox'::regclass);
    caller text;
BEGIN
    FOR caller IN
        SELECT CASE WHEN a.grantee = 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END
        FROM pg_proc p, aclexplode(p.proacl) a
        WHERE p.pronamespace = 'waljet'::regnamespace AND p.proname = 'first_time'
    LOOP
        EXECUTE 'GRANT EXECUTE ON FUNCTION waljet.check_marked(text, text), waljet.check_start(text) TO ' || caller;
    END LOOP;
    EXECUTE 'ALTER TABLE waljet.inbox_forgotten OWNER TO ' || owner;
    EXECUTE 'ALTER FUNCTION waljet.check_marked(text, text) OWNER TO ' || owner;
    EXECUTE 'ALTER FUNCTION waljet.check_start(text) OWNER TO ' || owner;
END
$$;
$sql$; END IF;
