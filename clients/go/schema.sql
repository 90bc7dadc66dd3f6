-- waljet 0.8.0. This can run in a transaction, and more than once.

DO $outbox$ DECLARE is_new boolean; BEGIN
PERFORM pg_advisory_xact_lock(1463897418, 0);
is_new := to_regnamespace('waljet') IS NULL OR EXISTS (SELECT FROM pg_tables WHERE schemaname = 'waljet' AND tablename = 'outbox_mark');
is_new := is_new OR to_regclass('public.outbox') IS NULL;
DECLARE existing constant oid[] := ARRAY(SELECT to_regclass('public.outbox')::oid UNION SELECT objid FROM pg_catalog.pg_depend WHERE (classid, refclassid, refobjid) = ('pg_class'::regclass, 'pg_class'::regclass, to_regclass('public.outbox')));
    revocation text;
BEGIN
IF to_regclass('public.outbox') IS NULL THEN EXECUTE $sql$
-- The outbox table. A row is an event: it is written in the transaction that it describes, and never changed. The relay reads it
-- from the WAL and does not update it, so rows may be deleted at any time, even in the same transaction.
--
-- The constraints let a producer's mistake fail in the producer's own transaction, not in the relay.

CREATE TABLE public.outbox (
    id             uuid        NOT NULL DEFAULT gen_random_uuid(),
    aggregate_type text        NOT NULL CHECK (aggregate_type <> ''),
    aggregate_id   text        NOT NULL CHECK (aggregate_id <> ''),
    event_type     text        NOT NULL CHECK (event_type <> ''),
    payload        jsonb,
    headers        jsonb       NOT NULL DEFAULT '{}' CHECK (jsonb_typeof(headers) = 'object'),
    tenant_id      text,
    schema_version integer     NOT NULL DEFAULT 1 CHECK (schema_version > 0),
    created_at     timestamptz NOT NULL DEFAULT now(),
    seq            bigint      NOT NULL GENERATED ALWAYS AS IDENTITY,
    xid            xid8        NOT NULL DEFAULT pg_current_xact_id(),
    -- No stream stores more, and the relay would have to hold all of it in memory.
    CONSTRAINT event_has_at_most_64_mib CHECK (
        coalesce(octet_length(payload::text), 0) + octet_length(headers::text) + coalesce(octet_length(tenant_id), 0)
        + octet_length(aggregate_type) + octet_length(aggregate_id) + octet_length(event_type) <= 67108864),
    PRIMARY KEY (id)
);

COMMENT ON TABLE public.outbox IS 'Events, written with the changes that they tell of; relayed from the WAL.';
COMMENT ON COLUMN public.outbox.id IS 'The event id: the same event never has two.';
COMMENT ON COLUMN public.outbox.aggregate_type IS 'The kind of thing that the event is about, such as order.';
COMMENT ON COLUMN public.outbox.aggregate_id IS 'Which one it is about; events of one aggregate keep their order.';
COMMENT ON COLUMN public.outbox.event_type IS 'What happened, such as created.';
COMMENT ON COLUMN public.outbox.payload IS 'The content, passed on byte for byte.';
COMMENT ON COLUMN public.outbox.headers IS 'Message headers, such as traceparent: an object of strings.';
COMMENT ON COLUMN public.outbox.tenant_id IS 'Whose it is, where that matters.';
COMMENT ON COLUMN public.outbox.schema_version IS 'The version of the content''s schema.';
COMMENT ON COLUMN public.outbox.created_at IS 'When the transaction began.';
COMMENT ON COLUMN public.outbox.seq IS 'The order of insertion, which is not the order of commit.';
COMMENT ON COLUMN public.outbox.xid IS 'The transaction that wrote it.';
$sql$; END IF;
-- Default privileges, such as those of anon on Supabase, must not apply to a new table of events.
FOR revocation IN
    SELECT DISTINCT format('REVOKE ALL ON %s FROM %s', c.oid::regclass,
        coalesce(nullif(a.grantee, 0)::regrole::text, 'PUBLIC'))
    FROM pg_catalog.pg_class c, pg_catalog.pg_default_acl d, aclexplode(d.defaclacl) a
    WHERE c.oid IN (SELECT to_regclass('public.outbox')::oid UNION SELECT objid FROM pg_catalog.pg_depend WHERE (classid, refclassid, refobjid) = ('pg_class'::regclass, 'pg_class'::regclass, to_regclass('public.outbox')))
        AND array_position(existing, c.oid) IS NULL AND c.relacl IS NOT NULL AND a.grantee <> c.relowner
        AND pg_get_userbyid(d.defaclrole) = current_user AND d.defaclnamespace IN (0, c.relnamespace)
        AND d.defaclobjtype IN ('r', 'S')
LOOP
    EXECUTE revocation;
END LOOP;
END;
IF is_new THEN EXECUTE $sql$
-- Marks a new outbox with the time, the cluster and the database. The first waljet serve publishes the rows from that time
-- on, unless the mark has come with a copy. It is the comment of the table's sequence, which needs no schema waljet, and
-- which ORMs do not compare with their models.
DO $mark$
DECLARE
    numbers regclass;
BEGIN
    SELECT pg_get_serial_sequence('public.outbox', attname) INTO numbers
    FROM pg_attribute WHERE attrelid = to_regclass('public.outbox') AND attname = 'seq';
    IF numbers IS NOT NULL AND obj_description(numbers, 'pg_class') IS NULL AND pg_sequence_last_value(numbers) IS NULL THEN
        EXECUTE format('COMMENT ON SEQUENCE %s IS ''[waljet.created: %s %s/%s/%s]''', numbers, to_json(now()) #>> '{}',
            (pg_control_system()).system_identifier, (SELECT oid FROM pg_database WHERE datname = current_database()), numbers::oid);
    END IF;
EXCEPTION WHEN insufficient_privilege THEN
    RAISE NOTICE 'the outbox was not marked as new: %', SQLERRM;
END
$mark$;
$sql$; END IF;
END $outbox$;

DO $inbox$
#variable_conflict use_column
DECLARE part_state text; installed integer; is_owner boolean;
path constant text := current_setting('search_path'); BEGIN
PERFORM pg_advisory_xact_lock(1463897418, 0);
part_state := (WITH own AS (SELECT oid, nspowner FROM pg_catalog.pg_namespace WHERE nspname = 'waljet'),
            objects AS NOT MATERIALIZED (
                SELECT proname AS name, proowner AS owner, prosrc AS body
                FROM pg_catalog.pg_proc WHERE pronamespace = (SELECT oid FROM own)
                UNION ALL SELECT relname, relowner, ''
                FROM pg_catalog.pg_class WHERE relnamespace = (SELECT oid FROM own)),
            mark AS (SELECT owner FROM objects WHERE name = ANY ('{first_time}') ORDER BY name LIMIT 1),
            stated AS (
                SELECT regexp_match(body, '([0-9]{1,9}), *''([0-9.]+)''') AS found
                FROM objects WHERE name = 'inbox_version' LIMIT 1)
            SELECT concat_ws(' ',
                CASE WHEN EXISTS (TABLE mark) THEN coalesce((SELECT found[1] || ' ' || found[2] FROM stated), '1 0')
                    ELSE '0 0' END,
                (SELECT (pg_has_role(oid, 'USAGE') AND pg_has_role(oid,
                        CASE WHEN current_setting('server_version_num')::integer < 160000 THEN 'MEMBER' ELSE 'SET' END)
                    )::text || ' ' || rolsuper || ' ' || (rolname = current_user) || ' ' || quote_ident(rolname)
                FROM pg_catalog.pg_roles WHERE oid = coalesce((TABLE mark), (SELECT nspowner FROM own)))));
installed := split_part(part_state, ' ', 1);
is_owner := split_part(part_state, ' ', 3) = 'true';
IF installed >= 4 THEN RETURN; END IF;
IF installed > 0 AND NOT is_owner THEN RAISE insufficient_privilege USING MESSAGE = format('part inbox of schema waljet has version %s, but needs version 4, and this role does not own it; run waljet init as its owner, and then repeat this migration', installed); END IF;
PERFORM set_config('search_path', 'pg_catalog, pg_temp', true);
DECLARE existing constant oid[] := ARRAY(SELECT oid FROM pg_catalog.pg_class WHERE relnamespace = to_regnamespace('waljet'));
    revocation text;
BEGIN
-- Part inbox: makes the effect of an event happen once, for a service that reads the stream by itself.
--
-- The service calls waljet.first_time_exact in the transaction that has the effect, and acknowledges the message after
-- the commit. The database is the consumer's own, which need not be that of the outbox.

IF to_regnamespace('waljet') IS NULL THEN CREATE SCHEMA waljet; END IF;

IF installed = 0 THEN EXECUTE $sql$
-- ==== Tables ====

-- The ids of the events that each consumer has processed. They are compared byte by byte, so that a new version of the
-- system's language rules cannot break the unique index.
CREATE TABLE waljet.inbox (
    consumer text COLLATE "C" NOT NULL,
    event_id text COLLATE "C" NOT NULL,
    at       timestamptz      NOT NULL DEFAULT now(),
    PRIMARY KEY (consumer, event_id)
);
-- For clean-up, which otherwise reads the whole table for each batch.
CREATE INDEX inbox_at ON waljet.inbox (consumer, at);
COMMENT ON TABLE waljet.inbox IS 'The events that each consumer has processed.';
COMMENT ON COLUMN waljet.inbox.consumer IS 'The service that processed the event.';
COMMENT ON COLUMN waljet.inbox.event_id IS 'The id of the event: the header Nats-Msg-Id, without what waljet replay adds to it.';
COMMENT ON COLUMN waljet.inbox.at IS 'When the transaction began that processed it.';

-- The consumers of which waljet.forget has removed ids. It has no unique index: two transactions that clean up at once
-- would wait for each other.
CREATE TABLE waljet.inbox_forgotten (
    consumer text COLLATE "C" NOT NULL,
    since    timestamptz      NOT NULL DEFAULT now()
);
COMMENT ON TABLE waljet.inbox_forgotten IS 'The consumers of which waljet.forget has removed ids.';

-- Grants decide who may use the tables. Some databases turn this on for every new table, and then only its owner sees a
-- row.
ALTER TABLE waljet.inbox DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.inbox_forgotten DISABLE ROW LEVEL SECURITY;
$sql$; END IF;

EXECUTE $sql$
-- ==== Functions ====

-- Like waljet.first_time_exact, but a copy that `waljet replay` has made counts as its original, unless it is from the
-- run that `replay` names. For this the id is cut at ":replay:". If the ids of events can contain that text, use
-- waljet.first_time_exact. The texts that come in may have any collation, and some collations cannot be searched.
CREATE OR REPLACE FUNCTION waljet.first_time(consumer text, event_id text, replay text DEFAULT NULL) RETURNS boolean
    LANGUAGE plpgsql VOLATILE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    -- What stands between the id of an event and the run of waljet replay that made a copy of it.
    mark constant text := ':replay:';
    id text := event_id;
BEGIN
    IF strpos(event_id COLLATE "C", mark COLLATE "C") > 1 THEN
        id := split_part(event_id COLLATE "C", mark COLLATE "C", 1);
        IF right(event_id, length(mark || replay)) = mark || replay COLLATE "C" THEN
            id := id || mark || replay;
        END IF;
    END IF;
    RETURN waljet.first_time_exact($1, id);
END
$$;
COMMENT ON FUNCTION waljet.first_time(text, text, text) IS 'Marks an event as processed in this transaction; false where it already was.';

-- For drivers that send a uuid as such.
CREATE OR REPLACE FUNCTION waljet.first_time(consumer text, event_id uuid, replay text DEFAULT NULL) RETURNS boolean
    LANGUAGE plpgsql VOLATILE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    RETURN waljet.first_time($1, $2::text, $3);
END
$$;
COMMENT ON FUNCTION waljet.first_time(text, uuid, text) IS 'Marks an event as processed in this transaction; false where it already was.';

-- Removes one batch of old ids, since a function cannot commit: call it in a transaction of its own, until it returns
-- less than at_most. The age of an id is counted from the newest one, so a consumer that stood still has forgotten
-- nothing.
CREATE OR REPLACE FUNCTION waljet.forget(consumer text, older_than interval, at_most integer DEFAULT 5000)
    RETURNS integer
    LANGUAGE plpgsql VOLATILE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    removed integer;
BEGIN
    IF to_regclass('waljet.consumer_alias') IS NOT NULL THEN
        consumer := waljet.inbox_name(consumer);
    END IF;
    IF coalesce(consumer, '') = '' COLLATE "C" THEN
        RAISE invalid_parameter_value USING MESSAGE = 'waljet.forget: the name of the consumer is empty';
    ELSIF older_than IS NULL OR older_than < interval '0' THEN
        RAISE invalid_parameter_value USING MESSAGE = format(
            'waljet.forget: older_than is %s, expected an interval such as 7 days', coalesce(older_than::text, 'NULL'));
    ELSIF at_most IS NULL OR at_most < 1 THEN
        RAISE invalid_parameter_value USING MESSAGE = format(
            'waljet.forget: at_most is %s, expected a number from 1', coalesce(at_most::text, 'NULL'));
    ELSIF older_than BETWEEN interval '1 s' AND interval '366 s'
        AND current_setting('waljet.forget_has_warned', true) IS DISTINCT FROM 'on'
    THEN
        PERFORM set_config('waljet.forget_has_warned', 'on', false);
        RAISE WARNING 'waljet.forget: older_than is only %, so an event that comes again after that time takes effect '
            'twice; a number without a unit means seconds, so write days as in ''7 days''', older_than;
    END IF;
    -- Two that clean up at once take different rows.
    DELETE FROM waljet.inbox old WHERE old.ctid = ANY (ARRAY(
        SELECT i.ctid FROM waljet.inbox i
        WHERE i.consumer = $1 COLLATE "C"
            AND i.at < (SELECT max(newest.at) FROM waljet.inbox newest WHERE newest.consumer = $1 COLLATE "C") - $2
        ORDER BY i.at LIMIT $3 FOR UPDATE SKIP LOCKED));
    GET DIAGNOSTICS removed = ROW_COUNT;
    INSERT INTO waljet.inbox_forgotten (consumer) SELECT $1
    WHERE removed > 0 AND NOT EXISTS (SELECT FROM waljet.inbox_forgotten f WHERE f.consumer = $1 COLLATE "C");
    RETURN removed;
END
$$;
COMMENT ON FUNCTION waljet.forget(text, interval, integer) IS 'Removes one batch of old ids, and returns their number.';

-- Marks an event as processed in this transaction, and returns false if it was processed before. The function must
-- never be STRICT: a result of NULL would read as "already processed".
CREATE OR REPLACE FUNCTION waljet.first_time_exact(consumer text, event_id text) RETURNS boolean
    LANGUAGE plpgsql VOLATILE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    bytes constant integer := octet_length(consumer) + octet_length(event_id);
BEGIN
    -- A renamed consumer keeps its ids. A database need not have the part that knows the names.
    IF to_regclass('waljet.consumer_alias') IS NOT NULL THEN
        consumer := waljet.inbox_name(consumer);
    END IF;
    IF coalesce(consumer, '') = '' COLLATE "C" THEN
        RAISE invalid_parameter_value USING MESSAGE = 'waljet.first_time: the name of the consumer is empty',
            HINT = 'Each service that has effects of its own needs a name, such as billing.';
    ELSIF coalesce(event_id, '') = '' COLLATE "C" THEN
        RAISE invalid_parameter_value USING MESSAGE = 'waljet.first_time: the id of the event is empty',
            HINT = 'It is the header Waljet-Replay-Id if the message has it, and Nats-Msg-Id otherwise.';
    ELSIF bytes > 2500 THEN
        RAISE invalid_parameter_value USING MESSAGE = format('waljet.first_time: the name of the consumer and '
            'the id of the event have %s bytes, at most 2500 are possible', bytes);
    END IF;
    -- The message is acknowledged after the commit. If a crash then undid the commit, the event would not come again.
    IF current_setting('synchronous_commit') = 'off' THEN
        SET LOCAL synchronous_commit = on;
    END IF;
    -- Waits for a transaction that has inserted the same id, and inserts if that one is rolled back.
    INSERT INTO waljet.inbox (consumer, event_id) VALUES ($1, $2) ON CONFLICT DO NOTHING;
    RETURN FOUND;
END
$$;
COMMENT ON FUNCTION waljet.first_time_exact(text, text) IS 'Marks exactly this id as processed; false if it was.';

-- For drivers that send a uuid as such.
CREATE OR REPLACE FUNCTION waljet.first_time_exact(consumer text, event_id uuid) RETURNS boolean
    LANGUAGE plpgsql VOLATILE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    RETURN waljet.first_time_exact($1, $2::text);
END
$$;
COMMENT ON FUNCTION waljet.first_time_exact(text, uuid) IS 'Marks exactly this id as processed; false if it was.';

-- The last statement before COMMIT. After an error that the service has caught, the server refuses every statement but
-- COMMIT, which rolls back and succeeds. After a ROLLBACK of the service, the mark is gone.
CREATE OR REPLACE FUNCTION waljet.check_marked(consumer text, event_id text) RETURNS boolean
    LANGUAGE plpgsql VOLATILE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    IF to_regclass('waljet.consumer_alias') IS NOT NULL THEN
        consumer := waljet.inbox_name(consumer);
    END IF;
    PERFORM FROM waljet.inbox i WHERE i.consumer = $1 COLLATE "C" AND i.event_id = $2 COLLATE "C";
    IF NOT FOUND THEN
        RAISE invalid_transaction_termination USING
            MESSAGE = format('event "%s" of consumer "%s" is not marked: its transaction was rolled back', $2, $1),
            HINT = 'Do not acknowledge the message. Let the handler raise its errors, and not end the transaction.';
    END IF;
    RETURN true;
END
$$;
COMMENT ON FUNCTION waljet.check_marked(text, text) IS 'Fails if the transaction that marked an event was rolled back.';

-- For a service that is about to read a stream from its beginning. No time tells which of those events are forgotten
-- ones: a catch-up stores old events with new times. So this names an event after which nothing is forgotten.
CREATE OR REPLACE FUNCTION waljet.check_start(consumer text) RETURNS boolean
    LANGUAGE plpgsql VOLATILE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    middle text;
BEGIN
    IF to_regclass('waljet.consumer_alias') IS NOT NULL THEN
        consumer := waljet.inbox_name(consumer);
    END IF;
    PERFORM FROM waljet.inbox_forgotten f WHERE f.consumer = $1 COLLATE "C";
    IF NOT FOUND THEN
        RETURN true;
    END IF;
    -- Partitions and a catch-up change the order a little. That is harmless far from the oldest id and from the newest.
    SELECT i.event_id INTO middle FROM waljet.inbox i
    WHERE i.consumer = $1 COLLATE "C" AND i.at <= (
        SELECT min(a.at) + (max(a.at) - min(a.at)) / 2 FROM waljet.inbox a WHERE a.consumer = $1 COLLATE "C")
    ORDER BY i.at DESC LIMIT 1;
    -- Somebody has removed all ids, in order to process everything again. waljet.forget always leaves one.
    IF NOT FOUND THEN
        RETURN true;
    END IF;
    -- Some drivers show only the message.
    RAISE object_not_in_prerequisite_state USING MESSAGE = format('consumer "%s" has forgotten old events, which would '
        'take effect again from the beginning of the stream; let it begin at one that it knows: '
        'waljet seek --event %L --consumer %1$L', $1, middle);
END
$$;
COMMENT ON FUNCTION waljet.check_start(text) IS 'Fails if waljet.forget has removed ids of the consumer.';

CREATE OR REPLACE FUNCTION waljet.inbox_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 4, '0.1.0' $$;
$sql$;

IF installed = 0 THEN EXECUTE $sql$
-- ==== Privileges ====

-- Whoever may call these functions decides which events a service takes for processed. A service needs no privilege on
-- the tables, but USAGE on the schema and EXECUTE on the functions: `waljet init --consumer --grant-to ROLE` grants
-- both.

REVOKE EXECUTE ON FUNCTION waljet.first_time(text, text, text), waljet.first_time(text, uuid, text),
    waljet.forget(text, interval, integer) FROM PUBLIC;
REVOKE EXECUTE ON FUNCTION waljet.first_time_exact(text, text), waljet.first_time_exact(text, uuid) FROM PUBLIC;
REVOKE EXECUTE ON FUNCTION waljet.check_marked(text, text), waljet.check_start(text) FROM PUBLIC;
$sql$; END IF;

IF installed = 0 THEN EXECUTE $sql$
-- ==== Owners ====

-- The owner of a schema may replace its tables, and so choose the code that a SECURITY DEFINER function runs. If a role
-- with more privileges has created these objects, they go to the owner of the schema.
DO $$
DECLARE
    names constant name[] := '{check_marked, check_start, first_time, first_time_exact,
        forget, inbox, inbox_forgotten, inbox_version}';
    statement text;
