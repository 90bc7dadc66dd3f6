-- Adds waljet.first_time_exact, which takes an id as it is. waljet.first_time cuts it at ":replay:", which the id of an
-- event may contain. Both write to the same table. A role that gets its privileges later needs, too:
--   GRANT EXECUTE ON FUNCTION waljet.first_time_exact(text, text), waljet.first_time_exact(text, uuid) TO billing;

-- Never STRICT: NULL would read as "already processed".
CREATE OR REPLACE FUNCTION waljet.first_time_exact(consumer text, event_id text) RETURNS boolean
    LANGUAGE plpgsql VOLATILE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    bytes constant integer := octet_length(consumer) + octet_length(event_id);
BEGIN
    IF coalesce(consumer, '') = '' COLLATE "C" THEN
        RAISE invalid_parameter_value USING MESSAGE = 'waljet.first_time_exact: the name of the consumer is empty',
            HINT = 'Each service that has effects of its own needs a name, such as billing.';
    ELSIF coalesce(event_id, '') = '' COLLATE "C" THEN
        RAISE invalid_parameter_value USING MESSAGE = 'waljet.first_time_exact: the id of the event is empty',
            HINT = 'It is the header Waljet-Replay-Id if the message has it, and Nats-Msg-Id otherwise.';
    ELSIF bytes > 2500 THEN
        RAISE invalid_parameter_value USING MESSAGE = format('waljet.first_time_exact: the name of the consumer and '
            'the id of the event have %s bytes, at most 2500 are possible', bytes);
    END IF;
    -- Waits for a transaction that has inserted the same id, and inserts if that one is rolled back.
    INSERT INTO waljet.inbox (consumer, event_id) VALUES ($1, $2) ON CONFLICT DO NOTHING;
    RETURN FOUND;
END
$$;

-- For drivers that send a uuid as such.
CREATE OR REPLACE FUNCTION waljet.first_time_exact(consumer text, event_id uuid) RETURNS boolean
    LANGUAGE plpgsql VOLATILE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    RETURN waljet.first_time_exact($1, $2::text);
END
$$;

COMMENT ON FUNCTION waljet.first_time_exact(text, text) IS 'Marks exactly this id as processed; false if it was.';
COMMENT ON FUNCTION waljet.first_time_exact(text, uuid) IS 'Marks exactly this id as processed; false if it was.';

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

CREATE OR REPLACE FUNCTION waljet.inbox_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 2, '0.1.0' $$;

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