BEGIN
    FOR statement IN
        SELECT format('ALTER %s %s OWNER TO %I', o.kind, o.name, heir.rolname)
        FROM (SELECT 'TABLE', oid::regclass::text, relowner, relnamespace FROM pg_class WHERE relname = ANY (names)
              UNION ALL
              SELECT 'FUNCTION', oid::regprocedure::text, proowner, pronamespace FROM pg_proc
              WHERE proname = ANY (names)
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

IF installed > 0 THEN
-- ==== Only for an older database ====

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
END IF;
-- Default privileges, such as those of anon on Supabase, must not apply to a new table of events.
FOR revocation IN
    SELECT DISTINCT format('REVOKE ALL ON %s FROM %s', c.oid::regclass,
        coalesce(nullif(a.grantee, 0)::regrole::text, 'PUBLIC'))
    FROM pg_catalog.pg_class c, pg_catalog.pg_default_acl d, aclexplode(d.defaclacl) a
    WHERE c.oid IN (SELECT oid FROM pg_catalog.pg_class WHERE relnamespace = to_regnamespace('waljet'))
        AND array_position(existing, c.oid) IS NULL AND c.relacl IS NOT NULL AND a.grantee <> c.relowner
        AND pg_get_userbyid(d.defaclrole) = current_user AND d.defaclnamespace IN (0, c.relnamespace)
        AND d.defaclobjtype IN ('r', 'S')
LOOP
    EXECUTE revocation;
END LOOP;
END;
PERFORM set_config('search_path', path, true);
END $inbox$;

DO $consumers$
#variable_conflict use_column
DECLARE part_state text; installed integer; is_owner boolean;
path constant text := current_setting('search_path'); BEGIN
PERFORM pg_advisory_xact_lock(1463897418, 0);
part_state := (WITH own AS (SELECT oid, nspowner FROM pg_catalog.pg_namespace WHERE nspname = 'waljet'),
            objects AS NOT MATERIALIZED (
                SELECT proname AS name, proowner AS owner, prosrc AS body
                FROM pg_catalog.pg_proc WHERE pronamespace = (SELECT oid FROM own)
                UNION ALL SELECT relname, relowner, ''
                FROM pg_catalog.pg_class WHERE relnamespace = (SELECT oid FROM own)),
            mark AS (SELECT owner FROM objects WHERE name = ANY ('{begin_event}') ORDER BY name LIMIT 1),
            stated AS (
                SELECT regexp_match(body, '([0-9]{1,9}), *''([0-9.]+)''') AS found
                FROM objects WHERE name = 'consumers_version' LIMIT 1)
            SELECT concat_ws(' ',
                CASE WHEN EXISTS (TABLE mark) THEN coalesce((SELECT found[1] || ' ' || found[2] FROM stated), '1 0')
                    ELSE '0 0' END,
                (SELECT (pg_has_role(oid, 'USAGE') AND pg_has_role(oid,
                        CASE WHEN current_setting('server_version_num')::integer < 160000 THEN 'MEMBER' ELSE 'SET' END)
                    )::text || ' ' || rolsuper || ' ' || (rolname = current_user) || ' ' || quote_ident(rolname)
                FROM pg_catalog.pg_roles WHERE oid = coalesce((TABLE mark), (SELECT nspowner FROM own)))));
installed := split_part(part_state, ' ', 1);
is_owner := split_part(part_state, ' ', 3) = 'true';
IF installed >= 18 THEN RETURN; END IF;
IF installed > 0 AND NOT is_owner THEN RAISE insufficient_privilege USING MESSAGE = format('part consumers of schema waljet has version %s, but needs version 18, and this role does not own it; run waljet init as its owner, and then repeat this migration', installed); END IF;
PERFORM set_config('search_path', 'pg_catalog, pg_temp', true);
IF installed BETWEEN 7 AND 16 THEN EXECUTE $sql$
SELECT pg_advisory_xact_lock(1463897418, id) FROM waljet.consumer
WHERE name NOT IN (SELECT name FROM waljet.consumer_declaration);
LOCK TABLE waljet.consumer;
$sql$; END IF;
DECLARE existing constant oid[] := ARRAY(SELECT oid FROM pg_catalog.pg_class WHERE relnamespace = to_regnamespace('waljet'));
    revocation text;
BEGIN
-- Part consumers: where each consumer is in the stream, which of its events have failed, and what its workers have
-- declared.
--
-- One process at a time owns a consumer: a service with the crate waljet-consumer, or `waljet dispatch`. The crate
-- claims an event with waljet.begin_event, and the workers of a dispatcher with waljet.claim. Times of type bigint are
-- microseconds since 2000-01-01 00:00 UTC, by the clock of the NATS server.

IF to_regnamespace('waljet') IS NULL THEN CREATE SCHEMA waljet; END IF;

EXECUTE $sql$
-- ==== Functions for defaults ====

-- Returns up to where the relays of this database have filled their streams. With this, the first dispatcher of a
-- consumer finds out whether the stream has lost events since the declaration. A consumer's database need not have a
-- relay.
CREATE OR REPLACE FUNCTION waljet.stream_marks() RETURNS jsonb
    LANGUAGE plpgsql STABLE
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    -- The owner of a table chooses the code that reading it runs, so it must have the caller's privileges already.
    IF EXISTS (
        SELECT FROM pg_class WHERE oid = to_regclass('waljet.checkpoint')
            AND pg_has_role(relowner, current_user, 'USAGE') AND has_table_privilege(oid, 'SELECT')
    ) THEN
        RETURN (
            SELECT jsonb_agg(jsonb_build_object('stream', stream, 'created', stream_created, 'sequence', stream_sequence))
            FROM waljet.checkpoint WHERE (stream, stream_created, stream_sequence) IS NOT NULL
        );
    END IF;
    RETURN NULL;
END
$$;

-- Returns the cluster, and its oldest transaction that has not ended, such as '7431018562904 812'. A row that an earlier
-- transaction has written is older than this call, whenever a catch-up publishes it.
CREATE OR REPLACE FUNCTION waljet.oldest_transaction() RETURNS text
    LANGUAGE plpgsql VOLATILE
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    RETURN format('%s %s', (pg_control_system()).system_identifier, pg_snapshot_xmin(pg_current_snapshot()));
EXCEPTION WHEN insufficient_privilege OR feature_not_supported THEN
    -- Some managed services do not offer this function.
    RETURN NULL;
END
$$;
$sql$;

IF installed = 0 THEN EXECUTE $sql$
-- ==== Tables ====

-- Written only when another process becomes the owner. Names are compared byte by byte, so that a new version of the system's language rules
-- cannot break the index.
CREATE TABLE waljet.consumer (
    id             integer          GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    name           text COLLATE "C" NOT NULL UNIQUE,
    stream         text             NOT NULL,
    stream_created bigint           NOT NULL,
    epoch          bigint           NOT NULL DEFAULT 0,
    owner          text,
    subjects       bytea            NOT NULL DEFAULT '>',  -- UTF-8, separated by blanks

    bound_role     text
);
COMMENT ON TABLE waljet.consumer IS 'The consumers of the crate waljet-consumer, with the process that owns each.';
COMMENT ON COLUMN waljet.consumer.bound_role IS 'A copy from waljet.consumer_declaration, so that a claim reads only one table.';

-- Written every few seconds, through a connection that its owner keeps. Another process can take over when that has ended.
CREATE TABLE waljet.consumer_position (
    consumer    integer     PRIMARY KEY REFERENCES waljet.consumer ON DELETE CASCADE,
    done_to     bigint      NOT NULL,
    stored_at   bigint      NOT NULL,
    seen_at     timestamptz NOT NULL,
    backend     integer,

    fingerprint bigint
) WITH (fillfactor = 10);
COMMENT ON TABLE waljet.consumer_position IS 'Up to where in the stream each consumer has finished all events.';
COMMENT ON COLUMN waljet.consumer_position.fingerprint IS 'Identifies the event at done_to after a refill of the stream, which changes stored_at.';

-- A row for each event that is finished while an earlier one is not. No foreign key: it would lock the consumer's row for each event.
CREATE TABLE waljet.consumer_done (
    consumer    integer NOT NULL,
    sequence    bigint  NOT NULL,
    stored_at   bigint  NOT NULL,
    PRIMARY KEY (consumer, sequence, stored_at),

    fingerprint bigint,

    id_hash     bigint
);
COMMENT ON TABLE waljet.consumer_done IS 'The events that are finished after that position.';
COMMENT ON COLUMN waljet.consumer_done.id_hash IS 'Identifies the event at any sequence. NULL if an older program has stored the row.';

-- The events that wait in the database: those that have failed, those that were moved here so that they hold back no
-- others, and the later ones of their aggregates. A row without a reason only waits for its turn.
CREATE TABLE waljet.consumer_event (
    number                 bigint           GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    consumer               integer          NOT NULL REFERENCES waljet.consumer ON DELETE CASCADE,
    sequence               bigint,  -- NULL if the stream has given it to another message
    key                    text COLLATE "C" NOT NULL,
    event_id               text             NOT NULL,
    head                   bytea            NOT NULL,  -- id, subject and headers, as JSON in UTF-8
    payload                bytea            NOT NULL,
    attempts               integer          NOT NULL DEFAULT 0,
    due                    timestamptz,
    dead                   boolean          NOT NULL DEFAULT false,
    reason                 text,
    history                bytea            NOT NULL DEFAULT '',  -- what operators did, a line of JSON for each
    stored_at              timestamptz      NOT NULL DEFAULT now(),
    changed_at             timestamptz      NOT NULL DEFAULT now(),

    event_type             bytea,
    published_at           timestamptz,
    retried_for            float8           NOT NULL DEFAULT 0,
    is_postponed           boolean          NOT NULL DEFAULT false,
    is_early               boolean          NOT NULL DEFAULT false,
    was_early_after_outage boolean          NOT NULL DEFAULT false
);
CREATE INDEX consumer_event_key ON waljet.consumer_event (consumer, key, number);
CREATE INDEX consumer_event_due ON waljet.consumer_event (consumer, due) WHERE due IS NOT NULL;
-- Monitoring reads the number and the age of the waiting events from this index, since there can be a million.
CREATE INDEX consumer_event_age ON waljet.consumer_event (consumer, coalesce(published_at, stored_at))
    WHERE NOT dead;
-- Finds the few events that have failed among the many that only wait for their turn.
CREATE INDEX consumer_event_failed ON waljet.consumer_event (consumer, key)
    WHERE dead OR attempts > 0 OR is_postponed OR reason IS NOT NULL;
COMMENT ON TABLE waljet.consumer_event IS 'Events that failed: tried again when they are due, or dead letters. Later ones of their aggregates wait behind them.';
COMMENT ON COLUMN waljet.consumer_event.event_type IS 'Such as order.created, in UTF-8. NULL if an older program has stored the row.';
COMMENT ON COLUMN waljet.consumer_event.published_at IS 'When the stream stored the event. NULL if an older program has stored the row.';
COMMENT ON COLUMN waljet.consumer_event.retried_for IS 'How many seconds of retry_for the event has used.';
COMMENT ON COLUMN waljet.consumer_event.is_postponed IS 'The handler has chosen the time in due, with RetryLater.';
COMMENT ON COLUMN waljet.consumer_event.is_early IS 'The next try was brought forward, so it is no attempt.';
COMMENT ON COLUMN waljet.consumer_event.was_early_after_outage IS 'The end of an outage has brought a try forward, which it does only once.';

-- What `waljet dead-letters discard` has removed from waljet.consumer_event, without the payloads.
CREATE TABLE waljet.consumer_discarded (
    LIKE waljet.consumer_event,
    PRIMARY KEY (number),
    FOREIGN KEY (consumer) REFERENCES waljet.consumer ON DELETE CASCADE
);
CREATE INDEX consumer_discarded_due ON waljet.consumer_discarded (consumer, due);
-- This table has the columns of waljet.consumer_event in the same order, because programs read both with one UNION.
-- The constraints have the names that LIKE gives them in PostgreSQL 18. Older programs add rows without these columns.
ALTER TABLE waljet.consumer_discarded
    ALTER COLUMN retried_for SET DEFAULT 0,
    ALTER COLUMN is_postponed SET DEFAULT false,
    ALTER COLUMN is_early SET DEFAULT false,
    ALTER COLUMN was_early_after_outage SET DEFAULT false;
COMMENT ON TABLE waljet.consumer_discarded IS 'Events that an operator has discarded: who did it, and why.';
COMMENT ON COLUMN waljet.consumer_discarded.due IS 'When the row is deleted: dead_letter.keep after the discard.';

-- What workers have declared with waljet.add_consumer. A dispatcher adds the row of waljet.consumer, because only it
-- knows the stream.
CREATE TABLE waljet.consumer_declaration (
    name              text COLLATE "C" PRIMARY KEY,
    identity          uuid             NOT NULL DEFAULT gen_random_uuid(),
    consumer          integer          UNIQUE REFERENCES waljet.consumer ON DELETE CASCADE,
    attempts          integer          NOT NULL,
    declared_at       timestamptz      NOT NULL,  -- the last time; workers repeat it while no dispatcher answers
    accepted_gaps     text[]           NOT NULL DEFAULT '{}',
    replays           text[]           NOT NULL DEFAULT '{}',

    first_declared_at timestamptz      NOT NULL DEFAULT statement_timestamp(),
    stream_marks      jsonb            DEFAULT waljet.stream_marks(),

    paused_types      text[]           NOT NULL DEFAULT '{}',
    resumes           integer          NOT NULL DEFAULT 0,
    resumed_type      text             NOT NULL DEFAULT '*',

    stream            text,
    bound_role        text,

    former_types      jsonb            NOT NULL DEFAULT '[]',
    recorded_since    timestamptz      DEFAULT now(),

    pause_notes       jsonb            NOT NULL DEFAULT '{}',

    start_check       text
);
COMMENT ON TABLE waljet.consumer_declaration IS 'The consumers that workers have declared with waljet.add_consumer.';
COMMENT ON COLUMN waljet.consumer_declaration.stream_marks IS 'What the checkpoints said at the first declaration.';
COMMENT ON COLUMN waljet.consumer_declaration.paused_types IS 'The types and patterns of waljet consumers pause. * is the whole consumer.';
COMMENT ON COLUMN waljet.consumer_declaration.resumes IS 'How often waljet consumers resume was run. The dispatcher acts when this changes.';
COMMENT ON COLUMN waljet.consumer_declaration.resumed_type IS 'The type or pattern of the last of those commands.';
COMMENT ON COLUMN waljet.consumer_declaration.stream IS 'The stream that its workers have named. NULL: nats.stream of the dispatcher.';
COMMENT ON COLUMN waljet.consumer_declaration.bound_role IS 'Only this role and its members may work for the consumer. NULL: every role of a worker.';
COMMENT ON COLUMN waljet.consumer_declaration.former_types IS 'The types that were dropped, each with the events that it has covered.';
COMMENT ON COLUMN waljet.consumer_declaration.recorded_since IS 'Types that were dropped before this time are unknown. NULL: all are known.';
COMMENT ON COLUMN waljet.consumer_declaration.pause_notes IS 'For each of paused_types that was paused on the status page: by whom, when and why.';
COMMENT ON COLUMN waljet.consumer_declaration.start_check IS 'For a new consumer without a start: due until a dispatcher has looked for old events, and paused if it has found some.';

CREATE TABLE waljet.consumer_type (
    name               text COLLATE "C" NOT NULL REFERENCES waljet.consumer_declaration ON DELETE CASCADE,
    pattern            text COLLATE "C" NOT NULL,
    since              timestamptz,  -- NULL: from the first event of the stream
    PRIMARY KEY (name, pattern),

    counts_after       bigint,
    unsure_until       timestamptz,

    -- The default comes later, since it is not true for the rows that exist.
    oldest_transaction text             DEFAULT waljet.oldest_transaction(),

    backfill           jsonb,
    original_since     timestamptz,
    needs_check        boolean          NOT NULL DEFAULT false,
    skipped            jsonb
);
COMMENT ON TABLE waljet.consumer_type IS 'The types of events that each of them gets, and since when.';
COMMENT ON COLUMN waljet.consumer_type.counts_after IS 'All events after this sequence count, whenever they were committed. A restore or a rewind sets it.';
COMMENT ON COLUMN waljet.consumer_type.unsure_until IS 'While this equals since, the type may be older, because the database may have been restored.';
COMMENT ON COLUMN waljet.consumer_type.oldest_transaction IS 'What waljet.oldest_transaction returned when the type was declared.';
COMMENT ON COLUMN waljet.consumer_type.backfill IS 'The backfill that is requested or running, and how far it has come.';
COMMENT ON COLUMN waljet.consumer_type.original_since IS 'What since was before a backfill lowered it.';
COMMENT ON COLUMN waljet.consumer_type.needs_check IS 'The dispatcher has yet to look for events from shortly before the declaration.';
COMMENT ON COLUMN waljet.consumer_type.skipped IS 'What it has found, for waljet status.';

-- Apart from the declaration, so that a dispatcher never waits for a worker that is declaring.
CREATE TABLE waljet.consumer_dispatch (
    consumer          integer     PRIMARY KEY REFERENCES waljet.consumer ON DELETE CASCADE,
    workers           integer     NOT NULL DEFAULT 0,
    unserved          text[]      NOT NULL DEFAULT '{}',  -- declared types for which no worker has a handler
    gap               text,  -- the id of the gap at which the consumer has stopped

    report            jsonb,
    handover          jsonb,
    handover_at       timestamptz,

    database_history  text,
    server_started_at timestamptz,
    rival_stream      text,
    rival_seen_at     timestamptz
);
COMMENT ON TABLE waljet.consumer_dispatch IS 'What the dispatcher last knew about each of them.';
COMMENT ON COLUMN waljet.consumer_dispatch.report IS 'The limits of the handlers, and why events wait, for waljet status.';
COMMENT ON COLUMN waljet.consumer_dispatch.handover IS 'The pauses and outages of the handlers, for the next dispatcher.';
COMMENT ON COLUMN waljet.consumer_dispatch.handover_at IS 'The time from which the pauses in handover count.';
COMMENT ON COLUMN waljet.consumer_dispatch.database_history IS 'What waljet.database_history returned when the consumer last had workers.';
COMMENT ON COLUMN waljet.consumer_dispatch.server_started_at IS 'When the server of that time had started.';
COMMENT ON COLUMN waljet.consumer_dispatch.rival_stream IS 'The stream that another dispatcher would have given the consumer, since its workers name none.';
COMMENT ON COLUMN waljet.consumer_dispatch.rival_seen_at IS 'When that dispatcher last said so.';

-- A dispatcher writes these rows only when it stops. A ticket is valid while its row has the consumer's present epoch
-- and subject. A rewind changes the epoch. A restart, a restore and a copy of the database change the subject.
CREATE TABLE waljet.consumer_job (
    consumer     integer     NOT NULL REFERENCES waljet.consumer ON DELETE CASCADE,
    owner_lock   bigint      NOT NULL,
    task         bigint      NOT NULL,
    events       bigint[]    NOT NULL,  -- the numbers of its rows in waljet.consumer_event
    epoch        bigint,  -- NULL if the ticket is revoked
    work_subject text,
    terms        text        NOT NULL,  -- its limits and its rules for retries, as JSON
    reported_at  timestamptz NOT NULL DEFAULT clock_timestamp(),
    outcome      bytea,  -- its worker's answer, as JSON in UTF-8
    PRIMARY KEY (consumer, owner_lock, task)
);
COMMENT ON TABLE waljet.consumer_job IS 'The long jobs that have outlived their dispatcher, and what that has last heard of them.';

-- A row for each name that a renamed consumer has or had. Only triggers write it, and only functions read it, so no role
-- needs a privilege for it.
CREATE TABLE waljet.consumer_alias (
    name         text COLLATE "C" PRIMARY KEY,
    present_name text COLLATE "C" NOT NULL,
    first_name   text COLLATE "C" NOT NULL
);
COMMENT ON TABLE waljet.consumer_alias IS 'All names of the consumers that were renamed.';

-- While a consumer has rows here, its waljet.consumer_dispatch.handover has no waits. Each row has a list of
-- [limit, [counter, milliseconds until the rate allows a start, milliseconds until the pause ends]]. A counter is the
-- hash of a tenant. Of several waits with one counter, the longest counts.
CREATE TABLE waljet.consumer_wait (
    consumer   integer     NOT NULL REFERENCES waljet.consumer ON DELETE CASCADE,
    number     bigint      NOT NULL,
    written_at timestamptz NOT NULL DEFAULT now(),
    waits      jsonb       NOT NULL,
    PRIMARY KEY (consumer, number)
);
COMMENT ON TABLE waljet.consumer_wait IS 'A log of the quotas that tenants have used, and of their pauses, for the next dispatcher.';

-- Grants decide who may use the tables. Some databases turn this on for every new table, and then only its owner sees a
-- row.
ALTER TABLE waljet.consumer DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.consumer_position DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.consumer_done DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.consumer_event DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.consumer_discarded DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.consumer_declaration DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.consumer_type DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.consumer_dispatch DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.consumer_job DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.consumer_alias DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.consumer_wait DISABLE ROW LEVEL SECURITY;
$sql$; END IF;

EXECUTE $sql$
-- ==== Functions ====

-- The first statement of the transaction that has the effect. 1: process the event. 0: it was processed before. -1: another process is the
-- owner now, so roll back. An event of waljet.consumer_event has its number as sequence, and no time. The time limit, in milliseconds, is
-- for each later statement and each pause of the transaction: the server ends what the service has given up, or has lost the connection to.
CREATE OR REPLACE FUNCTION waljet.begin_event(consumer integer, epoch bigint, sequence bigint, stored_at bigint, time_limit integer) RETURNS integer
    LANGUAGE plpgsql VOLATILE
    SET search_path = pg_catalog, pg_temp
AS $$
#variable_conflict use_column
DECLARE
    setting text;
BEGIN
    IF $5 IS NOT NULL THEN
        FOREACH setting IN ARRAY ARRAY['statement_timeout', 'idle_in_transaction_session_timeout'] LOOP
            -- A shorter limit stays.
            IF current_setting(setting)::interval NOT BETWEEN interval '1 ms' AND $5 * interval '1 ms' THEN
                setting := set_config(setting, $5::text, true);
            END IF;
        END LOOP;
    END IF;
    -- A new owner waits for this lock, and with it for the end of this transaction. 1463897418 is WALJ in ASCII.
    IF NOT pg_try_advisory_xact_lock_shared(1463897418, $1) THEN
        PERFORM pg_advisory_xact_lock_shared(1463897418, $1);
    END IF;
    -- At other levels the snapshot may be older than the lock. This fails if the consumer's row has changed since, and
    -- otherwise does nothing. Fence 3 of waljet.claim explains why.
    IF current_setting('transaction_isolation') <> 'read committed' THEN
        INSERT INTO waljet.consumer (id, name, stream, stream_created) OVERRIDING SYSTEM VALUE
        SELECT c.id, '', '', 0 FROM waljet.consumer c WHERE c.id = $1
        ON CONFLICT (id) DO NOTHING;
        IF FOUND THEN
            RAISE serialization_failure USING MESSAGE = 'waljet.begin_event: the consumer has just been removed';
        END IF;
    END IF;
    IF $4 IS NULL THEN
        DELETE FROM waljet.consumer_event e USING waljet.consumer c
        WHERE e.number = $3 AND e.consumer = $1 AND c.id = $1 AND c.epoch = $2;
    ELSE
        INSERT INTO waljet.consumer_done (consumer, sequence, stored_at)
        SELECT $1, $3, $4 FROM waljet.consumer c WHERE c.id = $1 AND c.epoch = $2
        ON CONFLICT DO NOTHING;
    END IF;
    IF FOUND THEN
        RETURN 1;
    END IF;
    PERFORM FROM waljet.consumer c WHERE c.id = $1 AND c.epoch = $2;
    RETURN FOUND::integer - 1;
END
$$;

-- Returns the subject at which the workers of a consumer ask for tasks. A copy of the database on the same server has
-- the same identities, but gets other subjects.
CREATE OR REPLACE FUNCTION waljet.work_subject(identity uuid) RETURNS text
    LANGUAGE sql STABLE
    SET search_path = pg_catalog, pg_temp
AS $$
    SELECT format('_WALJET_WORK.%s.%s-%s-%s', replace($1::text, '-', ''), oid,
        to_regclass('waljet.consumer_type')::oid, (extract(epoch FROM pg_postmaster_start_time()) * 1e6)::bigint)
    FROM pg_database WHERE datname = current_database()
$$;

-- A worker calls this at its start. It declares a consumer or adds types to it, and returns the consumer's subject.
--
-- The default of start is 'first', and also records that nobody has chosen it. The libraries pass the same expression, which
-- works with an older schema too: a release may declare its workers before waljet has migrated the database.
CREATE OR REPLACE FUNCTION waljet.add_consumer(
    name text, types text[], start text DEFAULT set_config('waljet.default_start', 'first', true),
    attempts integer DEFAULT 15
) RETURNS text
    LANGUAGE plpgsql VOLATILE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    RETURN waljet.add_consumer($1, $2, $3, $4, NULL);
END
$$;
COMMENT ON FUNCTION waljet.add_consumer(text, text[], text, integer) IS
    'Declares a consumer, or adds types to it. Returns the subject at which its workers ask for events.';

-- COMMIT reads each open cursor WITH HOLD to its end. That of waljet.claim calls this.
CREATE OR REPLACE FUNCTION waljet.refuse_commit() RETURNS boolean
    LANGUAGE plpgsql VOLATILE
AS $$
BEGIN
    RAISE SQLSTATE 'WJ003' USING MESSAGE = 'the handler has committed its transaction, so it was rolled back',
        HINT = 'Remove the commit from the handler: the worker commits when the handler returns.';
END
$$;

-- Makes the effect of an event happen once, however many workers get the event.
--
-- One dispatcher at a time owns a consumer. It gives workers tasks, each with one or more events and a ticket. A worker
-- calls this function with the ticket, runs its handler in the same transaction, and commits. The function marks the
-- events as done, so the mark and the handler's effect are committed together or not at all.
--
-- THE TICKET is a list of numbers, such as '1,4,8231907,19,31000,-1,77,851040000000000,52719,-90412':
--
--   1                consumer_id     the consumer's row in waljet.consumer
--   4                owner_epoch     the epoch of that row; each new owner raises it by one
--   8231907          owner_lock      a random number, on which the owner's connection holds an exclusive advisory lock
--   19               task            the number of the task
--   31000            time_limit_ms   for each later statement, and for the idle time between statements
--   -1               stream_count    how many of the events come straight from the stream; negative if the ticket
--                                    has fingerprints, which those of older dispatchers lack
--   77               sequences       for each of those, its sequence in the stream
--   851040000000000  stored_at       for each of those, when the stream stored it, which tells two events apart if a
--                                    stream that lost messages has used a sequence again
--   52719            fingerprints    for each of those, a number by which the next owner knows the event after a
--                                    refill of the stream, which changes stored_at
--   -90412           id_hashes       for each of those, a number by which the next owner knows the event after a
--                                    restore of the database, which can change its sequence; they are negative, and
--                                    the tickets of older dispatchers lack them
--   (none here)      row_numbers     the rest: for each event that waits in waljet.consumer_event, such as a retry,
--                                    the number of its row
--
-- THE MARK. An event can have several tickets: if a worker seems dead, another one gets the event, and the first may
-- still wake up. For an event from the stream, the mark is a new row in waljet.consumer_done. The owner keeps that row
-- as long as one of its tickets for the event may still be claimed. For an event that waits, the mark is that its row
-- is deleted. Only one transaction can insert or delete the same row. A second one waits for the end of the first, and
-- gets the event only if the first was rolled back.
--
-- THE FENCE refuses the tickets of a former owner. That is needed because a new owner deletes old marks, and goes on to
-- later events of the same aggregate. Its three parts are numbered in waljet.claim_events.
--
-- A LONG JOB is exempt from the fence while waljet.consumer_job has its ticket. It needs none: all its events are rows,
-- which hold back their aggregates until they are deleted, whoever the owner is.
--
-- THE OUTCOMES. After an error, the transaction can only roll back, which also undoes the marks of this call.
--
--   true    All events of the ticket belong to this transaction. The result is never false.
--   WJ001   Another transaction has committed at least one of the events, or an operator has removed its row.
--   WJ002   The ticket's owner is replaced or disconnected, or the ticket is for another database. The next owner hands
--           the events out again, unless they are done.
--   WJ005   The consumer is bound to a role, and the session's login is no member of it.
--   22023   The text is no ticket. A malformed or very large number in it gives 22P02 or 22003 instead.
--
-- Above READ COMMITTED, PostgreSQL may report a serialization failure (40001) instead of WJ001 or WJ002.
--
-- With guard => true, COMMIT fails with WJ003 unless the worker has run CLOSE waljet_guard. So a handler that commits
-- by itself, in the middle of its work, gets an error, and its work so far is rolled back.
--
-- THE SHORT PATH below accepts the usual ticket: one event from the stream, at READ COMMITTED, with no takeover under
-- way. Every other ticket goes to waljet.claim_events, which also finds the reason for a refusal. PL/pgSQL sets up
-- each expression again in every transaction, so each operator here has a cost: test_cost.py in clients/conformance
-- counts it.
CREATE OR REPLACE FUNCTION waljet.claim(ticket text, guard boolean DEFAULT false) RETURNS boolean
    LANGUAGE plpgsql VOLATILE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    one record;
BEGIN
    IF ticket COLLATE "C" LIKE '%,-1,%,%,%,-%' AND split_part(ticket COLLATE "C", ',', 11) = ''
        AND current_setting('transaction_isolation') = 'read committed'
    THEN
        one := ('(' || ticket || ')')::waljet.single_ticket;
        -- The time limits, fence 1, fence 2, and the label of the task. set_config returns the value that it has set.
        IF (current_setting('statement_timeout') = '0' AND current_setting('idle_in_transaction_session_timeout') = '0'
                AND set_config('statement_timeout',
                    set_config('idle_in_transaction_session_timeout', one.time_limit_ms, true), true) IS NOT NULL
                OR waljet.limit_transaction(one.time_limit_ms))
            AND pg_try_advisory_xact_lock_shared(1463897418, one.consumer_id)
            AND NOT pg_try_advisory_xact_lock_shared(one.owner_lock)
            AND pg_try_advisory_xact_lock_shared((one.owner_lock >> 32)::integer, one.task)
        THEN
            -- Fence 3 needs a snapshot from after the lock of fence 1, so this has to be a separate statement.
            INSERT INTO waljet.consumer_done (consumer, sequence, stored_at, fingerprint, id_hash)
            SELECT c.id, one.sequence, one.stored_at, one.fingerprint, one.id_hash FROM waljet.consumer c
            WHERE c.id = one.consumer_id AND c.epoch = one.owner_epoch
                AND (c.bound_role IS NULL OR pg_has_role(session_user, to_regrole(quote_ident(c.bound_role)), 'MEMBER'))
            ON CONFLICT DO NOTHING;
            IF FOUND THEN
                IF guard THEN
                    EXECUTE 'DECLARE waljet_guard NO SCROLL CURSOR WITH HOLD FOR SELECT waljet.refuse_commit()';
                END IF;
                RETURN FOUND;
            END IF;
        END IF;
    END IF;
    RETURN waljet.claim_events(ticket, guard);
END
$$;
COMMENT ON FUNCTION waljet.claim(text, boolean) IS
    'Claims the events of a ticket for this transaction, or raises an error.';

-- Returns a text that changes if a dump is restored, if a backup is recovered to a point in time, or if a standby is
-- promoted. A restart does not change it, and neither does a snapshot of the disk that is put back.
CREATE OR REPLACE FUNCTION waljet.database_history() RETURNS text
    LANGUAGE plpgsql VOLATILE
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    objects constant text := (SELECT format('%s %s', oid, to_regclass('waljet.consumer_type')::oid)
        FROM pg_database WHERE datname = current_database());
BEGIN
    -- The name of a WAL file begins with its timeline.
    RETURN format('%s %s %s', objects, (pg_control_system()).system_identifier,
        left(pg_walfile_name(pg_current_wal_insert_lsn()), 8));
EXCEPTION WHEN insufficient_privilege OR feature_not_supported OR object_not_in_prerequisite_state THEN
    -- Some managed services do not offer these functions.
    RETURN objects;
END
$$;

-- Returns whether a dump is being restored. A dump creates empty tables first, then their rows, and then their keys.
-- A row that somebody adds meanwhile would come twice, and the key could not be created.
CREATE OR REPLACE FUNCTION waljet.is_being_restored() RETURNS boolean
    LANGUAGE sql STABLE
    SET search_path = pg_catalog, pg_temp
AS $$
    SELECT count(*) < 7 FROM pg_constraint k JOIN pg_class c ON c.oid = k.conrelid
    WHERE k.contype = 'p' AND c.relnamespace = to_regnamespace('waljet') AND c.relname IN ('consumer',
        'consumer_position', 'consumer_done', 'consumer_event', 'consumer_declaration', 'consumer_type',
        'consumer_dispatch')
$$;

-- Raises WJ005 unless the session's login is the role to which a consumer is bound, or a member of it.
CREATE OR REPLACE FUNCTION waljet.check_bound_role(consumer text, bound_role text) RETURNS void
    LANGUAGE plpgsql STABLE
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    hint constant text := 'to change that: waljet consumers bind NAME ROLE';
BEGIN
    IF pg_has_role(session_user, to_regrole(quote_ident(bound_role))::oid, 'MEMBER') IS NOT TRUE THEN
        RAISE SQLSTATE 'WJ005' USING HINT = hint, MESSAGE = format(
            'consumer "%s" is bound to role "%s", and role "%s" is no member of it; %s',
            consumer, bound_role, session_user, hint);
    END IF;
END
$$;

-- Adds types to a declaration. A new type counts from now on, unless the database may have lost an earlier declaration
-- of it. That is possible as long as no worker has been served since the database came back.
CREATE OR REPLACE FUNCTION waljet.add_types(consumer text, types text[], since timestamptz) RETURNS void
    LANGUAGE plpgsql VOLATILE
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    served record;
    counts_from timestamptz := $3;
    counts_after bigint;
    unsure_until timestamptz;
BEGIN
    SELECT s.database_history, s.server_started_at, p.done_to, p.stored_at INTO served
    FROM waljet.consumer c JOIN waljet.consumer_position p ON p.consumer = c.id
        JOIN waljet.consumer_dispatch s ON s.consumer = c.id
    WHERE c.name = $1 AND $3 IS NOT NULL;
    IF served.database_history <> waljet.database_history() THEN
        -- The database was restored. The effects after its position are lost, so the type counts from there.
        counts_after := served.done_to;
        counts_from := least($3, timestamptz '2000-01-01 00:00+00' + served.stored_at * interval '1 microsecond');
    ELSIF served.server_started_at <> pg_postmaster_start_time() THEN
        -- A restart looks like a snapshot that was put back. If it matters which one it was, the dispatcher stops.
        unsure_until := $3;
    END IF;
    INSERT INTO waljet.consumer_type (name, pattern, since, counts_after, unsure_until)
    SELECT $1, t, counts_from, counts_after, unsure_until FROM unnest($2) t ON CONFLICT DO NOTHING;
    IF (SELECT count(*) FROM waljet.consumer_type t WHERE t.name = $1) > 1000 THEN
        RAISE invalid_parameter_value USING
            MESSAGE = format('waljet.add_consumer: consumer %s would have more than 1000 types', $1),
            HINT = 'Use patterns such as order.*, and remove old types with: waljet consumers drop-type NAME TYPE';
    END IF;
END
$$;

-- Raises WJ004 if a consumer has another stream than the one that is wanted.
CREATE OR REPLACE FUNCTION waljet.check_stream(consumer text, present text, wanted text) RETURNS void
    LANGUAGE plpgsql IMMUTABLE
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    -- A name that a shell would change is left for the reader to fill in.
    plain constant text := '^[A-Za-z0-9_][A-Za-z0-9_.-]*$';
    hint constant text := format('to move it: waljet consumers move %s --stream %s',
        CASE WHEN consumer COLLATE "C" ~ plain THEN consumer ELSE 'NAME' END,
        CASE WHEN wanted COLLATE "C" ~ plain THEN wanted ELSE 'STREAM' END);
BEGIN
    IF present COLLATE "C" <> wanted THEN
        RAISE SQLSTATE 'WJ004' USING HINT = hint,
            MESSAGE = format('consumer "%s" has the stream "%s", not "%s"; %s', consumer, present, wanted, hint);
    END IF;
END
$$;

-- A worker calls this at its start. It declares a consumer or adds types to it, and returns the consumer's subject.
-- With NULL as stream, the consumer keeps its stream, and a new one gets nats.stream of the dispatcher.
--
--   WJ004   The consumer has another stream.
--   WJ005   The consumer is bound to a role, and the session's login is no member of it.
--   WJ006   The consumer is new, and the database has as many as it may have.
--   55000   A dump is being restored. The worker tries again.
--   22023   An argument is wrong.
CREATE OR REPLACE FUNCTION waljet.add_consumer(name text, types text[], start text, attempts integer, stream text)
    RETURNS text
    LANGUAGE plpgsql VOLATILE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
#variable_conflict use_column
DECLARE
    wrong constant text := CASE
        WHEN coalesce(octet_length($1), 0) NOT BETWEEN 1 AND 200 THEN
            format('the name has %s bytes, expected 1 to 200', coalesce(octet_length($1), 0))
        WHEN coalesce(cardinality($2), 0) NOT BETWEEN 1 AND 1000 THEN
            format('there are %s types, expected 1 to 1000, such as order.created', coalesce(cardinality($2), 0))
        WHEN EXISTS (SELECT FROM unnest($2) t WHERE coalesce(octet_length(t), 0) NOT BETWEEN 1 AND 255) THEN
            'a type is empty or too long, expected 1 to 255 bytes'
        WHEN coalesce($3, '') NOT IN ('first', 'new') THEN format('start is %L, expected first or new', $3)
        WHEN coalesce($4, 0) < 1 THEN format('attempts is %L, expected at least 1', $4)
        WHEN octet_length($5) NOT BETWEEN 1 AND 255 OR $5 COLLATE "C" ~ E'[[:space:][:cntrl:].*>/\\\\]' THEN
            format('stream is %L, expected a name of 1 to 255 bytes, such as SHIPPING', left($5, 300))
    END;
    counts_from timestamptz := clock_timestamp();
    declared record;
    has_start constant boolean := current_setting('waljet.default_start', true) IS DISTINCT FROM $3;
    -- A control character, and a space of any width. In UTF-8 as hexadecimal digits, since the database's encoding may
    -- lack these characters.
    control constant text := '^(..)*([01].|7f|c2[89])';
    space constant text := '(20|c2a0|e19a80|e2808[0-9ab]|e280a[89f]|e2819f|e38080|efbbbf)';
    invisible constant text := '([01].|7f|c2[89].|' || space || ')+';
    ends constant text := '^' || invisible || '|' || invisible || '$';
    twin text;
    judged record;
BEGIN
    IF wrong IS NOT NULL THEN
        RAISE invalid_parameter_value USING MESSAGE = 'waljet.add_consumer: ' || wrong;
    END IF;
    PERFORM set_config('waljet.default_start', '', true);
    IF waljet.is_being_restored() THEN
        RAISE object_not_in_prerequisite_state USING
            MESSAGE = 'waljet.add_consumer: the tables of consumers lack their primary keys, as during a restore';
    END IF;
    -- A former name stands for the present one. The lock waits for a rename that has begun, and keeps the next one away.
    LOOP
        PERFORM FROM waljet.consumer_declaration WHERE name = $1 FOR NO KEY UPDATE;
        EXIT WHEN waljet.present_name($1) = $1 COLLATE "C";
        $1 := waljet.present_name($1);
    END LOOP;
    -- Workers declare again at each start. So only what is new is checked, and no running service stops.
    IF encode(convert_to($1, 'UTF8'), 'hex') COLLATE "C" ~ (control || '|^' || space || '|' || space || '$')
        AND NOT EXISTS (SELECT FROM waljet.consumer_declaration WHERE name = $1)
        AND NOT EXISTS (SELECT FROM waljet.consumer WHERE name = $1)
    THEN
        -- A stray blank in the name of a running service would repeat all its effects.
        SELECT name INTO twin FROM (SELECT name FROM waljet.consumer_declaration UNION SELECT name FROM waljet.consumer) known
        WHERE name <> $1 AND regexp_replace(encode(convert_to(name, 'UTF8'), 'hex') COLLATE "C", ends, '', 'g')
            = regexp_replace(encode(convert_to($1, 'UTF8'), 'hex') COLLATE "C", ends, '', 'g');
        IF FOUND THEN
            RAISE invalid_parameter_value USING MESSAGE = format('waljet.add_consumer: the name %s differs from that of '
                'consumer %s only in invisible characters, and would get all its events again; use that name',
                to_json($1), to_json(twin));
        END IF;
        RAISE WARNING 'waljet.add_consumer: the name % has a control character, or begins or ends with a space; each '
            'other spelling is another consumer', to_json($1);
    END IF;
    -- Patterns in the style of other systems would match no event. But a real type can have a space or a comma.
    FOR judged IN
        SELECT given, CASE
            WHEN hex COLLATE "C" ~ control THEN 'has a control character; remove that character'
            WHEN given ~ '(^|[.])[>#%]([.]|$)' THEN
                'has a wildcard that waljet does not know; write * for any characters, as in order.*'
            WHEN given ~ '^[.]|^[^.]*[.]$' THEN
                'has nothing on one side of its dot; write * for any characters, as in order.*'
        END AS refusal, CASE
            WHEN hex COLLATE "C" ~ ('^' || space || '|' || space || '$') THEN
                'begins or ends with a space; remove that character'
            WHEN given ~ '^[^<]*([,;|]|[.][^<]* [^<]*[.])' THEN 'has several types in one text; name each type by '
                'itself; if one type really has the separator, write * in its place'
        END AS warning
        FROM unnest($2 COLLATE "C") given, encode(convert_to(given, 'UTF8'), 'hex') hex
        WHERE given NOT IN (SELECT pattern FROM waljet.consumer_type WHERE name = $1)
    LOOP
        IF judged.refusal IS NOT NULL THEN
            RAISE invalid_parameter_value USING
                MESSAGE = format('waljet.add_consumer: the type %s %s', to_json(judged.given), judged.refusal);
        ELSIF judged.warning IS NOT NULL THEN
            RAISE WARNING 'waljet.add_consumer: the type % %', to_json(judged.given), judged.warning;
        END IF;
    END LOOP;
    -- If a crash lost the declaration, events of its types would be skipped.
    IF current_setting('synchronous_commit') = 'off' THEN
        PERFORM set_config('synchronous_commit', 'on', true);
    END IF;
    INSERT INTO waljet.consumer_declaration (name, attempts, declared_at, stream) VALUES ($1, $4, counts_from, $5)
    ON CONFLICT DO NOTHING RETURNING identity, stream, bound_role INTO declared;
    IF NOT FOUND THEN
        UPDATE waljet.consumer_declaration SET attempts = $4, declared_at = counts_from, stream = coalesce(stream, $5)
        WHERE name = $1 RETURNING identity, stream, bound_role INTO STRICT declared;
        -- A consumer that has not begun takes the start that a worker chooses later.
        UPDATE waljet.consumer_declaration SET start_check = NULL WHERE name = $1 AND start_check IS NOT NULL AND has_start;
        IF FOUND AND $3 = 'new' AND NOT EXISTS (SELECT FROM waljet.consumer WHERE name = $1) THEN
            UPDATE waljet.consumer_type t SET since = d.first_declared_at FROM waljet.consumer_declaration d
            WHERE d.name = $1 AND t.name = $1 AND t.since IS NULL;
        END IF;
    ELSIF (SELECT count(*) FROM waljet.consumer_declaration) > 1000 THEN
        RAISE SQLSTATE 'WJ006' USING MESSAGE = format(
            'consumer "%s" is new, but the database has 1000 consumers, which is the most; all replicas of a service '
            'need the same name; to remove one: waljet consumers remove NAME', $1);
    -- A consumer of the crate that becomes one of workers continues at its position.
    ELSIF $3 = 'first' OR EXISTS (SELECT FROM waljet.consumer WHERE name = $1) THEN
        counts_from := NULL;
        -- Consumers that begin within a minute of each other belong to one first deployment. One that reads the stream
        -- itself has no declaration, and so no age.
        UPDATE waljet.consumer_declaration SET start_check = 'due' WHERE name = $1 AND NOT has_start
            AND NOT EXISTS (SELECT FROM waljet.consumer WHERE name = $1)
            AND (EXISTS (SELECT FROM waljet.consumer_declaration WHERE first_declared_at < now() - interval '1 minute')
                OR EXISTS (SELECT name FROM waljet.consumer EXCEPT SELECT name FROM waljet.consumer_declaration));
    END IF;
    IF declared.bound_role IS NOT NULL THEN
        PERFORM waljet.check_bound_role($1, declared.bound_role);
    END IF;
    PERFORM waljet.check_stream($1, coalesce((SELECT stream FROM waljet.consumer WHERE name = $1), declared.stream), $5);
    PERFORM waljet.add_types($1, $2, counts_from);
    RETURN waljet.work_subject(declared.identity);
END
$$;
COMMENT ON FUNCTION waljet.add_consumer(text, text[], text, integer, text) IS
    'Declares a consumer of a stream, or adds types to it. Returns the subject at which its workers ask for events.';

-- A consumer must not be created for another stream than its workers have named, as a service with the crate might do,
-- nor while it waits for a start. The function has its owner's privileges, because such a service may not read declarations.
CREATE OR REPLACE FUNCTION waljet.keep_declared_stream() RETURNS trigger
    LANGUAGE plpgsql VOLATILE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    declared record;
BEGIN
    SELECT stream, start_check INTO declared FROM waljet.consumer_declaration WHERE name = NEW.name;
    IF declared.stream <> NEW.stream THEN
        RAISE SQLSTATE 'WJ004' USING MESSAGE = format(
            'consumer "%s" names the stream "%s", not "%s"; it needs a dispatcher of waljet 0.3.0 or later',
            NEW.name, declared.stream, NEW.stream);
    END IF;
    -- A dispatcher of 0.7.0 does not know the pause, and would run all old events.
    IF declared.start_check IS NOT NULL THEN
        RAISE SQLSTATE 'WJ004' USING MESSAGE = format(
            'consumer "%s" is new, and may get old events; set the start option of its workers to first or new', NEW.name);
    END IF;
    RETURN NEW;
END
$$;

-- Workers have declared their types to this database as it is now. So a type that comes later is really new.
CREATE OR REPLACE FUNCTION waljet.note_database_history() RETURNS trigger
    LANGUAGE plpgsql VOLATILE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    NEW.database_history := waljet.database_history();
    NEW.server_started_at := pg_postmaster_start_time();
    RETURN NEW;
END
$$;

-- The same as the function with five arguments, but the mark also has the fingerprint of the event's message and the hash
-- of its id. With these, the mark matches its event after the stream was rebuilt.
CREATE OR REPLACE FUNCTION waljet.begin_event(
    consumer integer, epoch bigint, sequence bigint, stored_at bigint, time_limit integer, fingerprint bigint,
    id_hash bigint
) RETURNS integer
    LANGUAGE plpgsql VOLATILE
    SET search_path = pg_catalog, pg_temp
AS $$
#variable_conflict use_column
DECLARE
    setting text;
BEGIN
    IF $5 IS NOT NULL THEN
        FOREACH setting IN ARRAY ARRAY['statement_timeout', 'idle_in_transaction_session_timeout'] LOOP
            -- A shorter limit stays.
            IF current_setting(setting)::interval NOT BETWEEN interval '1 ms' AND $5 * interval '1 ms' THEN
                setting := set_config(setting, $5::text, true);
            END IF;
        END LOOP;
    END IF;
    -- A new owner waits for this lock, and with it for the end of this transaction. 1463897418 is WALJ in ASCII.
    IF NOT pg_try_advisory_xact_lock_shared(1463897418, $1) THEN
        PERFORM pg_advisory_xact_lock_shared(1463897418, $1);
    END IF;
    -- At other levels the snapshot may be older than the lock. This fails if the consumer's row has changed since, and
    -- otherwise does nothing. Fence 3 of waljet.claim explains why.
    IF current_setting('transaction_isolation') <> 'read committed' THEN
        INSERT INTO waljet.consumer (id, name, stream, stream_created) OVERRIDING SYSTEM VALUE
        SELECT c.id, '', '', 0 FROM waljet.consumer c WHERE c.id = $1
        ON CONFLICT (id) DO NOTHING;
        IF FOUND THEN
            RAISE serialization_failure USING MESSAGE = 'waljet.begin_event: the consumer has just been removed';
        END IF;
    END IF;
    IF $4 IS NULL THEN
        DELETE FROM waljet.consumer_event e USING waljet.consumer c
        WHERE e.number = $3 AND e.consumer = $1 AND c.id = $1 AND c.epoch = $2;
    ELSE
        INSERT INTO waljet.consumer_done (consumer, sequence, stored_at, fingerprint, id_hash)
        SELECT $1, $3, $4, $6, $7 FROM waljet.consumer c WHERE c.id = $1 AND c.epoch = $2
        ON CONFLICT DO NOTHING;
    END IF;
    IF FOUND THEN
        RETURN 1;
    END IF;
    PERFORM FROM waljet.consumer c WHERE c.id = $1 AND c.epoch = $2;
    RETURN FOUND::integer - 1;
END
$$;

-- Keeps the tickets of long jobs valid at a takeover. A service with the crate cannot adopt those jobs, and would start
-- them a second time, so it stays a standby for as long as one is reported as running.
CREATE OR REPLACE FUNCTION waljet.pass_jobs_on() RETURNS trigger
    LANGUAGE plpgsql VOLATILE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    IF current_setting('waljet.adopts_jobs', true) = 'on' THEN
        UPDATE waljet.consumer_job SET epoch = NEW.epoch WHERE consumer = OLD.id AND epoch = OLD.epoch;
    ELSIF EXISTS (
        SELECT FROM waljet.consumer_job WHERE consumer = OLD.id AND epoch = OLD.epoch AND outcome IS NULL
            AND clock_timestamp() - reported_at BETWEEN interval '0' AND interval '6 s'
    ) THEN
        RETURN NULL;
    END IF;
    RETURN NEW;
END
$$;

-- The same as the function without first_types. If one of those types is new, it also gets its earlier events.
-- It has only the caller's privileges, so the roles of workers need no further grant.
CREATE OR REPLACE FUNCTION waljet.add_consumer(
    name text, types text[], start text, attempts integer, stream text, first_types text[]
) RETURNS text
    LANGUAGE plpgsql VOLATILE
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    subject text;
BEGIN
    IF NOT first_types <@ types THEN
        RAISE invalid_parameter_value USING
            MESSAGE = 'waljet.add_consumer: first_types has a type that is not among the types';
    END IF;
    -- The trigger note_new_type reads this.
    PERFORM set_config('waljet.first_types', first_types::text, true);
    IF stream IS NULL THEN
        subject := waljet.add_consumer($1, $2, $3, $4);
    ELSE
        subject := waljet.add_consumer($1, $2, $3, $4, $5);
    END IF;
    PERFORM set_config('waljet.first_types', '', true);
    RETURN subject;
END
$$;

-- The record of a new consumer is complete. If it was a service with the crate, that may have processed any event.
CREATE OR REPLACE FUNCTION waljet.note_new_consumer() RETURNS trigger
    LANGUAGE plpgsql VOLATILE
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    NEW.recorded_since := NULL;
    IF EXISTS (SELECT FROM waljet.consumer WHERE name = NEW.name) THEN
        NEW.former_types := jsonb_build_array(jsonb_build_object('pattern', '*', 'noticed', NULL,
            'dropped_at', (extract(epoch FROM clock_timestamp() - '2000-01-01 00:00+00') * 1e6)::bigint));
    END IF;
    RETURN NEW;
END
$$;

-- Lets the dispatcher look for the earlier events of a new type.
CREATE OR REPLACE FUNCTION waljet.note_new_type() RETURNS trigger
    LANGUAGE plpgsql VOLATILE
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    NEW.needs_check := true;
    IF NEW.pattern = ANY (nullif(current_setting('waljet.first_types', true), '')::text[]) THEN
        NEW.backfill := jsonb_build_object('pattern', NEW.pattern, 'holds_new_events', true);
    END IF;
    RETURN NEW;
END
$$;

-- Remembers which events a type has covered. That includes those which the dispatcher reads until it has noticed.
CREATE OR REPLACE FUNCTION waljet.note_dropped_type() RETURNS trigger
    LANGUAGE plpgsql VOLATILE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    UPDATE waljet.consumer_declaration SET former_types = former_types || jsonb_build_object(
        'pattern', OLD.pattern, 'counts_after', OLD.counts_after, 'oldest_transaction', OLD.oldest_transaction,
        'since', (extract(epoch FROM OLD.since - '2000-01-01 00:00+00') * 1e6)::bigint, 'noticed', NULL,
        'dropped_at', (extract(epoch FROM clock_timestamp() - '2000-01-01 00:00+00') * 1e6)::bigint)
    WHERE name = OLD.name;
    RETURN OLD;
END
$$;

-- A running backfill must end at or before the consumer's position, since the consumer reads the later events itself.
-- In another stream, nothing is left of it.
CREATE OR REPLACE FUNCTION waljet.shorten_backfills() RETURNS trigger
    LANGUAGE plpgsql VOLATILE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    consumer_name text;
    last_sequence bigint := 0;
BEGIN
    IF TG_TABLE_NAME = 'consumer' THEN
        consumer_name := OLD.name;
    ELSE
        SELECT name, NEW.done_to INTO consumer_name, last_sequence FROM waljet.consumer WHERE id = NEW.consumer;
    END IF;
    UPDATE waljet.consumer_type SET backfill = backfill || jsonb_build_object('to', last_sequence)
    WHERE name = consumer_name AND (backfill ->> 'to')::bigint > last_sequence;
    RETURN NULL;
END
$$;

-- Returns the name for which an alias stands. Any other name is returned as it is.
CREATE OR REPLACE FUNCTION waljet.present_name(consumer text) RETURNS text
    LANGUAGE plpgsql STABLE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    RETURN coalesce((SELECT present_name FROM waljet.consumer_alias WHERE name = $1 COLLATE "C"), $1);
END
$$;

-- Returns the name under which waljet.inbox has the ids of a consumer. That is its first one, since moving millions of
-- rows would stop its workers.
CREATE OR REPLACE FUNCTION waljet.inbox_name(consumer text) RETURNS text
    LANGUAGE plpgsql STABLE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    RETURN coalesce((SELECT first_name FROM waljet.consumer_alias WHERE name = $1 COLLATE "C"), $1);
END
$$;

-- Records a rename, forgets the names of a removed consumer, and raises WJ007 for a name that is taken. A consumer has a
-- row in waljet.consumer, in waljet.consumer_declaration, or in both, so this may run twice for one change.
CREATE OR REPLACE FUNCTION waljet.keep_aliases() RETURNS trigger
    LANGUAGE plpgsql VOLATILE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    original text COLLATE "C";
BEGIN
    IF TG_OP = 'DELETE' THEN
        original := waljet.inbox_name(OLD.name);
        DELETE FROM waljet.consumer_alias WHERE present_name = OLD.name
            AND NOT EXISTS (SELECT FROM waljet.consumer WHERE name = OLD.name)
            AND NOT EXISTS (SELECT FROM waljet.consumer_declaration WHERE name = OLD.name);
        -- An inbox outlasts its consumer, and protects the next one with that name.
        IF FOUND AND original <> OLD.name AND has_table_privilege(to_regclass('waljet.inbox_forgotten'), 'UPDATE') THEN
            UPDATE waljet.inbox SET consumer = OLD.name WHERE consumer = original;
            UPDATE waljet.inbox_forgotten SET consumer = OLD.name WHERE consumer = original;
        END IF;
        RETURN NULL;
    ELSIF TG_OP = 'INSERT' THEN
        -- This waits for a rename that has begun.
        PERFORM FROM waljet.consumer_declaration WHERE name = NEW.name FOR KEY SHARE;
    ELSIF NEW.name <> OLD.name THEN
        original := waljet.inbox_name(OLD.name);
        IF waljet.inbox_name(NEW.name) <> original AND has_table_privilege(to_regclass('waljet.inbox'), 'SELECT') THEN
            IF EXISTS (SELECT FROM waljet.inbox WHERE consumer = NEW.name) THEN
                RAISE SQLSTATE 'WJ007' USING MESSAGE = format('the inbox has ids of another consumer "%s"; if no service '
                    'needs them: DELETE FROM waljet.inbox WHERE consumer = %1$L', NEW.name);
            END IF;
        END IF;
        INSERT INTO waljet.consumer_alias VALUES (OLD.name, NEW.name, original), (NEW.name, NEW.name, original)
        ON CONFLICT DO NOTHING;
        UPDATE waljet.consumer_alias SET present_name = NEW.name WHERE first_name = original;
    END IF;
    -- A program that knows no aliases would add a second consumer, and repeat all effects.
    IF waljet.present_name(NEW.name) <> NEW.name THEN
        RAISE SQLSTATE 'WJ007' USING MESSAGE = format('consumer "%s" was renamed to "%s"; use that name',
            NEW.name, waljet.present_name(NEW.name));
    END IF;
    RETURN NULL;
END
$$;

-- Moves that log into the handover at a takeover. So the next dispatcher has all waits, even if it may not read the
-- table.
CREATE OR REPLACE FUNCTION waljet.pass_waits_on() RETURNS trigger
    LANGUAGE plpgsql VOLATILE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
    SET jit = off
AS $$
BEGIN
    IF NOT EXISTS (SELECT FROM waljet.consumer_wait WHERE consumer = NEW.id) THEN
        RETURN NULL;
    END IF;
    WITH logged AS (
        DELETE FROM waljet.consumer_wait WHERE consumer = NEW.id
        RETURNING waits, greatest(floor(extract(epoch FROM now() - written_at) * 1000)::bigint, 0) AS age
    ), counters AS (
        SELECT (wait -> 0)::numeric AS id, (wait -> 1 -> 0)::numeric AS counter,
            greatest(max((wait -> 1 -> 1)::numeric - age), 0) AS until_start,
            greatest(max((wait -> 1 -> 2)::numeric - age), 0) AS until_resumption
        FROM logged, jsonb_array_elements(waits) wait GROUP BY 1, 2
    ), limits AS MATERIALIZED (
        SELECT id, jsonb_agg(ARRAY[counter, until_start, until_resumption]) AS waits
        FROM counters WHERE until_start > 0 OR until_resumption > 0 GROUP BY id
    )
    UPDATE waljet.consumer_dispatch SET handover_at = now(), handover = handover || jsonb_build_object('gates', ARRAY(
        SELECT gate || jsonb_build_object('waits', coalesce(waits, '[]'))
        FROM jsonb_array_elements(handover -> 'gates') gate LEFT JOIN limits ON id = (gate -> 'id')::numeric))
    WHERE consumer = NEW.id;
    RETURN NULL;
END
$$;

-- Keeps that copy up to date, whichever program binds or adds a consumer. If both happen at once, neither sees the
-- other's row. The copy is then made when the dispatcher writes the consumer's id into the declaration.
CREATE OR REPLACE FUNCTION waljet.copy_bound_role() RETURNS trigger
    LANGUAGE plpgsql VOLATILE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    UPDATE waljet.consumer c SET bound_role = d.bound_role FROM waljet.consumer_declaration d
    WHERE c.name = NEW.name AND d.name = NEW.name AND c.bound_role IS DISTINCT FROM d.bound_role;
    RETURN NULL;
END
$$;

-- Lets the server end a transaction that its worker has given up. If the session has a shorter limit, that one stays.
-- The result is always true.
CREATE OR REPLACE FUNCTION waljet.limit_transaction(milliseconds text) RETURNS boolean
    LANGUAGE plpgsql VOLATILE
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    setting text;
BEGIN
    FOREACH setting IN ARRAY '{statement_timeout,idle_in_transaction_session_timeout}'::text[] LOOP
        IF current_setting(setting)::interval NOT BETWEEN interval '1 ms' AND milliseconds::float8 * interval '1 ms' THEN
            setting := set_config(setting, milliseconds, true);
        END IF;
    END LOOP;
    RETURN true;
END
$$;

-- Does the work of waljet.claim for any ticket. It has only the caller's privileges, so a worker cannot use it directly.
--
-- Its settings make a session plan each statement once, and use the indexes even if the tables were almost empty at
-- that time.
CREATE OR REPLACE FUNCTION waljet.claim_events(ticket text, guard boolean) RETURNS boolean
    LANGUAGE plpgsql VOLATILE
    SET search_path = pg_catalog, pg_temp
    SET plan_cache_mode = force_generic_plan
    SET enable_seqscan = off
    SET jit = off
AS $$
DECLARE
    -- If the text has other characters, this and all values below are NULL.
    numbers constant bigint[] :=
        CASE WHEN ticket COLLATE "C" !~ '[^0-9,-]' THEN string_to_array(ticket, ',') END;
    consumer_id   constant integer  := numbers[1];
    owner_epoch   constant bigint   := numbers[2];
    owner_lock    constant bigint   := numbers[3];
    task          constant bigint   := numbers[4];
    time_limit_ms constant bigint   := numbers[5];
    stream_count  constant integer  := abs(numbers[6]);
    stream_end    constant integer  :=
        6 + stream_count * CASE WHEN numbers[6] >= 0 THEN 2 WHEN numbers[7 + 3 * stream_count] < 0 THEN 4 ELSE 3 END;
    waiting_count constant integer  := cardinality(numbers) - stream_end;
    sequences     constant bigint[] := numbers[7 : 6 + stream_count];
    stored_at     constant bigint[] := numbers[7 + stream_count : 6 + 2 * stream_count];
    fingerprints  constant bigint[] := numbers[7 + 2 * stream_count : least(6 + 3 * stream_count, stream_end)];
    id_hashes     constant bigint[] := numbers[7 + 3 * stream_count : stream_end];
    row_numbers bigint[];
    inserted integer := 0;
    deleted integer := 0;
    is_limited boolean;
BEGIN
    IF (waiting_count >= 0 AND stream_count + waiting_count > 0) IS NOT TRUE THEN
        RAISE invalid_parameter_value USING MESSAGE = format('waljet.claim: %L is no ticket', left(ticket, 100));
    END IF;

    -- Every role can read the numbers of a ticket in pg_locks, so a ticket does not prove who may use it.
    PERFORM waljet.check_bound_role(d.name, d.bound_role)
    FROM waljet.consumer c JOIN waljet.consumer_declaration d USING (name)
    WHERE c.id = consumer_id AND d.bound_role IS NOT NULL;

    -- An assignment costs less than PERFORM.
    is_limited := waljet.limit_transaction(time_limit_ms::text);

    IF stream_count = 0 THEN
        row_numbers := numbers[7 :];
        -- A long job does not take the lock of fence 1, since a takeover would end its transaction. A rewind or a
        -- removal waits for the locks on its rows instead.
        IF EXISTS (
            SELECT FROM waljet.consumer_job j JOIN waljet.consumer c ON (c.id, c.epoch) = (j.consumer, j.epoch)
            WHERE (j.consumer, j.owner_lock, j.task, j.events) = (consumer_id, numbers[3], numbers[4], row_numbers)
                AND j.work_subject =
                    (SELECT waljet.work_subject(d.identity) FROM waljet.consumer_declaration d WHERE d.name = c.name)
        ) THEN
            PERFORM pg_advisory_xact_lock_shared((owner_lock >> 32)::integer, task::integer);
            DELETE FROM waljet.consumer_event e WHERE e.number = ANY (row_numbers) AND e.consumer + 0 = consumer_id;
            GET DIAGNOSTICS deleted = ROW_COUNT;
            IF deleted < waiting_count THEN
                RAISE SQLSTATE 'WJ001' USING MESSAGE = 'waljet.claim: another ticket for this event was committed';
            ELSIF guard THEN
                EXECUTE 'DECLARE waljet_guard NO SCROLL CURSOR WITH HOLD FOR SELECT waljet.refuse_commit()';
            END IF;
            RETURN true;
        END IF;
    END IF;

    -- Fence 1: the owner cannot change before this transaction ends. A new owner needs this lock exclusively to raise
    -- the epoch. 1463897418 is WALJ in ASCII. The attempt without waiting comes first only because it costs less.
    IF NOT pg_try_advisory_xact_lock_shared(1463897418, consumer_id) THEN
        PERFORM pg_advisory_xact_lock_shared(1463897418, consumer_id);
    END IF;

    -- Fence 2: the ticket's owner is still connected to this database. Its connection holds owner_lock, so the attempt
    -- to get that lock has to FAIL. The epoch alone would not prove this: epochs repeat after a restore and in a copy.
    IF NOT pg_try_advisory_xact_lock_shared(owner_lock)
        -- This lock is only a label in pg_locks. By it, the owner finds the transaction of a task that it has to end.
        -- Nobody takes it exclusively, so this attempt succeeds.
        AND pg_try_advisory_xact_lock_shared((owner_lock >> 32)::integer, task::integer)
    THEN
        -- Fence 3: each statement below marks events only if the consumer still has the ticket's epoch. Fence 2 is
        -- not enough, because the connection of a replaced owner may still be open.
        --
        -- Above READ COMMITTED, the snapshot may be older than the lock of fence 1, and show an old epoch. But a unique
        -- index knows the newest version of a row. If the snapshot does not show the version with which an INSERT
        -- conflicts, PostgreSQL reports a serialization failure. If it does show it, this statement writes and locks
        -- nothing. FOR SHARE would notice the same, but would make a multixact for each claim.
        IF current_setting('transaction_isolation') <> 'read committed' THEN
            INSERT INTO waljet.consumer (id, name, stream, stream_created) OVERRIDING SYSTEM VALUE
            SELECT c.id, '', '', 0 FROM waljet.consumer c WHERE c.id = consumer_id
            ON CONFLICT (id) DO NOTHING;
            IF FOUND THEN
                RAISE serialization_failure USING MESSAGE = 'waljet.claim: the consumer has just been removed';
            END IF;
        END IF;

        -- The two branches do the same, and the first is faster.
        IF stream_count = 1 THEN
            INSERT INTO waljet.consumer_done (consumer, sequence, stored_at, fingerprint, id_hash)
            SELECT c.id, sequences[1], stored_at[1], fingerprints[1], id_hashes[1] FROM waljet.consumer c
            WHERE c.id = consumer_id AND c.epoch = owner_epoch
            ON CONFLICT DO NOTHING;
            inserted := FOUND::integer;
        ELSIF stream_count > 1 THEN
            INSERT INTO waljet.consumer_done (consumer, sequence, stored_at, fingerprint, id_hash)
            SELECT c.id, sequences[i], stored_at[i], fingerprints[i], id_hashes[i]
            FROM waljet.consumer c, generate_series(1, stream_count) i
            WHERE c.id = consumer_id AND c.epoch = owner_epoch
            ON CONFLICT DO NOTHING;
            GET DIAGNOSTICS inserted = ROW_COUNT;
        END IF;
        IF waiting_count > 0 THEN
            row_numbers := numbers[stream_end + 1 :];
            -- "+ 0" keeps the planner from using an index on the consumer, so it uses the primary key.
            DELETE FROM waljet.consumer_event e
            WHERE e.number = ANY (row_numbers) AND e.consumer + 0 = consumer_id
                AND EXISTS (SELECT FROM waljet.consumer c WHERE c.id = consumer_id AND c.epoch = owner_epoch);
            GET DIAGNOSTICS deleted = ROW_COUNT;
        END IF;

        IF inserted = stream_count AND deleted = waiting_count THEN
            IF guard THEN
                -- COMMIT reads a cursor WITH HOLD that is still open, and so calls the function that raises WJ003.
                EXECUTE 'DECLARE waljet_guard NO SCROLL CURSOR WITH HOLD FOR SELECT waljet.refuse_commit()';
            END IF;
            RETURN true;
        END IF;
        -- An event was not marked. If the epoch is right, another transaction was first.
        IF EXISTS (SELECT FROM waljet.consumer c WHERE c.id = consumer_id AND c.epoch = owner_epoch) THEN
            RAISE SQLSTATE 'WJ001' USING MESSAGE = 'waljet.claim: another ticket for this event was committed';
        END IF;
    END IF;
    -- Fence 2 or fence 3 has refused the ticket.
    RAISE SQLSTATE 'WJ002' USING
        MESSAGE = 'waljet.claim: the ticket is from a former dispatcher, or for another database';
END
$$;

CREATE OR REPLACE FUNCTION waljet.consumers_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 18, '0.7.0' $$;
$sql$;

IF installed = 0 THEN EXECUTE $sql$
-- ==== Triggers ====

CREATE TRIGGER copy_bound_role AFTER INSERT ON waljet.consumer
    FOR EACH ROW EXECUTE FUNCTION waljet.copy_bound_role();
CREATE TRIGGER copy_declared_role AFTER INSERT OR UPDATE OF bound_role, consumer ON waljet.consumer_declaration
    FOR EACH ROW EXECUTE FUNCTION waljet.copy_bound_role();
CREATE TRIGGER end_backfills AFTER DELETE OR UPDATE OF stream ON waljet.consumer
    FOR EACH ROW EXECUTE FUNCTION waljet.shorten_backfills();
CREATE TRIGGER keep_aliases AFTER INSERT OR DELETE OR UPDATE OF name ON waljet.consumer
    FOR EACH ROW EXECUTE FUNCTION waljet.keep_aliases();
CREATE TRIGGER keep_declared_aliases AFTER INSERT OR DELETE OR UPDATE OF name ON waljet.consumer_declaration
    FOR EACH ROW EXECUTE FUNCTION waljet.keep_aliases();
CREATE TRIGGER keep_declared_stream BEFORE INSERT ON waljet.consumer
    FOR EACH ROW EXECUTE FUNCTION waljet.keep_declared_stream();
CREATE TRIGGER note_database_history BEFORE INSERT OR UPDATE OF workers ON waljet.consumer_dispatch
    FOR EACH ROW WHEN (NEW.workers > 0) EXECUTE FUNCTION waljet.note_database_history();
CREATE TRIGGER note_dropped_type BEFORE DELETE ON waljet.consumer_type
    FOR EACH ROW EXECUTE FUNCTION waljet.note_dropped_type();
CREATE TRIGGER note_new_consumer BEFORE INSERT ON waljet.consumer_declaration
    FOR EACH ROW EXECUTE FUNCTION waljet.note_new_consumer();
CREATE TRIGGER note_new_type BEFORE INSERT ON waljet.consumer_type
    FOR EACH ROW WHEN (NEW.since IS NOT NULL AND NEW.backfill IS NULL) EXECUTE FUNCTION waljet.note_new_type();
CREATE TRIGGER pass_jobs_on BEFORE UPDATE OF owner ON waljet.consumer
    FOR EACH ROW WHEN (NEW.epoch <> OLD.epoch) EXECUTE FUNCTION waljet.pass_jobs_on();
CREATE TRIGGER pass_waits_on AFTER UPDATE OF owner ON waljet.consumer
    FOR EACH ROW WHEN (NEW.epoch <> OLD.epoch) EXECUTE FUNCTION waljet.pass_waits_on();
CREATE TRIGGER shorten_backfills AFTER UPDATE OF done_to ON waljet.consumer_position
    FOR EACH ROW WHEN (NEW.done_to < OLD.done_to) EXECUTE FUNCTION waljet.shorten_backfills();
$sql$; END IF;

EXECUTE $sql$
-- ==== Views ====

-- The fields of a ticket with one event from the stream. Only the row type of this view is used: a cast to it is the
-- cheapest way to parse a ticket. Unlike a plain type, a view can be created again by a script that runs twice.
CREATE OR REPLACE VIEW waljet.single_ticket AS
SELECT 0 AS consumer_id, 0::bigint AS owner_epoch, 0::bigint AS owner_lock, 0 AS task, ''::text AS time_limit_ms,
    0 AS stream_count, 0::bigint AS sequence, 0::bigint AS stored_at, 0::bigint AS fingerprint, 0::bigint AS id_hash
WHERE false;
$sql$;

IF installed = 0 THEN EXECUTE $sql$
-- ==== Privileges ====

-- The role of a worker needs:
--   GRANT USAGE ON SCHEMA waljet TO billing;
--   GRANT EXECUTE ON FUNCTION waljet.add_consumer(text, text[], text, integer), waljet.claim(text, boolean),
--       waljet.add_consumer(text, text[], text, integer, text) TO billing;
-- The role of a service with the crate needs, if it does not own the tables:
--   GRANT USAGE ON SCHEMA waljet TO billing;
--   GRANT SELECT, INSERT, UPDATE, DELETE
--       ON waljet.consumer, waljet.consumer_position, waljet.consumer_done, waljet.consumer_event TO billing;
--   GRANT SELECT (consumer, due), DELETE ON waljet.consumer_discarded TO billing;
--   GRANT EXECUTE ON FUNCTION waljet.begin_event(integer, bigint, bigint, bigint, integer) TO billing;

REVOKE EXECUTE ON FUNCTION waljet.add_consumer(text, text[], text, integer), waljet.claim(text, boolean) FROM PUBLIC;
GRANT EXECUTE ON FUNCTION waljet.refuse_commit(), waljet.work_subject(uuid) TO PUBLIC;
GRANT EXECUTE ON FUNCTION waljet.stream_marks() TO PUBLIC;
REVOKE EXECUTE ON FUNCTION waljet.add_consumer(text, text[], text, integer, text), waljet.add_types,
    waljet.keep_declared_stream, waljet.note_database_history FROM PUBLIC;
GRANT EXECUTE ON FUNCTION waljet.oldest_transaction() TO PUBLIC;
GRANT EXECUTE ON FUNCTION waljet.begin_event(integer, bigint, bigint, bigint, integer, bigint, bigint) TO PUBLIC;
REVOKE EXECUTE ON FUNCTION waljet.pass_jobs_on FROM PUBLIC;
GRANT EXECUTE ON FUNCTION waljet.add_consumer(text, text[], text, integer, text, text[]) TO PUBLIC;
REVOKE EXECUTE ON FUNCTION waljet.note_new_consumer, waljet.note_new_type, waljet.note_dropped_type,
    waljet.shorten_backfills FROM PUBLIC;
GRANT EXECUTE ON FUNCTION waljet.present_name, waljet.inbox_name TO PUBLIC;
REVOKE EXECUTE ON FUNCTION waljet.keep_aliases FROM PUBLIC;
REVOKE EXECUTE ON FUNCTION waljet.pass_waits_on FROM PUBLIC;
REVOKE EXECUTE ON FUNCTION waljet.copy_bound_role FROM PUBLIC;
GRANT EXECUTE ON FUNCTION waljet.claim_events, waljet.limit_transaction TO PUBLIC;
$sql$; END IF;

IF installed = 0 THEN EXECUTE $sql$
-- ==== Owners ====

-- The owner of a schema may replace its tables, and so choose the code that a SECURITY DEFINER function runs. If a role
-- with more privileges has created these objects, they go to the owner of the schema.
DO $$
DECLARE
    names constant name[] := '{add_consumer, add_types, begin_event, check_bound_role,
        check_stream, claim, claim_events, consumer,
        consumer_alias, consumer_declaration, consumer_discarded, consumer_dispatch,
        consumer_done, consumer_event, consumer_job, consumer_position,
        consumer_type, consumer_wait, consumers_version, copy_bound_role,
        database_history, inbox_name, is_being_restored, keep_aliases,
        keep_declared_stream, limit_transaction, note_database_history, note_dropped_type,
        note_new_consumer, note_new_type, oldest_transaction, pass_jobs_on,
        pass_waits_on, present_name, refuse_commit, shorten_backfills,
        single_ticket, stream_marks, work_subject}';
    statement text;
BEGIN
    FOR statement IN
        SELECT format('ALTER %s %s OWNER TO %I', o.kind, o.name, heir.rolname)
        FROM (SELECT 'TABLE', oid::regclass::text, relowner, relnamespace FROM pg_class WHERE relname = ANY (names)
              UNION ALL
              SELECT 'FUNCTION', oid::regprocedure::text, proowner, pronamespace FROM pg_proc
              WHERE proname = ANY (names)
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

IF installed > 0 THEN
-- ==== Only for an older database ====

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

IF installed < 6 THEN EXECUTE $sql$
ALTER TABLE waljet.consumer_event
    ADD COLUMN IF NOT EXISTS event_type bytea,
    ADD COLUMN IF NOT EXISTS published_at timestamptz,
    ADD COLUMN IF NOT EXISTS retried_for float8 NOT NULL DEFAULT 0,
    ADD COLUMN IF NOT EXISTS is_postponed boolean NOT NULL DEFAULT false,
    ADD COLUMN IF NOT EXISTS is_early boolean NOT NULL DEFAULT false,
    ADD COLUMN IF NOT EXISTS was_early_after_outage boolean NOT NULL DEFAULT false;
-- This table has the columns of waljet.consumer_event in the same order, because programs read both with one UNION.
-- The constraints have the names that LIKE gives them in PostgreSQL 18. Older programs add rows without these columns.
ALTER TABLE waljet.consumer_discarded
    ADD COLUMN IF NOT EXISTS event_type bytea,
    ADD COLUMN IF NOT EXISTS published_at timestamptz,
    ADD COLUMN IF NOT EXISTS retried_for float8
        CONSTRAINT consumer_event_retried_for_not_null NOT NULL DEFAULT 0,
    ADD COLUMN IF NOT EXISTS is_postponed boolean
        CONSTRAINT consumer_event_is_postponed_not_null NOT NULL DEFAULT false,
    ADD COLUMN IF NOT EXISTS is_early boolean
        CONSTRAINT consumer_event_is_early_not_null NOT NULL DEFAULT false,
    ADD COLUMN IF NOT EXISTS was_early_after_outage boolean
        CONSTRAINT consumer_event_was_early_after_outage_not_null NOT NULL DEFAULT false;
COMMENT ON COLUMN waljet.consumer_event.event_type IS 'Such as order.created, in UTF-8. NULL if an older program has stored the row.';
COMMENT ON COLUMN waljet.consumer_event.published_at IS 'When the stream stored the event. NULL if an older program has stored the row.';
COMMENT ON COLUMN waljet.consumer_event.retried_for IS 'How many seconds of retry_for the event has used.';
COMMENT ON COLUMN waljet.consumer_event.is_postponed IS 'The handler has chosen the time in due, with RetryLater.';
COMMENT ON COLUMN waljet.consumer_event.is_early IS 'The next try was brought forward, so it is no attempt.';
COMMENT ON COLUMN waljet.consumer_event.was_early_after_outage IS 'The end of an outage has brought a try forward, which it does only once.';
-- Monitoring reads the number and the age of the waiting events from this index, since there can be a million.
CREATE INDEX IF NOT EXISTS consumer_event_age ON waljet.consumer_event (consumer, coalesce(published_at, stored_at))
    WHERE NOT dead;
-- Finds the few events that have failed among the many that only wait for their turn.
CREATE INDEX IF NOT EXISTS consumer_event_failed ON waljet.consumer_event (consumer, key)
    WHERE dead OR attempts > 0 OR is_postponed OR reason IS NOT NULL;
-- The roles that watch consumers may read some columns. They get those from which the lag follows.
DO $$
DECLARE
    watcher text;
BEGIN
    FOR watcher IN
        SELECT DISTINCT CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END
        FROM pg_attribute c, aclexplode(c.attacl) a
        WHERE c.attrelid = 'waljet.consumer_event'::regclass AND c.attname IN ('dead', 'attempts')
            AND a.privilege_type = 'SELECT'
    LOOP
        EXECUTE format('GRANT SELECT (attempts, stored_at, published_at, is_postponed) ON waljet.consumer_event TO %s',
            watcher);
    END LOOP;
END
$$;
ALTER TABLE waljet.consumer_declaration
    ADD COLUMN IF NOT EXISTS paused_types text[] NOT NULL DEFAULT '{}',
    ADD COLUMN IF NOT EXISTS resumes integer NOT NULL DEFAULT 0,
    ADD COLUMN IF NOT EXISTS resumed_type text NOT NULL DEFAULT '*';
COMMENT ON COLUMN waljet.consumer_declaration.paused_types IS 'The types and patterns of waljet consumers pause. * is the whole consumer.';
COMMENT ON COLUMN waljet.consumer_declaration.resumes IS 'How often waljet consumers resume was run. The dispatcher acts when this changes.';
COMMENT ON COLUMN waljet.consumer_declaration.resumed_type IS 'The type or pattern of the last of those commands.';
ALTER TABLE waljet.consumer_dispatch
    ADD COLUMN IF NOT EXISTS report jsonb,
    ADD COLUMN IF NOT EXISTS handover jsonb,
    ADD COLUMN IF NOT EXISTS handover_at timestamptz;
COMMENT ON COLUMN waljet.consumer_dispatch.report IS 'The limits of the handlers, and why events wait, for waljet status.';
COMMENT ON COLUMN waljet.consumer_dispatch.handover IS 'The pauses and outages of the handlers, for the next dispatcher.';
COMMENT ON COLUMN waljet.consumer_dispatch.handover_at IS 'The time from which the pauses in handover count.';
$sql$; END IF;

IF installed < 7 THEN EXECUTE $sql$
ALTER TABLE waljet.consumer_declaration
    ADD COLUMN IF NOT EXISTS stream text,
    ADD COLUMN IF NOT EXISTS bound_role text;
COMMENT ON COLUMN waljet.consumer_declaration.stream IS 'The stream that its workers have named. NULL: nats.stream of the dispatcher.';
COMMENT ON COLUMN waljet.consumer_declaration.bound_role IS 'Only this role and its members may work for the consumer. NULL: every role of a worker.';
ALTER TABLE waljet.consumer_type
    ADD COLUMN IF NOT EXISTS counts_after bigint,
    ADD COLUMN IF NOT EXISTS unsure_until timestamptz;
COMMENT ON COLUMN waljet.consumer_type.counts_after IS 'All events after this sequence count, whenever they were committed. A restore or a rewind sets it.';
COMMENT ON COLUMN waljet.consumer_type.unsure_until IS 'While this equals since, the type may be older, because the database may have been restored.';
ALTER TABLE waljet.consumer_dispatch
    ADD COLUMN IF NOT EXISTS database_history text,
    ADD COLUMN IF NOT EXISTS server_started_at timestamptz,
    ADD COLUMN IF NOT EXISTS rival_stream text,
    ADD COLUMN IF NOT EXISTS rival_seen_at timestamptz;
COMMENT ON COLUMN waljet.consumer_dispatch.database_history IS 'What waljet.database_history returned when the consumer last had workers.';
COMMENT ON COLUMN waljet.consumer_dispatch.server_started_at IS 'When the server of that time had started.';
COMMENT ON COLUMN waljet.consumer_dispatch.rival_stream IS 'The stream that another dispatcher would have given the consumer, since its workers name none.';
COMMENT ON COLUMN waljet.consumer_dispatch.rival_seen_at IS 'When that dispatcher last said so.';
CREATE OR REPLACE TRIGGER keep_declared_stream BEFORE INSERT ON waljet.consumer
    FOR EACH ROW EXECUTE FUNCTION waljet.keep_declared_stream();
CREATE OR REPLACE TRIGGER note_database_history BEFORE INSERT OR UPDATE OF workers ON waljet.consumer_dispatch
    FOR EACH ROW WHEN (NEW.workers > 0) EXECUTE FUNCTION waljet.note_database_history();
REVOKE EXECUTE ON FUNCTION waljet.add_consumer(text, text[], text, integer, text), waljet.add_types,
    waljet.keep_declared_stream, waljet.note_database_history FROM PUBLIC;
-- The roles of today's workers may name a stream, and the roles that watch consumers may see it.
DO $$
DECLARE
    grantee text;
BEGIN
    FOR grantee IN
        SELECT CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END
        FROM pg_proc p, aclexplode(p.proacl) a
        WHERE p.oid = 'waljet.add_consumer(text, text[], text, integer)'::regprocedure AND a.grantee <> p.proowner
    LOOP
        EXECUTE format('GRANT EXECUTE ON FUNCTION waljet.add_consumer(text, text[], text, integer, text) TO %s', grantee);
    END LOOP;
    FOR grantee IN
        SELECT CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END
        FROM pg_attribute c, aclexplode(c.attacl) a
        WHERE c.attrelid = 'waljet.consumer_declaration'::regclass AND c.attname = 'declared_at'
            AND a.privilege_type = 'SELECT'
    LOOP
        EXECUTE format('GRANT SELECT (stream, bound_role) ON waljet.consumer_declaration TO %s', grantee);
    END LOOP;
END
$$;
-- All objects of this part have one owner, also if a role with more privileges runs this.
DO $$
DECLARE
    name text;
BEGIN
    FOREACH name IN ARRAY ARRAY['add_consumer(text, text[], text, integer, text)', 'add_types', 'check_bound_role',
        'check_stream', 'database_history', 'is_being_restored', 'keep_declared_stream', 'note_database_history']
    LOOP
        EXECUTE format('ALTER FUNCTION waljet.%s OWNER TO %s', name,
            (SELECT relowner::regrole FROM pg_class WHERE oid = 'waljet.consumer_declaration'::regclass));
    END LOOP;
END
$$;
$sql$; END IF;

IF installed < 10 THEN EXECUTE $sql$
ALTER TABLE waljet.consumer_position ADD COLUMN IF NOT EXISTS fingerprint bigint;
COMMENT ON COLUMN waljet.consumer_position.fingerprint IS 'Identifies the event at done_to after a refill of the stream, which changes stored_at.';
ALTER TABLE waljet.consumer_done ADD COLUMN IF NOT EXISTS fingerprint bigint;
GRANT EXECUTE ON FUNCTION waljet.oldest_transaction() TO PUBLIC;
-- The default comes later, since it is not true for the rows that exist.
ALTER TABLE waljet.consumer_type ADD COLUMN IF NOT EXISTS oldest_transaction text;
ALTER TABLE waljet.consumer_type ALTER COLUMN oldest_transaction SET DEFAULT waljet.oldest_transaction();
COMMENT ON COLUMN waljet.consumer_type.oldest_transaction IS 'What waljet.oldest_transaction returned when the type was declared.';
-- All objects of this part have one owner, also if a role with more privileges runs this.
DO $$
DECLARE
    heir constant regrole := (SELECT relowner FROM pg_class WHERE oid = 'waljet.consumer_type'::regclass);
BEGIN
    EXECUTE format('ALTER FUNCTION waljet.oldest_transaction() OWNER TO %s', heir);
END
$$;
$sql$; END IF;

IF installed < 12 THEN EXECUTE $sql$
ALTER TABLE waljet.consumer_done ADD COLUMN IF NOT EXISTS id_hash bigint;
COMMENT ON COLUMN waljet.consumer_done.id_hash IS 'Identifies the event at any sequence. NULL if an older program has stored the row.';
-- It has the privileges of its caller, so the grants on the tables decide who may use it.
GRANT EXECUTE ON FUNCTION waljet.begin_event(integer, bigint, bigint, bigint, integer, bigint, bigint) TO PUBLIC;
-- All objects of this part have one owner, also if a role with more privileges runs this.
DO $$
BEGIN
    EXECUTE format('ALTER FUNCTION waljet.begin_event(integer, bigint, bigint, bigint, integer, bigint, bigint) OWNER TO %s',
        (SELECT relowner::regrole FROM pg_class WHERE oid = 'waljet.consumer_type'::regclass));
END
$$;
$sql$; END IF;

IF installed < 13 THEN EXECUTE $sql$
-- A dispatcher writes these rows only when it stops. A ticket is valid while its row has the consumer's present epoch
-- and subject. A rewind changes the epoch. A restart, a restore and a copy of the database change the subject.
CREATE TABLE IF NOT EXISTS waljet.consumer_job (
    consumer     integer     NOT NULL REFERENCES waljet.consumer ON DELETE CASCADE,
    owner_lock   bigint      NOT NULL,
    task         bigint      NOT NULL,
    events       bigint[]    NOT NULL,  -- the numbers of its rows in waljet.consumer_event
    epoch        bigint,  -- NULL if the ticket is revoked
    work_subject text,
    terms        text        NOT NULL,  -- its limits and its rules for retries, as JSON
    reported_at  timestamptz NOT NULL DEFAULT clock_timestamp(),
    outcome      bytea,  -- its worker's answer, as JSON in UTF-8
    PRIMARY KEY (consumer, owner_lock, task)
);
COMMENT ON TABLE waljet.consumer_job IS 'The long jobs that have outlived their dispatcher, and what that has last heard of them.';
ALTER TABLE waljet.consumer_job DISABLE ROW LEVEL SECURITY;
REVOKE EXECUTE ON FUNCTION waljet.pass_jobs_on FROM PUBLIC;
CREATE OR REPLACE TRIGGER pass_jobs_on BEFORE UPDATE OF owner ON waljet.consumer
    FOR EACH ROW WHEN (NEW.epoch <> OLD.epoch) EXECUTE FUNCTION waljet.pass_jobs_on();
-- The new objects get the owner of the others, and the roles of today's dispatchers may use the table.
DO $$
DECLARE
    owner constant regrole := (SELECT relowner FROM pg_class WHERE oid = 'waljet.consumer_dispatch'::regclass);
    grantee text;
BEGIN
    EXECUTE format('ALTER TABLE waljet.consumer_job OWNER TO %s', owner);
    EXECUTE format('ALTER FUNCTION waljet.pass_jobs_on OWNER TO %s', owner);
    FOR grantee IN
        SELECT CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END
        FROM pg_class c, aclexplode(c.relacl) a
        WHERE c.oid = 'waljet.consumer_dispatch'::regclass AND a.privilege_type = 'UPDATE' AND a.grantee <> c.relowner
    LOOP
        EXECUTE format('GRANT SELECT, INSERT, UPDATE, DELETE ON waljet.consumer_job TO %s', grantee);
    END LOOP;
END
$$;
$sql$; END IF;

IF installed < 14 THEN EXECUTE $sql$
ALTER TABLE waljet.consumer_declaration
    ADD COLUMN IF NOT EXISTS former_types jsonb NOT NULL DEFAULT '[]',
    ADD COLUMN IF NOT EXISTS recorded_since timestamptz DEFAULT now();
COMMENT ON COLUMN waljet.consumer_declaration.former_types IS 'The types that were dropped, each with the events that it has covered.';
COMMENT ON COLUMN waljet.consumer_declaration.recorded_since IS 'Types that were dropped before this time are unknown. NULL: all are known.';
ALTER TABLE waljet.consumer_type
    ADD COLUMN IF NOT EXISTS backfill jsonb,
    ADD COLUMN IF NOT EXISTS original_since timestamptz,
    ADD COLUMN IF NOT EXISTS needs_check boolean NOT NULL DEFAULT false,
    ADD COLUMN IF NOT EXISTS skipped jsonb;
COMMENT ON COLUMN waljet.consumer_type.backfill IS 'The backfill that is requested or running, and how far it has come.';
COMMENT ON COLUMN waljet.consumer_type.original_since IS 'What since was before a backfill lowered it.';
COMMENT ON COLUMN waljet.consumer_type.needs_check IS 'The dispatcher has yet to look for events from shortly before the declaration.';
COMMENT ON COLUMN waljet.consumer_type.skipped IS 'What it has found, for waljet status.';
GRANT EXECUTE ON FUNCTION waljet.add_consumer(text, text[], text, integer, text, text[]) TO PUBLIC;
CREATE OR REPLACE TRIGGER note_new_consumer BEFORE INSERT ON waljet.consumer_declaration
    FOR EACH ROW EXECUTE FUNCTION waljet.note_new_consumer();
CREATE OR REPLACE TRIGGER note_new_type BEFORE INSERT ON waljet.consumer_type
    FOR EACH ROW WHEN (NEW.since IS NOT NULL AND NEW.backfill IS NULL) EXECUTE FUNCTION waljet.note_new_type();
CREATE OR REPLACE TRIGGER note_dropped_type BEFORE DELETE ON waljet.consumer_type
    FOR EACH ROW EXECUTE FUNCTION waljet.note_dropped_type();
CREATE OR REPLACE TRIGGER shorten_backfills AFTER UPDATE OF done_to ON waljet.consumer_position
    FOR EACH ROW WHEN (NEW.done_to < OLD.done_to) EXECUTE FUNCTION waljet.shorten_backfills();
CREATE OR REPLACE TRIGGER end_backfills AFTER DELETE OR UPDATE OF stream ON waljet.consumer
    FOR EACH ROW EXECUTE FUNCTION waljet.shorten_backfills();
REVOKE EXECUTE ON FUNCTION waljet.note_new_consumer, waljet.note_new_type, waljet.note_dropped_type,
    waljet.shorten_backfills FROM PUBLIC;
-- The new functions get the owner of the tables.
DO $$
DECLARE
    owner constant regrole := (SELECT relowner FROM pg_class WHERE oid = 'waljet.consumer_type'::regclass);
    name text;
BEGIN
    FOREACH name IN ARRAY ARRAY['add_consumer(text, text[], text, integer, text, text[])', 'note_new_consumer',
        'note_new_type', 'note_dropped_type', 'shorten_backfills']
    LOOP
        EXECUTE format('ALTER FUNCTION waljet.%s OWNER TO %s', name, owner);
    END LOOP;
END
$$;
$sql$; END IF;

IF installed < 15 THEN EXECUTE $sql$
-- A row for each name that a renamed consumer has or had. Only triggers write it, and only functions read it, so no role
-- needs a privilege for it.
CREATE TABLE IF NOT EXISTS waljet.consumer_alias (
    name         text COLLATE "C" PRIMARY KEY,
    present_name text COLLATE "C" NOT NULL,
    first_name   text COLLATE "C" NOT NULL
);
COMMENT ON TABLE waljet.consumer_alias IS 'All names of the consumers that were renamed.';
ALTER TABLE waljet.consumer_alias DISABLE ROW LEVEL SECURITY;
GRANT EXECUTE ON FUNCTION waljet.present_name, waljet.inbox_name TO PUBLIC;
REVOKE EXECUTE ON FUNCTION waljet.keep_aliases FROM PUBLIC;
CREATE OR REPLACE TRIGGER keep_aliases AFTER INSERT OR DELETE OR UPDATE OF name ON waljet.consumer
    FOR EACH ROW EXECUTE FUNCTION waljet.keep_aliases();
CREATE OR REPLACE TRIGGER keep_declared_aliases AFTER INSERT OR DELETE OR UPDATE OF name ON waljet.consumer_declaration
    FOR EACH ROW EXECUTE FUNCTION waljet.keep_aliases();
-- The new objects get the owner of the others.
DO $$
DECLARE
    owner constant regrole := (SELECT relowner FROM pg_class WHERE oid = 'waljet.consumer_declaration'::regclass);
BEGIN
    EXECUTE format('ALTER TABLE waljet.consumer_alias OWNER TO %s', owner);
    EXECUTE format('ALTER FUNCTION waljet.present_name OWNER TO %s', owner);
    EXECUTE format('ALTER FUNCTION waljet.inbox_name OWNER TO %s', owner);
    EXECUTE format('ALTER FUNCTION waljet.keep_aliases OWNER TO %s', owner);
END
$$;
$sql$; END IF;

IF installed < 16 THEN EXECUTE $sql$
-- While a consumer has rows here, its waljet.consumer_dispatch.handover has no waits. Each row has a list of
-- [limit, [counter, milliseconds until the rate allows a start, milliseconds until the pause ends]]. A counter is the
-- hash of a tenant. Of several waits with one counter, the longest counts.
CREATE TABLE IF NOT EXISTS waljet.consumer_wait (
    consumer   integer     NOT NULL REFERENCES waljet.consumer ON DELETE CASCADE,
    number     bigint      NOT NULL,
    written_at timestamptz NOT NULL DEFAULT now(),
    waits      jsonb       NOT NULL,
    PRIMARY KEY (consumer, number)
);
COMMENT ON TABLE waljet.consumer_wait IS 'A log of the quotas that tenants have used, and of their pauses, for the next dispatcher.';
ALTER TABLE waljet.consumer_wait DISABLE ROW LEVEL SECURITY;
REVOKE EXECUTE ON FUNCTION waljet.pass_waits_on FROM PUBLIC;
CREATE OR REPLACE TRIGGER pass_waits_on AFTER UPDATE OF owner ON waljet.consumer
    FOR EACH ROW WHEN (NEW.epoch <> OLD.epoch) EXECUTE FUNCTION waljet.pass_waits_on();
-- The new objects get the owner of the others, and the roles of today's dispatchers may use the table.
DO $$
DECLARE
    owner constant regrole := (SELECT relowner FROM pg_class WHERE oid = 'waljet.consumer_dispatch'::regclass);
    grantee text;
BEGIN
    EXECUTE format('ALTER TABLE waljet.consumer_wait OWNER TO %s', owner);
    EXECUTE format('ALTER FUNCTION waljet.pass_waits_on OWNER TO %s', owner);
    FOR grantee IN
        SELECT CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END
        FROM pg_class c, aclexplode(c.relacl) a
        WHERE c.oid = 'waljet.consumer_dispatch'::regclass AND a.privilege_type = 'UPDATE' AND a.grantee <> c.relowner
    LOOP
        EXECUTE format('GRANT SELECT, INSERT, DELETE ON waljet.consumer_wait TO %s', grantee);
    END LOOP;
END
$$;
$sql$; END IF;

IF installed < 17 THEN EXECUTE $sql$
ALTER TABLE waljet.consumer ADD COLUMN IF NOT EXISTS bound_role text;
COMMENT ON COLUMN waljet.consumer.bound_role IS 'A copy from waljet.consumer_declaration, so that a claim reads only one table.';
REVOKE EXECUTE ON FUNCTION waljet.copy_bound_role FROM PUBLIC;
CREATE OR REPLACE TRIGGER copy_bound_role AFTER INSERT ON waljet.consumer
    FOR EACH ROW EXECUTE FUNCTION waljet.copy_bound_role();
CREATE OR REPLACE TRIGGER copy_declared_role AFTER INSERT OR UPDATE OF bound_role, consumer ON waljet.consumer_declaration
    FOR EACH ROW EXECUTE FUNCTION waljet.copy_bound_role();
GRANT EXECUTE ON FUNCTION waljet.claim_events, waljet.limit_transaction TO PUBLIC;
-- The new objects get the owner of the others, and today's bindings are copied.
DO $$
DECLARE
    owner constant regrole := (SELECT relowner FROM pg_class WHERE oid = 'waljet.consumer_declaration'::regclass);
BEGIN
    EXECUTE format('ALTER VIEW waljet.single_ticket OWNER TO %s', owner);
    EXECUTE format('ALTER FUNCTION waljet.copy_bound_role OWNER TO %s', owner);
    EXECUTE format('ALTER FUNCTION waljet.limit_transaction OWNER TO %s', owner);
    EXECUTE format('ALTER FUNCTION waljet.claim_events OWNER TO %s', owner);
    UPDATE waljet.consumer c SET bound_role = d.bound_role FROM waljet.consumer_declaration d
    WHERE c.name = d.name AND c.bound_role IS DISTINCT FROM d.bound_role;
END
$$;
$sql$; END IF;

IF installed < 18 THEN EXECUTE $sql$
ALTER TABLE waljet.consumer_declaration ADD COLUMN IF NOT EXISTS pause_notes jsonb NOT NULL DEFAULT '{}';
ALTER TABLE waljet.consumer_declaration ADD COLUMN IF NOT EXISTS start_check text;
COMMENT ON COLUMN waljet.consumer_declaration.pause_notes IS 'For each of paused_types that was paused on the status page: by whom, when and why.';
COMMENT ON COLUMN waljet.consumer_declaration.start_check IS 'For a new consumer without a start: due until a dispatcher has looked for old events, and paused if it has found some.';
-- The roles that watch consumers may read some columns.
DO $$
DECLARE
    watcher text;
BEGIN
    FOR watcher IN
        SELECT DISTINCT CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END
        FROM pg_attribute c, aclexplode(c.attacl) a
        WHERE c.attrelid = 'waljet.consumer_declaration'::regclass AND c.attname = 'paused_types'
            AND a.privilege_type = 'SELECT'
    LOOP
        EXECUTE format('GRANT SELECT (pause_notes, start_check) ON waljet.consumer_declaration TO %s', watcher);
    END LOOP;
END
$$;
-- No program calls this form once the tables have the hashes of ids.
DROP FUNCTION IF EXISTS waljet.begin_event(integer, bigint, bigint, bigint, integer, bigint);
$sql$; END IF;
END IF;
-- Default privileges, such as those of anon on Supabase, must not apply to a new table of events.
FOR revocation IN
    SELECT DISTINCT format('REVOKE ALL ON %s FROM %s', c.oid::regclass,
        coalesce(nullif(a.grantee, 0)::regrole::text, 'PUBLIC'))
    FROM pg_catalog.pg_class c, pg_catalog.pg_default_acl d, aclexplode(d.defaclacl) a
    WHERE c.oid IN (SELECT oid FROM pg_catalog.pg_class WHERE relnamespace = to_regnamespace('waljet'))
        AND array_position(existing, c.oid) IS NULL AND c.relacl IS NOT NULL AND a.grantee <> c.relowner
        AND pg_get_userbyid(d.defaclrole) = current_user AND d.defaclnamespace IN (0, c.relnamespace)
        AND d.defaclobjtype IN ('r', 'S')
LOOP
    EXECUTE revocation;
END LOOP;
END;
PERFORM set_config('search_path', path, true);
END $consumers$;

DO $webhooks$
#variable_conflict use_column
DECLARE part_state text; installed integer; is_owner boolean;
path constant text := current_setting('search_path'); BEGIN
PERFORM pg_advisory_xact_lock(1463897418, 0);
part_state := (WITH own AS (SELECT oid, nspowner FROM pg_catalog.pg_namespace WHERE nspname = 'waljet'),
            objects AS NOT MATERIALIZED (
                SELECT proname AS name, proowner AS owner, prosrc AS body
                FROM pg_catalog.pg_proc WHERE pronamespace = (SELECT oid FROM own)
                UNION ALL SELECT relname, relowner, ''
                FROM pg_catalog.pg_class WHERE relnamespace = (SELECT oid FROM own)),
            mark AS (SELECT owner FROM objects WHERE name = ANY ('{complete_target}') ORDER BY name LIMIT 1),
            stated AS (
                SELECT regexp_match(body, '([0-9]{1,9}), *''([0-9.]+)''') AS found
                FROM objects WHERE name = 'webhooks_version' LIMIT 1)
            SELECT concat_ws(' ',
                CASE WHEN EXISTS (TABLE mark) THEN coalesce((SELECT found[1] || ' ' || found[2] FROM stated), '1 0')
                    ELSE '0 0' END,
                (SELECT (pg_has_role(oid, 'USAGE') AND pg_has_role(oid,
                        CASE WHEN current_setting('server_version_num')::integer < 160000 THEN 'MEMBER' ELSE 'SET' END)
                    )::text || ' ' || rolsuper || ' ' || (rolname = current_user) || ' ' || quote_ident(rolname)
                FROM pg_catalog.pg_roles WHERE oid = coalesce((TABLE mark), (SELECT nspowner FROM own)))));
installed := split_part(part_state, ' ', 1);
is_owner := split_part(part_state, ' ', 3) = 'true';
IF installed >= 11 THEN RETURN; END IF;
IF installed > 0 AND NOT is_owner THEN RAISE insufficient_privilege USING MESSAGE = format('part webhooks of schema waljet has version %s, but needs version 11, and this role does not own it; run waljet init as its owner, and then repeat this migration', installed); END IF;
PERFORM set_config('search_path', 'pg_catalog, pg_temp', true);
DECLARE existing constant oid[] := ARRAY(SELECT oid FROM pg_catalog.pg_class WHERE relnamespace = to_regnamespace('waljet'));
    revocation text;
BEGIN
-- Part webhooks: the targets, and what the deliverer knows about each.
--
-- A service writes waljet.target and waljet.public_event_type, and reads the views waljet.target_status and
-- waljet.target_delivery. All other tables belong to `waljet deliver`. They have no foreign keys: a long transaction of
-- the service must not block the deliverer.

IF to_regnamespace('waljet') IS NULL THEN CREATE SCHEMA waljet; END IF;

IF installed = 0 THEN EXECUTE $sql$
-- ==== Tables ====

-- Not owned by the table, so that not even TRUNCATE ... RESTART IDENTITY gives a new target the events of an old one.
CREATE SEQUENCE waljet.target_id;

-- A row for each endpoint that gets webhooks.
CREATE TABLE waljet.target (
    name             text        PRIMARY KEY
        CONSTRAINT name_has_1_to_200_printable_characters CHECK (name COLLATE "C" ~ '^[^[:cntrl:]]{1,200}$'),
    url              text
        CONSTRAINT url_is_http_and_has_at_most_2048_characters CHECK (url COLLATE "C" ~* '^[[:space:]]*https?://' AND length(url) <= 2048),
    events           text[]      NOT NULL DEFAULT '{*}'
        CONSTRAINT events_is_a_list_of_at_most_10000_characters CHECK (array_position(events, NULL) IS NULL AND length(events::text) <= 10000),
    tenant_id        text,  -- NULL: the events of all tenants
    "order"          text        NOT NULL DEFAULT 'aggregate' CONSTRAINT order_is_aggregate_or_none CHECK ("order" IN ('aggregate', 'none')),
    rate             text
        CONSTRAINT rate_is_a_number_per_s_m_or_h CHECK (rate COLLATE "C" ~ '^[1-9][0-9]{0,8}(/(s|m|min|h))?$'),
    concurrency      integer     NOT NULL DEFAULT 10 CONSTRAINT concurrency_is_at_least_1 CHECK (concurrency >= 1),
    body             text        NOT NULL DEFAULT 'envelope' CONSTRAINT body_is_envelope_or_raw CHECK (body IN ('envelope', 'raw')),
    signature        text        NOT NULL DEFAULT 'hmac' CONSTRAINT signature_is_hmac_or_ed25519 CHECK (signature IN ('hmac', 'ed25519')),
    paused           boolean     NOT NULL DEFAULT false,
    secret_version   integer     NOT NULL DEFAULT 1,
    -- A target of the configuration file. Only `paused` and `secret_version` of its row are used.
    configured       boolean     NOT NULL DEFAULT false,
    CONSTRAINT url_is_required CHECK (configured = (url IS NULL)),

    -- A trigger sets these.
    id               bigint      NOT NULL UNIQUE CHECK (id > 0),
    created_at       timestamptz NOT NULL CHECK (created_at BETWEEN '1900-01-01' AND '9000-01-01'),
    created_lsn      pg_lsn      NOT NULL,
    start_after      bigint      NOT NULL,  -- none of its events is at or before this sequence of the stream
    previous_version integer,  -- signs, too, for 24 hours after rotated_at
    rotated_at       timestamptz CHECK (rotated_at BETWEEN '1900-01-01' AND '9000-01-01'),

    final_statuses   integer[]
        CONSTRAINT final_statuses_are_from_400_to_599_without_410_and_429 CHECK (
            array_position(final_statuses, NULL) IS NULL AND cardinality(final_statuses) <= 200
            AND 400 <= ALL (final_statuses) AND 599 >= ALL (final_statuses) AND NOT final_statuses && '{410,429}'),
    schema_versions  integer[]   -- NULL: all versions
        CONSTRAINT schema_versions_is_a_list_of_at_most_100_numbers CHECK (
            array_position(schema_versions, NULL) IS NULL AND cardinality(schema_versions) <= 100),
    -- A trigger sets it. All transactions with a lower id had ended when the row was inserted.
    created_xmin     bigint,

    -- Encrypted with the master key and bound to the target's id. Only waljet can make a value that it accepts.
    credentials      text,

    private_types    boolean     NOT NULL DEFAULT false,  -- it also gets types that are not in waljet.public_event_type
    all_tenants      boolean     NOT NULL DEFAULT false,  -- if false, a NULL in tenant_id means events without a tenant
    pause_note       text  -- who has paused it on the status page, when and why
);

-- Who delivers, and up to where the stream was read. One row.
CREATE TABLE waljet.delivery (
    installation     uuid        PRIMARY KEY DEFAULT gen_random_uuid(),
    owner            text,
    token            uuid,  -- new at each takeover
    saves            bigint      NOT NULL DEFAULT 0,  -- shows the owner whether the database has lost one
    lease_until      timestamptz NOT NULL DEFAULT '-infinity',
    stream_created   timestamptz,
    began_after      bigint      NOT NULL DEFAULT 0,
    head             bigint      NOT NULL DEFAULT 0,
    head_stored_at   timestamptz,

    -- The last row of waljet.target_change whose effect is saved. It shows whether the database has lost one.
    applied          bigint      NOT NULL DEFAULT 0,

    -- Identifies the master key from which receivers have their secrets. It is empty until a deliverer has started.
    key_fingerprint  text        NOT NULL DEFAULT '',

    -- Identifies the event at head after a refill of the stream, which changes head_stored_at.
    head_fingerprint bigint      NOT NULL DEFAULT 0,

    -- The last gaps: when the deliverer continued, and which webhooks it had not sent by then.
    given_up         jsonb       NOT NULL DEFAULT '[]',

    -- The last position up to head that the journal covers. It names the head with which it was saved, since an older
    -- program moves only that.
    journaled        jsonb       NOT NULL DEFAULT '{}'
) WITH (fillfactor = 10);
CREATE UNIQUE INDEX delivery_has_one_row ON waljet.delivery ((true));

CREATE TABLE waljet.target_state (
    target              bigint      PRIMARY KEY,
    behind              jsonb,  -- its own position, if it has events at or before the head that have no row
    filter              bigint      NOT NULL,
    blocked             boolean     NOT NULL,
    expired             bigint      NOT NULL,
    delivered           bigint      NOT NULL,
    failed              bigint      NOT NULL,
    failures_in_a_row   bigint      NOT NULL,
    probes              bigint      NOT NULL,
    failing_since       timestamptz,
    not_before          timestamptz NOT NULL,
    last_success_at     timestamptz,
    last_failure_at     timestamptz,
    last_reason         text,
    last_status         integer,
    pause_cause         text,

    passed_over_tenants boolean     NOT NULL DEFAULT false  -- it has missed an event only for lack of a tenant
) WITH (fillfactor = 50);

-- Events that are being sent, have failed, or wait for an earlier one of their aggregate. Texts are ASCII, as in the message's headers.
CREATE TABLE waljet.target_event (
    number         bigint      GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    target         bigint      NOT NULL,
    sequence       bigint      NOT NULL,
    stored_at      timestamptz NOT NULL,
    key            text        NOT NULL,
    event_id       text        NOT NULL,
    event_type     text        NOT NULL,
    state          text        NOT NULL CHECK (state IN ('waiting', 'sending', 'retry', 'dead', 'discarded')),
    due            timestamptz,
    attempts       bigint      NOT NULL,
    counted        bigint      NOT NULL,
    delivered_then bigint,
    crashes        smallint    NOT NULL,
    reason         text,
    status         integer,
    was_dead       boolean     NOT NULL,
    changed_at     timestamptz NOT NULL DEFAULT now(),
    -- A dead letter gets a copy of its message, which does not expire and can be edited.
    head           bytea,
    payload        bytea,
    history        bytea       NOT NULL DEFAULT '',

    failing_ms     bigint      NOT NULL DEFAULT 0,  -- without the time in which its target was paused or down
    suspect        boolean     NOT NULL DEFAULT false,  -- it was being sent at a crash
    bytes          bigint,  -- the memory that a request needs for it

    -- The target had finished the event before, and gets it again.
    is_repeat      boolean     NOT NULL DEFAULT false
);
CREATE UNIQUE INDEX target_event_open ON waljet.target_event (target, sequence) WHERE state <> 'discarded';
CREATE INDEX target_event_to_copy ON waljet.target_event (number) WHERE state = 'dead' AND head IS NULL;
CREATE INDEX target_event_discarded ON waljet.target_event (changed_at) WHERE state = 'discarded';
CREATE INDEX target_event_failed ON waljet.target_event (number)
    WHERE reason IS NOT NULL AND head IS NULL AND state <> 'discarded';

-- The last deliveries of each target. A new one replaces the oldest.
CREATE TABLE waljet.target_recent (
    target     bigint,
    place      integer,
    event_id   text        NOT NULL,
    event_type text        NOT NULL,
    at         timestamptz NOT NULL,
    attempts   bigint      NOT NULL,
    status     integer,
    PRIMARY KEY (target, place)
) WITH (fillfactor = 70);

-- What the deliverer has not seen yet. It deletes a row in the transaction that stores the row's effect.
CREATE TABLE waljet.target_change (
    number   bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    target   bigint NOT NULL,
    kind     text   NOT NULL,
    sequence bigint NOT NULL DEFAULT 0,

    event    jsonb,
    CONSTRAINT target_change_kind_check CHECK (kind IN ('row', 'resume', 'resend', 'retry', 'discard', 'event'))
);

-- The targets that were deleted. A secret is derived from name and version, so the version has to outlive the row.
CREATE TABLE waljet.target_removed (
    name           text    PRIMARY KEY,
    secret_version integer NOT NULL,
    configured     boolean NOT NULL
);

-- Each target has one ring of rows for its successes and one for its failures, so that no success displaces a failure.
CREATE TABLE waljet.target_attempt (
    target     bigint      NOT NULL,
    number     bigint      NOT NULL,  -- counts the attempts of its ring
    at         timestamptz NOT NULL,
    sequence   bigint,
    latency_ms double      precision NOT NULL,
    attempt    integer     NOT NULL,
    place      smallint    NOT NULL,
    status     smallint,
    has_failed boolean     NOT NULL,
    reason     text,
    event_id   text        NOT NULL,
    event_type text        NOT NULL,
    key        text        NOT NULL,  -- as in waljet.target_event
    response   bytea,  -- the beginning of the answer, in UTF-8
    PRIMARY KEY (target, has_failed, place)
);
COMMENT ON TABLE waljet.target_attempt IS 'The last requests to each target, if waljet serve uses its built-in NATS server.';

-- The event types that targets may get. A pattern that matches nothing would end their wait, and drop their events.
CREATE TABLE waljet.public_event_type (
    pattern text PRIMARY KEY
        CONSTRAINT pattern_is_one_type_and_its_only_wildcard_is_a_star CHECK (
            length(pattern) BETWEEN 1 AND 1000
            AND pattern COLLATE "C" !~ '[[:cntrl:],;|{}]|^[ .]| $|^[^.]*[.]$|(^|[.])[>#%]([.]|$)')
);
COMMENT ON TABLE waljet.public_event_type IS 'The event types that webhook targets may get, such as order.*.';

-- Grants decide who may use the tables. Some databases turn this on for every new table, and then only its owner sees a
-- row.
ALTER TABLE waljet.target DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.delivery DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.target_state DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.target_event DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.target_recent DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.target_change DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.target_removed DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.target_attempt DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.public_event_type DISABLE ROW LEVEL SECURITY;
$sql$; END IF;

EXECUTE $sql$
-- ==== Functions ====

-- Sets the columns of a target that no service may choose, and notes when its secret is replaced.
CREATE OR REPLACE FUNCTION waljet.complete_target() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    -- The publisher has completed the row.
    IF waljet.is_subscribed(TG_RELID) THEN
        RETURN NEW;
    END IF;
    -- This fails for bytes that the deliverer could not read, which some encodings allow.
    PERFORM convert_to(NEW::text, 'UTF8');
    IF TG_OP = 'INSERT' THEN
        -- A row with an id comes from a backup.
        IF NEW.id IS NULL THEN
            NEW.id := nextval('waljet.target_id');
            NEW.created_at := clock_timestamp();
            NEW.start_after := coalesce((SELECT head FROM waljet.delivery), 0);
            NEW.previous_version := NULL;
            NEW.rotated_at := NULL;
            BEGIN
                NEW.created_lsn := pg_current_wal_insert_lsn();
            EXCEPTION WHEN OTHERS THEN
                -- Some servers refuse this function. No event reaches the last position, so created_at alone decides.
                NEW.created_lsn := 'FFFFFFFF/FFFFFFFF';
            END;
        END IF;
        RETURN NEW;
    END IF;
    IF NEW.name <> OLD.name THEN
        RAISE check_violation USING
            MESSAGE = format('target "%s" cannot be renamed: its secret is derived from its name', OLD.name),
            HINT = 'Insert a new target, and delete this one when no events wait for it.';
    END IF;
    NEW.id := OLD.id;
    NEW.created_at := OLD.created_at;
    NEW.created_lsn := OLD.created_lsn;
    NEW.start_after := OLD.start_after;
    IF NEW.secret_version = OLD.secret_version THEN
        NEW.previous_version := OLD.previous_version;
        NEW.rotated_at := OLD.rotated_at;
    ELSE
        NEW.previous_version := OLD.secret_version;
        NEW.rotated_at := clock_timestamp();
    END IF;
    RETURN NEW;
END $$;

-- Tells the deliverer of each change of a target, with a row in waljet.target_change.
CREATE OR REPLACE FUNCTION waljet.announce_target() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    -- The publisher's announcement arrives, too. One of our own would take its number, and stop the subscription.
    IF waljet.is_subscribed('waljet.target_change') THEN
        RETURN NULL;
    ELSIF TG_OP = 'TRUNCATE' THEN
        INSERT INTO waljet.target_change (target, kind) SELECT id, 'row' FROM waljet.target;
    ELSE
        INSERT INTO waljet.target_change (target, kind) VALUES (coalesce(NEW.id, OLD.id),
            CASE WHEN NOT NEW.paused AND (OLD.paused OR NEW.url <> OLD.url) THEN 'resume' ELSE 'row' END);
    END IF;
    RETURN NULL;
END $$;

-- Whether this process applies a logical subscription that includes the table.
CREATE OR REPLACE FUNCTION waljet.is_subscribed(relation regclass) RETURNS boolean
    LANGUAGE plpgsql STABLE
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    IF current_setting('session_replication_role') <> 'replica' THEN
        RETURN false;
    END IF;
    RETURN EXISTS (SELECT FROM pg_stat_subscription WHERE pid = pg_backend_pid())
        AND EXISTS (SELECT FROM pg_subscription_rel WHERE srrelid = relation);
END $$;

-- Runs as the caller, and before the trigger "complete", since triggers run in the order of their names. A role that
-- may write the deliverer's tables is the operator's. Any other is a service's.
CREATE OR REPLACE FUNCTION waljet.authorize_target() RETURNS trigger
    LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    hint constant text := 'The operator changes it, in the configuration or with waljet targets.';
BEGIN
    IF has_table_privilege('waljet.delivery', 'UPDATE') THEN
        RETURN CASE WHEN TG_OP = 'DELETE' THEN OLD ELSE NEW END;
    ELSIF TG_OP = 'TRUNCATE' THEN
        IF row_security_active(TG_RELID) OR EXISTS (SELECT FROM waljet.target WHERE configured) THEN
            RAISE insufficient_privilege USING HINT = 'Use DELETE.',
                MESSAGE = format('role "%s" may not remove the targets of the configuration', current_user);
        END IF;
        RETURN NULL;
    ELSIF OLD.configured THEN
        -- No error: a statement for all of the service's targets still has to work.
        RAISE WARNING 'target "%" belongs to the configuration, and was not changed', OLD.name USING HINT = hint;
        RETURN NULL;
    ELSIF TG_OP = 'DELETE' THEN
        RETURN OLD;
    ELSIF NEW.configured THEN
        RAISE insufficient_privilege USING HINT = 'Give the target a url, and leave this column out.',
            MESSAGE = format('role "%s" may not set column configured of target "%s"', current_user, NEW.name);
    ELSIF TG_OP = 'INSERT' THEN
        -- Only the operator restores a backup. With the id of a deleted target, a new one would get its events.
        NEW.id := NULL;
    END IF;
    RETURN NEW;
END $$;

-- A view reads its tables as its owner, but runs its functions as the caller. This one keeps the caller's search_path,
-- on which a policy may rely.
CREATE OR REPLACE FUNCTION waljet.target_is_visible(target text) RETURNS boolean
    LANGUAGE plpgsql STABLE
AS $$
BEGIN
    RETURN EXISTS (SELECT FROM waljet.target t WHERE t.name OPERATOR(pg_catalog.=) $1);
END $$;

-- Keeps the secret version of a deleted target, so that a new target with its name gets another secret.
CREATE OR REPLACE FUNCTION waljet.remember_target() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    IF NOT waljet.is_subscribed('waljet.target_removed') THEN
        INSERT INTO waljet.target_removed AS r
        SELECT OLD.name, greatest(OLD.secret_version, OLD.previous_version), OLD.configured WHERE TG_OP = 'DELETE'
        UNION ALL
        SELECT name, greatest(secret_version, previous_version), configured FROM waljet.target WHERE TG_OP = 'TRUNCATE'
        ON CONFLICT (name) DO UPDATE
        SET secret_version = greatest(r.secret_version, excluded.secret_version), configured = excluded.configured;
    END IF;
    RETURN NULL;
END $$;

-- Runs after the trigger "authorize" and before "complete". So only a row from a backup has an id here.
CREATE OR REPLACE FUNCTION waljet.carry_over_target() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    IF waljet.is_subscribed(TG_RELID) THEN
        RETURN NEW;
    ELSIF TG_OP = 'UPDATE' THEN
        NEW.created_xmin := OLD.created_xmin;
        -- The deliverer has paused it because of the earlier URL.
        IF NEW.url <> OLD.url AND OLD.paused
            AND EXISTS (SELECT FROM waljet.target_state WHERE target = OLD.id AND pause_cause IS NOT NULL) THEN
            NEW.paused := false;
        END IF;
    ELSIF NEW.id IS NULL THEN
        NEW.created_xmin := pg_snapshot_xmin(pg_current_snapshot())::text;
        -- Waits for a transaction that is deleting this name.
        PERFORM FROM waljet.target WHERE name = NEW.name FOR KEY SHARE;
        -- A target that is still in the configuration gets a new row by itself, and its receiver would not know.
        NEW.secret_version := greatest(NEW.secret_version, (
            SELECT secret_version + CASE WHEN configured AND NEW.configured THEN 0 ELSE 1 END
            FROM waljet.target_removed WHERE name = NEW.name));
    END IF;
    RETURN NEW;
END $$;

-- Setting paused to false means "try now", also if it was false.
CREATE OR REPLACE FUNCTION waljet.resume_target() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    INSERT INTO waljet.target_change (target, kind) VALUES (NEW.id, 'resume');
    RETURN NULL;
END $$;

-- A commit is in the WAL before others can see it, so its events can reach the deliverer before its change of a
-- target. This lock is held from the start of the commit until it is visible. The deliverer tests it, and never waits.
CREATE OR REPLACE FUNCTION waljet.mark_target_commit() RETURNS trigger
    LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    PERFORM pg_advisory_xact_lock_shared(6075997274842942538);
    RETURN NULL;
END $$;

-- A trigger and not constraints, so that a row from before these checks can still be paused, and restored. It runs
-- after "authorize" and before "complete", since triggers run in the order of their names.
CREATE OR REPLACE FUNCTION waljet.check_target() RETURNS trigger
    LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    -- What people copy together with a URL: spaces of all widths, soft hyphens, marks of direction and byte order.
    -- In UTF-8 as hexadecimal digits, since the database's encoding may lack these characters.
    blanks constant text := '(?:0[9a-d]|20|c2(?:85|a0|ad)|e280(?:8[0-9a-f]|a[89a-f])|e281(?:9f|a0)|e38080|efbbbf)*';
    -- The same for the rules of patterns: a control character, and a space of any width.
    control constant text := '^(..)*([01].|7f|c2[89])';
    space constant text := '(20|c2a0|e19a80|e2808[0-9ab]|e280a[89f]|e2819f|e38080|efbbbf)';
    judged record;
    digits text COLLATE "C";
    parts text[];
    host text COLLATE "C";
    port text COLLATE "C";
    number integer;
    expected text;
BEGIN
    IF TG_OP = 'INSERT' THEN
        -- A row with an id comes from a backup. Any other may be a copy of a row, whose credentials stay there.
        IF NEW.id IS NOT NULL THEN
            RETURN NEW;
        END IF;
        NEW.credentials := NULL;
    END IF;
    -- Patterns in the style of other systems would match no event. One that the target has already may stay. The
    -- constraint of the table refuses a list that is too long.
    IF NEW.events IS DISTINCT FROM OLD.events AND length(NEW.events::text) <= 10000 THEN
        FOR judged IN
            SELECT given, CASE
                WHEN given = '' THEN 'is empty; write a type such as order.created, or * for all types'
                WHEN hex COLLATE "C" ~ control THEN 'has a control character; remove that character'
                WHEN given ~ '(^|[.])[>#%]([.]|$)' THEN
                    'has a wildcard that waljet does not know; write * for any characters, as in order.*'
                WHEN given ~ '^[.]|^[^.]*[.]$' THEN
                    'has nothing on one side of its dot; write * for any characters, as in order.*'
                WHEN hex COLLATE "C" ~ ('^' || space || '|' || space || '$') THEN
                    'begins or ends with a space; remove that character'
                WHEN given ~ '^[^<]*([,;|]|[.][^<]* [^<]*[.])' THEN 'has several types in one text; name each type by '
                    'itself; if one type really has the separator, write * in its place'
            END AS refusal
            FROM unnest(NEW.events COLLATE "C") given, encode(convert_to(given, 'UTF8'), 'hex') hex
            WHERE (given = ANY (OLD.events)) IS NOT TRUE
        LOOP
            IF judged.refusal IS NOT NULL THEN
                RAISE check_violation USING COLUMN = 'events', CONSTRAINT = 'events_can_match_a_type',
                    MESSAGE = format('events of target "%s": the type %s %s',
                        left(NEW.name, 200), to_json(left(judged.given, 300)), judged.refusal);
            END IF;
        END LOOP;
    END IF;
    IF length(NEW.tenant_id) > 1000 AND NEW.tenant_id IS DISTINCT FROM OLD.tenant_id THEN
        RAISE check_violation USING COLUMN = 'tenant_id', CONSTRAINT = 'tenant_id_has_at_most_1000_characters',
            MESSAGE = format('tenant_id of target "%s": expected at most 1000 characters', left(NEW.name, 200));
    ELSIF length(NEW.credentials) > 32768 THEN
        RAISE check_violation USING COLUMN = 'credentials', CONSTRAINT = 'credentials_have_at_most_32_kib',
            MESSAGE = format('credentials of target "%s": expected at most 32 KiB', left(NEW.name, 200));
    ELSIF NEW.url IS NULL OR NEW.url = OLD.url OR length(NEW.url) > 2048 THEN
        -- The constraints of the table refuse a URL that is missing or too long.
        RETURN NEW;
    END IF;

    digits := encode(convert_to(NEW.url, 'UTF8'), 'hex');
    digits := substring(regexp_replace(digits, '^' || blanks, '') FROM '^((?:..)*?)' || blanks || '$');
    NEW.url := convert_from(decode(digits, 'hex'), 'UTF8');

    -- Only what no setting of the deliverer can allow is refused here. A constraint refuses other schemes.
    parts := regexp_match(NEW.url COLLATE "C", '^https?://([^/\\?#]*@)?(\[[^]/]*\]|[^:/\\?#]*)([^/\\?#]*)', 'i');
    host := parts[2];
    port := parts[3];
    IF parts[1] IS NOT NULL THEN
        expected := 'a URL without user and password';
    ELSIF host LIKE '[%]' THEN
        BEGIN
            IF family(btrim(host, '[]')::inet) = 4 THEN
                RAISE invalid_text_representation;
            END IF;
        EXCEPTION WHEN invalid_text_representation THEN
            expected := 'an IPv6 address between the brackets';
        END;
    ELSIF host ~ '^$|^\.|\.\.|[][\x01-\x20\x7f"<>^`{|}]|%(?![2-9a-fA-F][0-9a-fA-F])|%20|[[:alnum:]-]{64}'
        OR encode(convert_to(host, 'UTF8'), 'hex') ~ '^(..)*(c2a0|e2808[0-9a]|e280af|e38080)'
    THEN
        expected := 'the name or the address of a host, without blanks';
    ELSIF host ~ '^([0-9]+\.){3,}[0-9]+\.?$' AND host !~ '^((0[0-7]*|1?[0-9]?[0-9]|2[0-4][0-9]|25[0-5])(\.|$)){4}$' THEN
        expected := 'an IPv4 address of four numbers up to 255';
    END IF;
    IF expected IS NULL AND port NOT IN ('', ':') THEN
        number := coalesce(substring(port FROM '^:0*([0-9]{1,5})$')::integer, 0);
        IF number NOT IN (80, 443) AND number NOT BETWEEN 1024 AND 65535 THEN
            expected := 'port 443, 80, or one from 1024 to 65535';
        END IF;
    END IF;
    -- The message does not repeat the URL: for many services, its path is the password.
    IF expected IS NOT NULL THEN
        RAISE check_violation USING COLUMN = 'url', CONSTRAINT = 'url_can_be_requested',
            MESSAGE = format('url of target "%s": expected %s', left(NEW.name, 200), expected);
    END IF;
    RETURN NEW;
END $$;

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
$sql$;

IF installed = 0 THEN EXECUTE $sql$
-- ==== Triggers ====

-- Triggers run in the order of their names. So before a row of waljet.target is written, "authorize" runs first, then
-- "carry_over", "check_values" and "complete".

-- It must not fire for a row that an upsert only proposes. Its name makes it fire before `announce`.
CREATE TRIGGER add_mark AFTER INSERT OR UPDATE ON waljet.target
    FOR EACH ROW WHEN (NOT NEW.configured AND NOT (NEW.private_types AND (NEW.all_tenants OR NEW.tenant_id IS NOT NULL)))
    EXECUTE FUNCTION waljet.mark_restricted_target();
CREATE TRIGGER announce AFTER INSERT OR UPDATE OR DELETE ON waljet.target FOR EACH ROW EXECUTE FUNCTION waljet.announce_target();
CREATE TRIGGER announce_all BEFORE TRUNCATE ON waljet.target EXECUTE FUNCTION waljet.announce_target();
CREATE TRIGGER announce_types AFTER INSERT OR UPDATE OR DELETE OR TRUNCATE ON waljet.public_event_type
    EXECUTE FUNCTION waljet.announce_public_types();
CREATE TRIGGER authorize BEFORE INSERT OR UPDATE OR DELETE ON waljet.target
    FOR EACH ROW EXECUTE FUNCTION waljet.authorize_target();
CREATE TRIGGER authorize_all BEFORE TRUNCATE ON waljet.target EXECUTE FUNCTION waljet.authorize_target();
CREATE TRIGGER carry_over BEFORE INSERT OR UPDATE ON waljet.target
    FOR EACH ROW EXECUTE FUNCTION waljet.carry_over_target();
CREATE TRIGGER check_values BEFORE INSERT OR UPDATE ON waljet.target
    FOR EACH ROW EXECUTE FUNCTION waljet.check_target();
CREATE TRIGGER complete BEFORE INSERT OR UPDATE ON waljet.target FOR EACH ROW EXECUTE FUNCTION waljet.complete_target();
CREATE TRIGGER forget_pause BEFORE UPDATE ON waljet.target
    FOR EACH ROW WHEN (NOT NEW.paused AND NEW.pause_note IS NOT NULL) EXECUTE FUNCTION waljet.forget_target_pause();
CREATE CONSTRAINT TRIGGER mark_commit AFTER INSERT ON waljet.target_change DEFERRABLE INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION waljet.mark_target_commit();
CREATE TRIGGER remember AFTER DELETE ON waljet.target FOR EACH ROW EXECUTE FUNCTION waljet.remember_target();
CREATE TRIGGER remember_all BEFORE TRUNCATE ON waljet.target EXECUTE FUNCTION waljet.remember_target();
CREATE TRIGGER resume AFTER UPDATE OF paused ON waljet.target
    FOR EACH ROW WHEN (NOT OLD.paused AND NOT NEW.paused) EXECUTE FUNCTION waljet.resume_target();
-- Also with session_replication_role = replica, which tools for imports set.
ALTER TABLE waljet.target ENABLE ALWAYS TRIGGER complete, ENABLE ALWAYS TRIGGER announce, ENABLE ALWAYS TRIGGER announce_all;
ALTER TABLE waljet.target
    ENABLE ALWAYS TRIGGER carry_over, ENABLE ALWAYS TRIGGER remember, ENABLE ALWAYS TRIGGER remember_all;
ALTER TABLE waljet.public_event_type ENABLE ALWAYS TRIGGER announce_types;
ALTER TABLE waljet.target ENABLE ALWAYS TRIGGER add_mark;
$sql$; END IF;

EXECUTE $sql$
-- ==== Views ====

-- The state of each target. A failing event has a copy of its message, as a dead letter has, but it still waits.
--
-- Both views obey the row-level security of waljet.target. Without that, their reader needs no privilege on the table.
-- The barrier keeps a condition of the caller from seeing hidden rows.
CREATE OR REPLACE VIEW waljet.target_status WITH (security_barrier) AS
SELECT t.name, t.tenant_id,
    CASE WHEN t.paused THEN 'paused' WHEN s.failures_in_a_row >= 5 THEN 'unhealthy' WHEN s.blocked THEN 'blocked'
        WHEN s.failures_in_a_row > 0 THEN 'failing' ELSE 'healthy' END AS state,
    s.pause_cause,
    coalesce(s.delivered, 0) AS delivered,
    coalesce(s.failed, 0) AS failed_attempts,
    coalesce((s.behind ->> 'events')::bigint, 0) + e.waiting AS waiting,
    e.dead_letters,
    coalesce(s.expired, 0) AS expired,
    least(CASE WHEN (s.behind ->> 'events')::bigint > 0 THEN (s.behind ->> 'since')::timestamptz END, e.since)
        AS waiting_since,
    CASE WHEN s.not_before > now() AND NOT t.paused THEN s.not_before END AS next_request_at,
    s.last_success_at, s.last_failure_at, s.last_reason, s.last_status
FROM waljet.target t LEFT JOIN waljet.target_state s ON s.target = t.id,
    LATERAL (SELECT count(*) FILTER (WHERE state <> 'dead') AS waiting,
            count(*) FILTER (WHERE state = 'dead') AS dead_letters,
            min(stored_at) FILTER (WHERE head IS NULL OR NOT was_dead) AS since
        FROM waljet.target_event WHERE target = t.id AND state <> 'discarded') e
WHERE NOT row_security_active('waljet.target'::regclass) OR waljet.target_is_visible(t.name);

-- The open events and the last deliveries of each target.
CREATE OR REPLACE VIEW waljet.target_delivery WITH (security_barrier) AS
SELECT t.name AS target, t.tenant_id, d.*
FROM waljet.target t, LATERAL (
    SELECT event_id, event_type, state, changed_at AS at, attempts, status, reason, due AS next_try_at
    FROM waljet.target_event WHERE target = t.id AND state <> 'discarded'
    UNION ALL
    SELECT event_id, event_type, 'delivered', at, attempts, status, NULL, NULL
    FROM waljet.target_recent WHERE target = t.id) d
WHERE NOT row_security_active('waljet.target'::regclass) OR waljet.target_is_visible(t.name);
$sql$;

IF installed = 0 THEN EXECUTE $sql$
-- ==== Privileges ====

-- Only the triggers call their functions. Every role may call the other two, which some databases do not grant by
-- default.

REVOKE ALL ON FUNCTION waljet.complete_target(), waljet.announce_target() FROM PUBLIC;
REVOKE ALL ON FUNCTION waljet.authorize_target() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION waljet.target_is_visible(text), waljet.is_subscribed(regclass) TO PUBLIC;
REVOKE ALL ON FUNCTION waljet.remember_target(), waljet.carry_over_target(), waljet.resume_target(),
    waljet.mark_target_commit() FROM PUBLIC;
REVOKE ALL ON FUNCTION waljet.check_target() FROM PUBLIC;
REVOKE ALL ON FUNCTION waljet.announce_public_types(), waljet.mark_restricted_target(), waljet.forget_target_pause()
    FROM PUBLIC;
$sql$; END IF;

IF installed = 0 THEN EXECUTE $sql$
-- ==== Owners ====

-- The owner of a schema may replace its tables, and so choose the code that a SECURITY DEFINER function runs. If a role
-- with more privileges has created these objects, they go to the owner of the schema.
DO $$
DECLARE
    names constant name[] := '{announce_public_types, announce_target, authorize_target, carry_over_target,
        check_target, complete_target, delivery, forget_target_pause,
        is_subscribed, mark_restricted_target, mark_target_commit, public_event_type,
        remember_target, resume_target, target, target_attempt,
        target_change, target_delivery, target_event, target_id,
        target_is_visible, target_recent, target_removed, target_state,
        target_status, webhooks_version}';
    statement text;
BEGIN
    FOR statement IN
        SELECT format('ALTER %s %s OWNER TO %I', o.kind, o.name, heir.rolname)
        FROM (SELECT 'TABLE', oid::regclass::text, relowner, relnamespace FROM pg_class WHERE relname = ANY (names)
              UNION ALL
              SELECT 'FUNCTION', oid::regprocedure::text, proowner, pronamespace FROM pg_proc
              WHERE proname = ANY (names)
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

IF installed > 0 THEN
-- ==== Only for an older database ====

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
END IF;
-- Default privileges, such as those of anon on Supabase, must not apply to a new table of events.
FOR revocation IN
    SELECT DISTINCT format('REVOKE ALL ON %s FROM %s', c.oid::regclass,
        coalesce(nullif(a.grantee, 0)::regrole::text, 'PUBLIC'))
    FROM pg_catalog.pg_class c, pg_catalog.pg_default_acl d, aclexplode(d.defaclacl) a
    WHERE c.oid IN (SELECT oid FROM pg_catalog.pg_class WHERE relnamespace = to_regnamespace('waljet'))
        AND array_position(existing, c.oid) IS NULL AND c.relacl IS NOT NULL AND a.grantee <> c.relowner
        AND pg_get_userbyid(d.defaclrole) = current_user AND d.defaclnamespace IN (0, c.relnamespace)
        AND d.defaclobjtype IN ('r', 'S')
LOOP
    EXECUTE revocation;
END LOOP;
END;
PERFORM set_config('search_path', path, true);
END $webhooks$;

DO $timers$
#variable_conflict use_column
DECLARE part_state text; installed integer; is_owner boolean;
path constant text := current_setting('search_path'); BEGIN
PERFORM pg_advisory_xact_lock(1463897418, 0);
part_state := (WITH own AS (SELECT oid, nspowner FROM pg_catalog.pg_namespace WHERE nspname = 'waljet'),
            objects AS NOT MATERIALIZED (
                SELECT proname AS name, proowner AS owner, prosrc AS body
                FROM pg_catalog.pg_proc WHERE pronamespace = (SELECT oid FROM own)
                UNION ALL SELECT relname, relowner, ''
                FROM pg_catalog.pg_class WHERE relnamespace = (SELECT oid FROM own)),
            mark AS (SELECT owner FROM objects WHERE name = ANY ('{timer}') ORDER BY name LIMIT 1),
            stated AS (
                SELECT regexp_match(body, '([0-9]{1,9}), *''([0-9.]+)''') AS found
                FROM objects WHERE name = 'timers_version' LIMIT 1)
            SELECT concat_ws(' ',
                CASE WHEN EXISTS (TABLE mark) THEN coalesce((SELECT found[1] || ' ' || found[2] FROM stated), '1 0')
                    ELSE '0 0' END,
                (SELECT (pg_has_role(oid, 'USAGE') AND pg_has_role(oid,
                        CASE WHEN current_setting('server_version_num')::integer < 160000 THEN 'MEMBER' ELSE 'SET' END)
                    )::text || ' ' || rolsuper || ' ' || (rolname = current_user) || ' ' || quote_ident(rolname)
                FROM pg_catalog.pg_roles WHERE oid = coalesce((TABLE mark), (SELECT nspowner FROM own)))));
installed := split_part(part_state, ' ', 1);
is_owner := split_part(part_state, ' ', 3) = 'true';
IF installed >= 6 THEN RETURN; END IF;
IF installed = 0 AND NOT coalesce(has_schema_privilege(to_regnamespace('waljet')::oid, 'CREATE'), has_database_privilege(current_database(), 'CREATE')) THEN RAISE WARNING 'part timers of schema waljet is left out; to add it, run waljet init as the owner of the schema'; RETURN; END IF;
IF installed > 0 AND NOT is_owner THEN RAISE insufficient_privilege USING MESSAGE = format('part timers of schema waljet has version %s, but needs version 6, and this role does not own it; run waljet init as its owner, and then repeat this migration', installed); END IF;
PERFORM set_config('search_path', 'pg_catalog, pg_temp', true);
DECLARE existing constant oid[] := ARRAY(SELECT oid FROM pg_catalog.pg_class WHERE relnamespace = to_regnamespace('waljet'));
    revocation text;
BEGIN
-- Part timers: events for later, which a transaction can replace or cancel.
--
-- All functions run with the privileges of their caller, so the grants on the table alone decide who may use them:
--   GRANT USAGE ON SCHEMA waljet TO shop;
--   GRANT SELECT, INSERT, UPDATE, DELETE ON waljet.timer TO shop;

IF to_regnamespace('waljet') IS NULL THEN CREATE SCHEMA waljet; END IF;

IF installed = 0 THEN EXECUTE $sql$
-- ==== Tables ====

-- The relay deletes a due row and inserts its event into the outbox, in one transaction. So the lock of the row decides
-- between the relay and a cancellation: only one of them can delete it. The relay skips rows that are locked.
--
-- The relay often reads the beginning of an index, where the entries of deleted rows collect. So vacuum comes early.
CREATE TABLE waljet.timer (
    id             uuid             NOT NULL,
    aggregate_type text COLLATE "C" NOT NULL,
    aggregate_id   text COLLATE "C" NOT NULL,
    event_type     text COLLATE "C" NOT NULL,
    key            text COLLATE "C" NOT NULL DEFAULT '',
    due_at         timestamptz      NOT NULL CHECK (isfinite(due_at)),
    payload        jsonb,
    tenant_id      text,
    schema_version integer,
    headers        jsonb,
    set_at         timestamptz      NOT NULL DEFAULT clock_timestamp(),
    refusal        text,
    retry_at       timestamptz      CHECK (isfinite(retry_at)),

    -- A table in a publication needs a primary key for its deletions, and a tenant can be NULL. So the id is that key.
    PRIMARY KEY (id),

    -- A relay of 0.3.0 would delete a repeating timer when it fires. So its retry_at is a time that never comes, and later
    -- relays go by repeat_at. The first day of the year 9999 stands for a paused timer.
    every          interval,
    zone           text,
    starts_at      timestamptz,
    repeat_at      timestamptz,
    CONSTRAINT repeats_with_a_schedule CHECK (every IS NULL OR (every >= interval '1 second' AND zone IS NOT NULL
        AND isfinite(starts_at) AND isfinite(repeat_at) AND retry_at >= '9999-01-01 00:00+00') IS TRUE)
) WITH (autovacuum_vacuum_scale_factor = 0.02, vacuum_truncate = false);
CREATE INDEX timer_due ON waljet.timer (due_at, set_at) WHERE retry_at IS NULL;
CREATE INDEX timer_refused ON waljet.timer (retry_at) WHERE retry_at IS NOT NULL;
CREATE UNIQUE INDEX timer_name
    ON waljet.timer (aggregate_type, aggregate_id, event_type, key, (coalesce(tenant_id, '')) COLLATE "C");
CREATE INDEX timer_repeats ON waljet.timer (repeat_at, set_at) WHERE retry_at > '9999-01-01 00:00+00';
COMMENT ON TABLE waljet.timer IS 'Events that wait for their time. The relay then moves them into the outbox.';
COMMENT ON COLUMN waljet.timer.id IS 'The id that the event will have.';
COMMENT ON COLUMN waljet.timer.key IS 'Tells apart several timers of one type and aggregate. It is no part of the event.';
COMMENT ON COLUMN waljet.timer.set_at IS 'Timers with the same due_at fire in this order.';
COMMENT ON COLUMN waljet.timer.refusal IS 'The error with which the outbox has refused the event; NULL if it has not.';
COMMENT ON COLUMN waljet.timer.retry_at IS 'When the relay tries a refused timer again.';
COMMENT ON COLUMN waljet.timer.every IS 'The time between two events of a repeating timer; NULL for a single one.';
COMMENT ON COLUMN waljet.timer.zone IS 'The time zone whose calendar counts the days and months of every.';
COMMENT ON COLUMN waljet.timer.starts_at IS 'Each time of a repeating timer is this plus a multiple of every.';
COMMENT ON COLUMN waljet.timer.repeat_at IS 'When the relay next tries a repeating timer: at due_at, or later after a refusal.';

-- Grants decide who may use the tables. Some databases turn this on for every new table, and then only its owner sees a
-- row.
ALTER TABLE waljet.timer DISABLE ROW LEVEL SECURITY;
$sql$; END IF;

EXECUTE $sql$
-- ==== Functions ====

-- Checks what waljet.schedule and waljet.cancel have in common, and splits the type at its first dot.
CREATE OR REPLACE FUNCTION waljet.check_timer(type text, aggregate_id text, OUT aggregate_type text, OUT event_type text)
    LANGUAGE plpgsql STABLE
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    -- Some drivers show only the message, so the command is not in the hint.
    IF NOT has_table_privilege('waljet.timer', 'DELETE') THEN
        RAISE insufficient_privilege USING MESSAGE = format(
            'role %I may not use timers; let the owner of schema waljet run: waljet init --timers --producer %1$I',
            current_user);
    END IF;
    aggregate_type := split_part(type COLLATE "C", '.', 1);
    event_type := substr(type, length(aggregate_type) + 2);
    IF (btrim(aggregate_type) <> '' AND btrim(event_type) <> '') IS NOT TRUE THEN
        RAISE invalid_parameter_value USING MESSAGE = format(
            'the type of the timer is %L, expected two parts with a dot, such as order.overdue', left(type, 100));
    ELSIF (btrim(aggregate_id) <> '') IS NOT TRUE THEN
        RAISE invalid_parameter_value USING MESSAGE = format(
            'the aggregate id of timer %s is %L, expected a text such as 42', left(type, 100), left(aggregate_id, 100));
    END IF;
END
$$;

-- Returns why the relay could not publish an event, or NULL. These are the rules of waljet.emit, which a database need
-- not have, and the limits of sizes. Texts are measured in UTF-8, in which they are sent.
CREATE OR REPLACE FUNCTION waljet.timer_fault(timer waljet.timer) RETURNS text
    LANGUAGE plpgsql STABLE
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    -- Finds a control character in the hexadecimal digits of UTF-8: below 20, 7f, or c2 before 80 to 9f.
    control constant text := '^(..)*([01].|7f|c2[89])';
    field record;
    bytes bigint := 0;
BEGIN
    IF isfinite(timer.due_at) IS NOT TRUE THEN
        RETURN format('due_at is %L, expected a time such as now() + interval ''1 day''', timer.due_at);
    ELSIF timer.schema_version < 1 THEN
        RETURN format('schema_version is %s, expected a number from 1', timer.schema_version);
    ELSIF jsonb_typeof(timer.headers) <> 'object' THEN
        RETURN 'the headers are not a JSON object';
    END IF;
    FOR field IN
        SELECT * FROM (VALUES ('the aggregate type', timer.aggregate_type), ('the aggregate id', timer.aggregate_id),
            ('the event type', timer.event_type), ('the key', timer.key), ('the tenant', timer.tenant_id)
        ) AS given (name, value) WHERE value <> ''
    LOOP
        bytes := bytes + octet_length(convert_to(field.value, 'UTF8'));
        -- Most are short and printable ASCII, which is always good.
        CONTINUE WHEN octet_length(field.value) <= 100 AND field.value ~ '^[ -~]*$';
        IF octet_length(convert_to(regexp_replace(left(field.value, 401), '[[:space:].*>%]', '%00', 'g'), 'UTF8')) > 400 THEN
            RETURN field.name || ' is too long, expected at most 400 bytes, of which a dot, a blank, *, > and % take three';
        ELSIF encode(convert_to(field.value, 'UTF8'), 'hex') COLLATE "C" ~ control THEN
            RETURN field.name || ' has a line break or another control character';
        END IF;
    END LOOP;
    FOR field IN
        SELECT key COLLATE "C" AS name, jsonb_typeof(value) AS type, convert_to(value #>> '{}', 'UTF8') AS value
        FROM jsonb_each(timer.headers)
    LOOP
        bytes := bytes + octet_length(field.name) + coalesce(octet_length(field.value), 0);
        IF bytes > 65535 THEN
            RETURN 'the headers, types and ids are too long, expected at most 65535 bytes';
        ELSIF field.name !~ '^[!-9;-~]+$' THEN
            RETURN format('a header is named %s, expected visible ASCII without a colon', to_json(left(field.name, 100)));
        ELSIF lower(field.name) ~ '^(nats-|waljet-|(status|description|kv-operation)$)' THEN
            RETURN format('header %s is reserved by NATS or waljet', field.name);
        ELSIF field.type IN ('object', 'array') THEN
            RETURN format('header %s is an %s, expected a string', field.name, field.type);
        ELSIF encode(field.value, 'hex') COLLATE "C" ~ control THEN
            RETURN format('header %s has a line break or another control character', field.name);
        END IF;
    END LOOP;
    bytes := octet_length(concat(timer.aggregate_type, timer.aggregate_id, timer.event_type, timer.tenant_id))::bigint
        + octet_length(coalesce(timer.headers::text, '{}')) + coalesce(octet_length(timer.payload::text), 0);
    RETURN CASE WHEN bytes > 67108864 THEN format('the event has %s bytes, expected at most 64 MiB', bytes) END;
END
$$;

-- Sets a timer, and returns the id of its event. There is one timer for each type, aggregate, key and tenant. If it
-- exists, it is replaced. If its payload differs, that needs a key or replace => true. With replace => false it stays,
-- and its id is returned. In each case the caller holds the timer, so it cannot fire before the caller's transaction has
-- ended.
CREATE OR REPLACE FUNCTION waljet.schedule(
    type text, aggregate_id text, due_at timestamptz, payload jsonb DEFAULT NULL,
    key text DEFAULT '', replace boolean DEFAULT NULL, id uuid DEFAULT NULL, tenant_id text DEFAULT NULL,
    schema_version integer DEFAULT NULL, headers jsonb DEFAULT NULL
) RETURNS uuid
    LANGUAGE plpgsql VOLATILE
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    parts constant record := waljet.check_timer(type, aggregate_id);
BEGIN
    RETURN waljet.set_timer(ROW(coalesce(id, gen_random_uuid()), parts.aggregate_type, aggregate_id, parts.event_type,
        coalesce(key, ''), due_at, payload, tenant_id, schema_version, headers, clock_timestamp(), NULL, NULL,
        NULL, NULL, NULL, NULL), replace);
END
$$;
COMMENT ON FUNCTION waljet.schedule(text, text, timestamptz, jsonb, text, boolean, uuid, text, integer, jsonb) IS 'Sets or replaces a timer in this transaction. Returns the id of its event.';

-- Removes a waiting timer. True means that its event is never published, if the caller commits. False means that there
-- was none, or that it has fired.
--
-- Call it before publishing other events of the aggregate. A polling relay orders events by their insertion, so a timer
-- that fires between such an event and this call would come after that event.
CREATE OR REPLACE FUNCTION waljet.cancel(type text, aggregate_id text, key text DEFAULT '') RETURNS boolean
    LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp
    AS $$ BEGIN RETURN waljet.cancel($1, $2, $3, NULL::text); END $$;
COMMENT ON FUNCTION waljet.cancel(text, text, text) IS
    'Removes a waiting timer in this transaction. False if there is none, or it has fired. Call it before you publish.';

-- Lets time pass in a test: moves the timers that are due by then into the default outbox, and returns their ids in
-- order. The relay has a statement of its own, for the table and columns of its configuration. This function keeps the
-- caller's search path, which triggers of the outbox may need.
CREATE OR REPLACE FUNCTION waljet.fire_timers(until timestamptz) RETURNS SETOF uuid
    LANGUAGE plpgsql VOLATILE
AS $$
BEGIN
    RETURN QUERY
    WITH due AS (
        SELECT * FROM waljet.take_timers(
            ARRAY(SELECT id FROM waljet.timer WHERE due_at <= until FOR UPDATE SKIP LOCKED), until)
    ), moved AS (
        INSERT INTO public.outbox (id, aggregate_type, aggregate_id, event_type, payload, tenant_id, schema_version, headers)
        SELECT id, aggregate_type, aggregate_id, event_type, payload, tenant_id, coalesce(schema_version, 1),
            coalesce(headers, '{}')
        FROM due ORDER BY due_at, set_at
    )
    SELECT id FROM due ORDER BY due_at, set_at;
END
$$;
COMMENT ON FUNCTION waljet.fire_timers IS 'For tests: moves the timers that are due by then into the outbox.';

-- Returns a number as the libraries write it in an id: 42.0 is 42. Beyond 2^53 - 1, this type has lost digits.
CREATE OR REPLACE FUNCTION waljet.id_text(number float8) RETURNS text
    LANGUAGE plpgsql IMMUTABLE
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    IF number <> trunc(number) OR abs(number) > 9007199254740991 THEN
        RAISE invalid_parameter_value USING MESSAGE = format(
            'the aggregate id of the timer is %s, expected a whole number below 2^53; pass it as text', number);
    END IF;
    RETURN number::bigint::text;
END
$$;

-- The same two functions for an aggregate id that is a number or a UUID. PostgreSQL chooses text for a literal, a NULL
-- and a parameter without a type, and float8 for all numbers but bigint. One polymorphic function would be ambiguous in
-- a database that has an implicit cast to text.
CREATE OR REPLACE FUNCTION waljet.schedule(
    type text, aggregate_id bigint, due_at timestamptz, payload jsonb DEFAULT NULL,
    key text DEFAULT '', replace boolean DEFAULT NULL, id uuid DEFAULT NULL, tenant_id text DEFAULT NULL,
    schema_version integer DEFAULT NULL, headers jsonb DEFAULT NULL
) RETURNS uuid
    LANGUAGE sql VOLATILE SET search_path = pg_catalog, pg_temp
    AS $$ SELECT waljet.schedule($1, $2::text, $3, $4, $5, $6, $7, $8, $9, $10) $$;

CREATE OR REPLACE FUNCTION waljet.cancel(type text, aggregate_id bigint, key text DEFAULT '') RETURNS boolean
    LANGUAGE sql VOLATILE SET search_path = pg_catalog, pg_temp
    AS $$ SELECT waljet.cancel($1, $2::text, $3) $$;

CREATE OR REPLACE FUNCTION waljet.schedule(
    type text, aggregate_id uuid, due_at timestamptz, payload jsonb DEFAULT NULL,
    key text DEFAULT '', replace boolean DEFAULT NULL, id uuid DEFAULT NULL, tenant_id text DEFAULT NULL,
    schema_version integer DEFAULT NULL, headers jsonb DEFAULT NULL
) RETURNS uuid
    LANGUAGE sql VOLATILE SET search_path = pg_catalog, pg_temp
    AS $$ SELECT waljet.schedule($1, $2::text, $3, $4, $5, $6, $7, $8, $9, $10) $$;

CREATE OR REPLACE FUNCTION waljet.cancel(type text, aggregate_id uuid, key text DEFAULT '') RETURNS boolean
    LANGUAGE sql VOLATILE SET search_path = pg_catalog, pg_temp
    AS $$ SELECT waljet.cancel($1, $2::text, $3) $$;

CREATE OR REPLACE FUNCTION waljet.schedule(
    type text, aggregate_id float8, due_at timestamptz, payload jsonb DEFAULT NULL,
    key text DEFAULT '', replace boolean DEFAULT NULL, id uuid DEFAULT NULL, tenant_id text DEFAULT NULL,
    schema_version integer DEFAULT NULL, headers jsonb DEFAULT NULL
) RETURNS uuid
    LANGUAGE sql VOLATILE SET search_path = pg_catalog, pg_temp
    AS $$ SELECT waljet.schedule($1, waljet.id_text($2), $3, $4, $5, $6, $7, $8, $9, $10) $$;

CREATE OR REPLACE FUNCTION waljet.cancel(type text, aggregate_id float8, key text DEFAULT '') RETURNS boolean
    LANGUAGE sql VOLATILE SET search_path = pg_catalog, pg_temp
    AS $$ SELECT waljet.cancel($1, waljet.id_text($2), $3) $$;

-- A cast or a trigger of the outbox may quote the value that it refuses, and commands show a refusal without the
-- payload. The error can have any form and language, so this looks for the payload's values in it.
CREATE OR REPLACE FUNCTION waljet.hide_refused_values() RETURNS trigger
    LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    -- The relay keeps 1000 characters of an error, so its last value may be cut. So many characters identify one.
    beginning constant integer := 32;
    refusal text COLLATE "C" := CASE WHEN length(NEW.refusal) < 1000 THEN NEW.refusal ELSE left(NEW.refusal, -beginning) END;
    searched constant text COLLATE "C" := NEW.refusal;
    quoted text COLLATE "C";
BEGIN
    -- All other timers wait for this search. The error of a constraint has no value, and needs none.
    IF octet_length(NEW.payload::text) > 100000 THEN
        IF searched !~ '^new row for relation "[^"]*" violates check constraint "[^"]*"$' THEN
            NEW.refusal := 'the outbox has refused the event; the payload is too large to be removed from the error';
        END IF;
        RETURN NEW;
    END IF;
    FOR quoted IN
        SELECT form FROM jsonb_path_query(NEW.payload, 'strict $.** ? (@.type() == "string" || @.type() == "number")') value,
            LATERAL (VALUES (value #>> '{}'), (btrim(value::text, '"'))) forms (form)
        WHERE btrim(form) <> '' AND strpos(searched, left(form, beginning)) > 0
        GROUP BY form ORDER BY length(form) DESC
    LOOP
        IF length(quoted) < beginning THEN
            -- Only whole words, so that the value 7 leaves the name of the constraint not_7.
            refusal := regexp_replace(refusal,
                '(?<![[:alnum:]_])' || regexp_replace(quoted, '[[:punct:]]', E'\\\\\\&', 'g') || '(?![[:alnum:]_])', '[hidden]', 'g');
        ELSE
            refusal := replace(refusal, quoted, '[hidden]');
        END IF;
        IF length(quoted) >= beginning AND strpos(refusal, left(quoted, beginning)) > 0 THEN
            refusal := split_part(refusal, left(quoted, beginning), 1) || '[hidden]';
        END IF;
    END LOOP;
    NEW.refusal := refusal;
    RETURN NEW;
EXCEPTION WHEN OTHERS OR query_canceled THEN
    -- An error here would stop all other timers.
    NEW.refusal := 'the outbox has refused the event; the payload is too large to be removed from the error';
    RETURN NEW;
END
$$;

-- Returns a time of a repeating timer by its number. Each is counted from the start, so that the 31st comes back after
-- February, and 02:30 after the night that lacks it. Hours are time that passes, whatever the clocks do.
CREATE OR REPLACE FUNCTION waljet.nth_time(timer waljet.timer, number bigint) RETURNS timestamptz
    LANGUAGE plpgsql STABLE
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    calendar constant interval := date_trunc('day', timer.every);
BEGIN
    RETURN number * (timer.every - calendar) + CASE WHEN number = 0 OR calendar = interval '0' THEN timer.starts_at
        ELSE (timer.starts_at AT TIME ZONE timer.zone + number * calendar) AT TIME ZONE timer.zone END;
END
$$;

-- Returns the first time of a repeating timer that is later than a given one.
CREATE OR REPLACE FUNCTION waljet.next_time(timer waljet.timer, later_than timestamptz) RETURNS timestamptz
    LANGUAGE plpgsql STABLE
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    -- Days and months differ in length, so this is only near the result.
    number bigint := greatest(0, floor(extract(epoch FROM later_than - timer.starts_at) / extract(epoch FROM timer.every)));
BEGIN
    WHILE number > 0 AND waljet.nth_time(timer, number) > later_than LOOP
        number := number - 1;
    END LOOP;
    WHILE waljet.nth_time(timer, number) <= later_than LOOP
        number := number + 1;
    END LOOP;
    RETURN waljet.nth_time(timer, number);
END
$$;

-- Returns why a timer cannot repeat as it says, or NULL. PostgreSQL takes an abbreviation such as CET for a fixed
-- offset, and UTC+2 for a zone west of Greenwich. So only the name of a place is a zone here.
CREATE OR REPLACE FUNCTION waljet.repeat_fault(timer waljet.timer) RETURNS text
    LANGUAGE plpgsql STABLE
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    months constant interval := date_trunc('month', timer.every);
    calendar constant interval := date_trunc('day', timer.every);
    no_zone constant text := format('zone is %L, expected UTC or a name such as Europe/Berlin', left(timer.zone, 100));
BEGIN
    IF (timer.every BETWEEN interval '1 second' AND interval '100 years') IS NOT TRUE
        OR least(months, calendar - months, timer.every - calendar) < interval '0'
    THEN
        RETURN format('every is %L, expected 1 second to 100 years, such as ''1 day''', timer.every);
    ELSIF timer.zone COLLATE "C" !~* '^(UTC|[a-z]+/[a-z0-9_+/-]+)$' THEN
        RETURN no_zone;
    END IF;
    PERFORM now() AT TIME ZONE timer.zone;
    RETURN NULL;
EXCEPTION WHEN invalid_parameter_value THEN
    RETURN no_zone;
END
$$;

-- Returns why a timer is refused at the call that sets it, or NULL. An operator can lower the limit in the constraint
-- of the outbox, and that limit holds for timers, too.
CREATE OR REPLACE FUNCTION waljet.new_timer_fault(timer waljet.timer) RETURNS text
    LANGUAGE plpgsql VOLATILE
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    -- A space of any width. In UTF-8 as hexadecimal digits, since the database's encoding may lack these characters.
    space constant text := '(20|c2a0|e19a80|e2808[0-9ab]|e280a[89f]|e2819f|e38080|efbbbf)';
    type constant text := concat_ws('.', timer.aggregate_type, timer.event_type);
    fault constant text := waljet.timer_fault(timer);
    bytes bigint;
    most numeric;
BEGIN
    IF fault IS NOT NULL THEN
        RETURN fault;
    -- The start of a repeating timer only fixes its rhythm.
    ELSIF timer.every IS NULL AND timer.due_at > '1970-01-01 00:00+00' AND timer.due_at < '1971-01-01 00:00+00' THEN
        RETURN 'due_at is in 1970, like a delay or a number in the wrong unit; expected a time such as now() + '
            'interval ''1 day''';
    ELSIF encode(convert_to(type, 'UTF8'), 'hex') COLLATE "C" ~ ('^' || space || '|' || space || '$') THEN
        RETURN 'its type begins or ends with a space, so no handler would get it; remove that character';
    ELSIF timer.due_at >= '10000-01-01 00:00+00' THEN
        RETURN 'due_at is after the year 9999; to_timestamp takes seconds, not milliseconds';
    END IF;
    bytes := octet_length(concat(timer.aggregate_type, timer.aggregate_id, timer.event_type, timer.tenant_id))::bigint
        + octet_length(coalesce(timer.headers::text, '{}')) + coalesce(octet_length(timer.payload::text), 0);
    -- Most timers are smaller than any useful limit, and need not read the catalogue.
    IF bytes > 1000 THEN
        most := (SELECT substring(pg_get_constraintdef(c.oid) FROM '<= ''?([0-9]+)[^0-9]*$')
            FROM pg_constraint c JOIN pg_class r ON r.oid = c.conrelid JOIN pg_namespace n ON n.oid = r.relnamespace
            WHERE (n.nspname, r.relname, c.conname) = ('public', 'outbox', 'event_has_at_most_64_mib'));
    END IF;
    RETURN CASE WHEN bytes > most THEN format(
        'the event has %s bytes, expected at most the %s that the table public.outbox allows', bytes, most) END;
END
$$;

-- Returns the tenant whose timer waljet.cancel means, with '' for none. A call without a tenant means the timer without
-- one, or else the only timer that matches.
CREATE OR REPLACE FUNCTION waljet.tenant_meant(timer waljet.timer) RETURNS text
    LANGUAGE plpgsql STABLE
    SET search_path = pg_catalog, pg_temp SET enable_seqscan = off
AS $$
DECLARE
    tenants text[];
BEGIN
    IF timer.tenant_id IS NOT NULL THEN
        RETURN timer.tenant_id;
    END IF;
    tenants := ARRAY(SELECT coalesce(t.tenant_id, '') COLLATE "C" FROM waljet.timer t
        WHERE (t.aggregate_type, t.aggregate_id, t.event_type, t.key)
            = (timer.aggregate_type, timer.aggregate_id, timer.event_type, timer.key)
        ORDER BY 1 LIMIT 2);
    IF tenants[1] <> '' AND cardinality(tenants) > 1 THEN
        RAISE invalid_parameter_value USING MESSAGE = format(
            'several tenants have a timer %s.%s of %s; pass tenant_id to say whose timer you mean',
            timer.aggregate_type, timer.event_type, timer.aggregate_id);
    END IF;
    RETURN coalesce(tenants[1], '');
END
$$;

-- Stores the timer of waljet.schedule or waljet.schedule_every, and returns the id of its next event. For a repeating
-- timer, starts_at is the time that the caller has named, or NULL. replace is NULL if the caller has not chosen.
--
-- The libraries use two settings of the transaction, so that their statement also works with an older schema. They put
-- the zone of starts_at into waljet.zone_of_start if their caller has named no other. They read waljet.schedule_warning
-- afterwards, since most drivers drop the server's warnings.
--
-- The table is often empty when a plan is made. Without the index, each call of a long transaction would read all of it.
CREATE OR REPLACE FUNCTION waljet.set_timer(wanted waljet.timer, replace boolean) RETURNS uuid
    LANGUAGE plpgsql VOLATILE
    SET search_path = pg_catalog, pg_temp SET enable_seqscan = off
AS $$
DECLARE
    type constant text := left(wanted.aggregate_type || '.' || wanted.event_type, 100);
    fault constant text := coalesce(waljet.new_timer_fault(wanted),
        CASE WHEN wanted.zone IS NOT NULL THEN waljet.repeat_fault(wanted) END);
    named_start constant timestamptz := wanted.starts_at;
    warned constant text := coalesce(current_setting('waljet.timer_warnings', true), '');
    paused constant timestamptz := '9999-01-01 00:00+00';
    tenant constant text COLLATE "C" := coalesce(wanted.tenant_id, '');
    waiting waljet.timer;
    -- The wanted timer in the zone of its start.
    zoned waljet.timer;
    is_same boolean;
    warning text;
BEGIN
    IF fault IS NOT NULL THEN
        RAISE invalid_parameter_value USING MESSAGE = format('timer %s cannot be set: %s', type, fault);
    END IF;
    -- The loop runs again if another transaction has set the timer between its query and its insert.
    LOOP
        SELECT * INTO waiting FROM waljet.timer t
        WHERE (t.aggregate_type, t.aggregate_id, t.event_type, t.key, coalesce(t.tenant_id, '') COLLATE "C")
            = (wanted.aggregate_type, wanted.aggregate_id, wanted.event_type, wanted.key, tenant)
        FOR UPDATE;
        IF wanted.every IS NOT NULL THEN
            zoned := wanted;
            zoned.zone := nullif(current_setting('waljet.zone_of_start', true), '');
            -- Earlier releases took UTC for such a call, and an upgrade must not move the times of their schedules.
            IF zoned.zone IS NOT NULL AND (waiting.zone = 'UTC' OR waljet.repeat_fault(zoned) IS NOT NULL) THEN
                warning := 'it repeats by the calendar of UTC, and not by that of its start, so its local hour and day '
                    'can change; pass zone, such as Europe/Berlin, or UTC if you mean that';
            ELSE
                wanted.zone := coalesce(zoned.zone, wanted.zone);
            END IF;
            wanted.starts_at := coalesce(named_start, wanted.set_at);
            wanted.due_at := waljet.next_time(wanted, wanted.set_at);
            wanted.repeat_at := wanted.due_at;
            wanted.retry_at := '9999-06-01 00:00+00';
        END IF;
        EXIT WHEN waiting.id IS NOT NULL;
        INSERT INTO waljet.timer SELECT wanted.*
        ON CONFLICT (aggregate_type, aggregate_id, event_type, key, (coalesce(tenant_id, '')) COLLATE "C") DO NOTHING;
        EXIT WHEN FOUND;
    END LOOP;
    IF (waiting.every::text, waiting.zone) = (wanted.every::text, wanted.zone) THEN
        is_same := named_start IS NULL OR waljet.next_time(waiting, wanted.set_at) = wanted.due_at
            OR waljet.next_time(wanted, waiting.due_at - interval '1 microsecond') = waiting.due_at;
    END IF;

    IF wanted.every IS NOT NULL THEN
        warning := nullif(concat_ws('. Also, ', CASE
            WHEN waiting.id IS NULL THEN NULL
            WHEN replace IS FALSE AND waiting.every IS NULL THEN
                'its schedule was not set, because a single timer of that name waits and is kept; let the call replace '
                'it, or pass another key'
            WHEN replace IS NOT FALSE AND is_same IS NOT TRUE THEN
                'it had other times, and those in the future are dropped; to keep a schedule, pass the same start each '
                'time, and for a second schedule, pass another key'
        END, warning), '');
        IF strpos(warned, warning) = 0 THEN
            PERFORM set_config('waljet.timer_warnings', warned || warning, false);
            RAISE WARNING 'timer %: %', to_json(type), warning;
        END IF;
        PERFORM set_config('waljet.zone_of_start', '', true),
            set_config('waljet.schedule_warning', coalesce('timer ' || to_json(type)::text || ': ' || warning, ''), true);
    END IF;

    IF waiting.id IS NULL OR replace IS FALSE THEN
        RETURN coalesce(waiting.id, wanted.id);
    ELSIF waiting.every IS NOT NULL AND wanted.every IS NULL THEN
        RAISE invalid_parameter_value USING MESSAGE = format(
            'timer %s of %s repeats, and a single timer would end that; cancel it first, or use another key',
            type, wanted.aggregate_id);
    -- Two reminders of one invoice look just like one that is postponed, except for their payloads. The libraries differ
    -- in how they write a missing payload.
    ELSIF replace IS NULL AND wanted.key = '' AND wanted.every IS NULL
        AND coalesce(waiting.payload, 'null') <> coalesce(wanted.payload, 'null')
    THEN
        RAISE invalid_parameter_value USING MESSAGE = format(
            'timer %s of %s is pending with a different payload, which this call would drop; to keep both timers, give '
            'each its own key; to drop the pending one, set replace to true', type, wanted.aggregate_id);
    ELSIF is_same THEN
        -- The schedule is the same, so the next event keeps its id and its time, also if it is overdue.
        UPDATE waljet.timer t SET payload = wanted.payload, schema_version = wanted.schema_version,
            headers = wanted.headers, starts_at = coalesce(named_start, t.starts_at)
        WHERE t.id = waiting.id AND (t.payload, t.schema_version, t.headers, t.starts_at)
            IS DISTINCT FROM (wanted.payload, wanted.schema_version, wanted.headers, coalesce(named_start, t.starts_at));
        RETURN waiting.id;
    ELSIF wanted.every IS NOT NULL AND waiting.due_at <= wanted.set_at AND waiting.retry_at IS DISTINCT FROM paused THEN
        -- This run would have fired if a relay had been there. In a copy, a paused one belongs to the original.
        wanted.id := waiting.id;
        wanted.due_at := waiting.due_at;
        wanted.repeat_at := waiting.due_at;
    END IF;
    UPDATE waljet.timer t SET id = wanted.id, due_at = wanted.due_at, payload = wanted.payload,
        tenant_id = wanted.tenant_id, schema_version = wanted.schema_version, headers = wanted.headers,
        set_at = wanted.set_at, refusal = NULL, retry_at = wanted.retry_at, every = wanted.every, zone = wanted.zone,
        starts_at = wanted.starts_at, repeat_at = wanted.repeat_at
    WHERE t.id = waiting.id;
    RETURN wanted.id;
END
$$;

-- Sets a repeating timer, and returns the id of its next event. It fires at starts_at and then after each every, but
-- not in the past. Without starts_at, it begins after one every. Setting the same schedule again changes only the
-- payload, the schema version and the headers.
CREATE OR REPLACE FUNCTION waljet.schedule_every(
    type text, aggregate_id text, every interval, payload jsonb DEFAULT NULL,
    starts_at timestamptz DEFAULT NULL, zone text DEFAULT 'UTC',
    key text DEFAULT '', replace boolean DEFAULT true, id uuid DEFAULT NULL, tenant_id text DEFAULT NULL,
    schema_version integer DEFAULT NULL, headers jsonb DEFAULT NULL
) RETURNS uuid
    LANGUAGE plpgsql VOLATILE
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    parts constant record := waljet.check_timer(type, aggregate_id);
    in_days constant interval := justify_hours(every);
BEGIN
    -- Some languages can write a day only as 24 hours.
    IF in_days = date_trunc('day', in_days) THEN
        every := in_days;
    END IF;
    -- The trace of the call would otherwise get a span for each event, without end.
    IF jsonb_typeof(headers) = 'object' THEN
        headers := headers - 'traceparent' - 'tracestate';
    END IF;
    RETURN waljet.set_timer(ROW(coalesce(id, gen_random_uuid()), parts.aggregate_type, aggregate_id, parts.event_type,
        coalesce(key, ''), coalesce(starts_at, now()), payload, tenant_id, schema_version, headers, clock_timestamp(),
        NULL, NULL, every, coalesce(zone, 'UTC'), starts_at, NULL), replace);
END
$$;
COMMENT ON FUNCTION waljet.schedule_every IS 'Sets a repeating timer in this transaction. Returns the id of its next event.';

-- Removes the waiting timer of one tenant. The key has no default here, since a call with three arguments would then
-- fit two functions.
CREATE OR REPLACE FUNCTION waljet.cancel(type text, aggregate_id text, key text, tenant_id text) RETURNS boolean
    LANGUAGE plpgsql VOLATILE
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    parts constant record := waljet.check_timer(type, aggregate_id);
    named waljet.timer;
BEGIN
    named.aggregate_type := parts.aggregate_type;
    named.aggregate_id := aggregate_id;
    named.event_type := parts.event_type;
    named.key := coalesce(key, '');
    named.tenant_id := tenant_id;
    named.tenant_id := waljet.tenant_meant(named);
    DELETE FROM waljet.timer t
    WHERE (t.aggregate_type, t.aggregate_id, t.event_type, t.key, coalesce(t.tenant_id, '') COLLATE "C")
        = (named.aggregate_type, named.aggregate_id, named.event_type, named.key, named.tenant_id COLLATE "C");
    RETURN FOUND;
END
$$;

CREATE OR REPLACE FUNCTION waljet.cancel(type text, aggregate_id bigint, key text, tenant_id text) RETURNS boolean
    LANGUAGE sql VOLATILE SET search_path = pg_catalog, pg_temp
    AS $$ SELECT waljet.cancel($1, $2::text, $3, $4) $$;

CREATE OR REPLACE FUNCTION waljet.cancel(type text, aggregate_id uuid, key text, tenant_id text) RETURNS boolean
    LANGUAGE sql VOLATILE SET search_path = pg_catalog, pg_temp
    AS $$ SELECT waljet.cancel($1, $2::text, $3, $4) $$;

CREATE OR REPLACE FUNCTION waljet.cancel(type text, aggregate_id float8, key text, tenant_id text) RETURNS boolean
    LANGUAGE sql VOLATILE SET search_path = pg_catalog, pg_temp
    AS $$ SELECT waljet.cancel($1, waljet.id_text($2), $3, $4) $$;

-- Returns timers as the events that they become; the caller has to insert these. A single timer is deleted. A repeating
-- one gets a new id and its first time after later_than, so the times that it has missed become one event.
CREATE OR REPLACE FUNCTION waljet.take_timers(ids uuid[], later_than timestamptz) RETURNS SETOF waljet.timer
    LANGUAGE plpgsql VOLATILE
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    taken waljet.timer;
    next_at timestamptz;
BEGIN
    RETURN QUERY DELETE FROM waljet.timer t WHERE t.id = ANY (ids) AND t.every IS NULL RETURNING *;
    FOR taken IN SELECT * FROM waljet.timer t WHERE t.id = ANY (ids) FOR UPDATE LOOP
        next_at := waljet.next_time(taken, greatest(taken.due_at, CASE WHEN isfinite(later_than) THEN later_than END));
        UPDATE waljet.timer t SET id = gen_random_uuid(), due_at = next_at, repeat_at = next_at, refusal = NULL
        WHERE t.id = taken.id;
        taken.headers := coalesce(taken.headers, '{}') || jsonb_build_object(
            'Waljet-Due-Time', to_char(taken.due_at AT TIME ZONE 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"'));
        RETURN NEXT taken;
    END LOOP;
END
$$;

CREATE OR REPLACE FUNCTION waljet.timers_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 6, '0.7.0' $$;
$sql$;

IF installed = 0 THEN EXECUTE $sql$
-- ==== Triggers ====

CREATE TRIGGER hide_refused_values BEFORE UPDATE OF refusal ON waljet.timer
    FOR EACH ROW WHEN (NEW.refusal IS NOT NULL) EXECUTE FUNCTION waljet.hide_refused_values();
$sql$; END IF;

IF installed = 0 THEN EXECUTE $sql$
-- ==== Privileges ====

GRANT EXECUTE ON FUNCTION waljet.schedule(text, text, timestamptz, jsonb, text, boolean, uuid, text, integer, jsonb), waljet.cancel(text, text, text), waljet.check_timer, waljet.timer_fault, waljet.fire_timers
    TO PUBLIC;
-- Whoever may write the table can publish events. So default privileges, such as those of anon on Supabase, must not
-- apply to it.
DO $$
DECLARE
    grantee text;
BEGIN
    FOR grantee IN
        SELECT DISTINCT CASE WHEN a.grantee = 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END
        FROM pg_class c, aclexplode(c.relacl) a WHERE c.oid = 'waljet.timer'::regclass AND a.grantee <> c.relowner
    LOOP
        EXECUTE 'REVOKE ALL ON waljet.timer FROM ' || grantee;
    END LOOP;
END
$$;
GRANT EXECUTE ON FUNCTION waljet.id_text,
    waljet.schedule(text, bigint, timestamptz, jsonb, text, boolean, uuid, text, integer, jsonb),
    waljet.cancel(text, bigint, text),
    waljet.schedule(text, uuid, timestamptz, jsonb, text, boolean, uuid, text, integer, jsonb),
    waljet.cancel(text, uuid, text),
    waljet.schedule(text, float8, timestamptz, jsonb, text, boolean, uuid, text, integer, jsonb),
    waljet.cancel(text, float8, text)
    TO PUBLIC;
GRANT EXECUTE ON FUNCTION waljet.nth_time, waljet.next_time, waljet.repeat_fault, waljet.new_timer_fault,
    waljet.tenant_meant, waljet.set_timer, waljet.schedule_every, waljet.take_timers,
    waljet.cancel(text, text, text, text), waljet.cancel(text, bigint, text, text),
    waljet.cancel(text, uuid, text, text), waljet.cancel(text, float8, text, text)
    TO PUBLIC;
$sql$; END IF;

IF installed > 0 THEN
-- ==== Only for an older database ====

-- Each step is a migration without its functions and views, because today's definitions have replaced those already.

IF installed < 2 THEN EXECUTE $sql$
CREATE OR REPLACE TRIGGER hide_refused_values BEFORE UPDATE OF refusal ON waljet.timer
    FOR EACH ROW WHEN (NEW.refusal IS NOT NULL) EXECUTE FUNCTION waljet.hide_refused_values();
GRANT EXECUTE ON FUNCTION waljet.id_text,
    waljet.schedule(text, bigint, timestamptz, jsonb, text, boolean, uuid, text, integer, jsonb),
    waljet.cancel(text, bigint, text),
    waljet.schedule(text, uuid, timestamptz, jsonb, text, boolean, uuid, text, integer, jsonb),
    waljet.cancel(text, uuid, text),
    waljet.schedule(text, float8, timestamptz, jsonb, text, boolean, uuid, text, integer, jsonb),
    waljet.cancel(text, float8, text)
    TO PUBLIC;
$sql$; END IF;

IF installed < 3 THEN EXECUTE $sql$
-- A table in a publication needs a primary key for its deletions, and a tenant can be NULL. So the id is that key.
ALTER TABLE waljet.timer
    DROP CONSTRAINT timer_pkey,
    DROP CONSTRAINT timer_id_key,
    ADD PRIMARY KEY (id);
CREATE UNIQUE INDEX timer_name
    ON waljet.timer (aggregate_type, aggregate_id, event_type, key, (coalesce(tenant_id, '')) COLLATE "C");
-- A relay of 0.3.0 would delete a repeating timer when it fires. So its retry_at is a time that never comes, and later
-- relays go by repeat_at. The first day of the year 9999 stands for a paused timer.
ALTER TABLE waljet.timer
    ADD COLUMN every interval,
    ADD COLUMN zone text,
    ADD COLUMN starts_at timestamptz,
    ADD COLUMN repeat_at timestamptz,
    ADD CONSTRAINT repeats_with_a_schedule CHECK (every IS NULL OR (every >= interval '1 second' AND zone IS NOT NULL
        AND isfinite(starts_at) AND isfinite(repeat_at) AND retry_at >= '9999-01-01 00:00+00') IS TRUE);
CREATE INDEX timer_repeats ON waljet.timer (repeat_at, set_at) WHERE retry_at > '9999-01-01 00:00+00';
COMMENT ON COLUMN waljet.timer.every IS 'The time between two events of a repeating timer; NULL for a single one.';
COMMENT ON COLUMN waljet.timer.zone IS 'The time zone whose calendar counts the days and months of every.';
COMMENT ON COLUMN waljet.timer.starts_at IS 'Each time of a repeating timer is this plus a multiple of every.';
COMMENT ON COLUMN waljet.timer.repeat_at IS 'When the relay next tries a repeating timer: at due_at, or later after a refusal.';
GRANT EXECUTE ON FUNCTION waljet.nth_time, waljet.next_time, waljet.repeat_fault, waljet.new_timer_fault,
    waljet.tenant_meant, waljet.set_timer, waljet.schedule_every, waljet.take_timers,
    waljet.cancel(text, text, text, text), waljet.cancel(text, bigint, text, text),
    waljet.cancel(text, uuid, text, text), waljet.cancel(text, float8, text, text)
    TO PUBLIC;
$sql$; END IF;
END IF;
-- Default privileges, such as those of anon on Supabase, must not apply to a new table of events.
FOR revocation IN
    SELECT DISTINCT format('REVOKE ALL ON %s FROM %s', c.oid::regclass,
        coalesce(nullif(a.grantee, 0)::regrole::text, 'PUBLIC'))
    FROM pg_catalog.pg_class c, pg_catalog.pg_default_acl d, aclexplode(d.defaclacl) a
    WHERE c.oid IN (SELECT oid FROM pg_catalog.pg_class WHERE relnamespace = to_regnamespace('waljet'))
        AND array_position(existing, c.oid) IS NULL AND c.relacl IS NOT NULL AND a.grantee <> c.relowner
        AND pg_get_userbyid(d.defaclrole) = current_user AND d.defaclnamespace IN (0, c.relnamespace)
        AND d.defaclobjtype IN ('r', 'S')
LOOP
    EXECUTE revocation;
END LOOP;
END;
PERFORM set_config('search_path', path, true);
END $timers$;

DO $row$ BEGIN
PERFORM pg_advisory_xact_lock(1463897418, 0);
DECLARE existing constant oid[] := ARRAY(SELECT oid FROM pg_catalog.pg_class WHERE relnamespace = to_regnamespace('waljet'));
    revocation text;
BEGIN
EXECUTE $sql$
-- Moves the mark of a new outbox from its comment into a row, so that each run of the migrations gives the same schema.
-- The comment stays if there is no schema waljet, or if the role lacks a privilege.
DO $move$
DECLARE
    numbers regclass;
    note text;
    heir regrole;
BEGIN
    SELECT pg_get_serial_sequence('public.outbox', attname) INTO numbers
    FROM pg_attribute WHERE attrelid = to_regclass('public.outbox') AND attname = 'seq';
    IF to_regnamespace('waljet') IS NULL THEN RETURN; END IF;

    IF to_regclass('waljet.outbox_mark') IS NULL THEN
        -- It has no key, with which the row of a loaded dump could collide.
        CREATE TABLE waljet.outbox_mark (mark text NOT NULL);
        ALTER TABLE waljet.outbox_mark REPLICA IDENTITY FULL, DISABLE ROW LEVEL SECURITY;
        COMMENT ON TABLE waljet.outbox_mark IS 'When and where the outbox was created, until a relay has begun to read it.';
        -- Every role can read a comment, too. A relay that did not see the mark would leave the first events unsent.
        GRANT SELECT ON waljet.outbox_mark TO PUBLIC;
        SELECT nspowner INTO heir FROM pg_namespace WHERE nspname = 'waljet' AND pg_has_role(nspowner, 'USAGE');
        IF FOUND THEN EXECUTE format('ALTER TABLE waljet.outbox_mark OWNER TO %s', heir); END IF;
    END IF;

    note := obj_description(numbers, 'pg_class');
    IF starts_with(note, '[waljet.created: ') THEN
        EXECUTE format('COMMENT ON SEQUENCE %s IS NULL', numbers);
        -- An outbox keeps its first mark.
        INSERT INTO waljet.outbox_mark SELECT note
        WHERE NOT EXISTS (SELECT FROM waljet.outbox_mark WHERE split_part(mark, ' ', 3) = split_part(note, ' ', 3));
    END IF;
EXCEPTION WHEN insufficient_privilege THEN NULL;
END
$move$;
$sql$;
-- Default privileges, such as those of anon on Supabase, must not apply to a new table of events.
FOR revocation IN
    SELECT DISTINCT format('REVOKE ALL ON %s FROM %s', c.oid::regclass,
        coalesce(nullif(a.grantee, 0)::regrole::text, 'PUBLIC'))
    FROM pg_catalog.pg_class c, pg_catalog.pg_default_acl d, aclexplode(d.defaclacl) a
    WHERE c.oid IN (SELECT oid FROM pg_catalog.pg_class WHERE relnamespace = to_regnamespace('waljet'))
        AND array_position(existing, c.oid) IS NULL AND c.relacl IS NOT NULL AND a.grantee <> c.relowner
        AND pg_get_userbyid(d.defaclrole) = current_user AND d.defaclnamespace IN (0, c.relnamespace)
        AND d.defaclobjtype IN ('r', 'S')
LOOP
    EXECUTE revocation;
END LOOP;
END;
END $row$;
