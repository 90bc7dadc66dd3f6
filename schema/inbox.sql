-- Generated from migrations/ and schema/notes.txt. Do not edit: see schema/README.md.

-- Part inbox: makes the effect of an event happen once, for a service that reads the stream by itself.
--
-- The service calls waljet.first_time_exact in the transaction that has the effect, and acknowledges the message after
-- the commit. The database is the consumer's own, which need not be that of the outbox.

CREATE SCHEMA IF NOT EXISTS waljet;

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

-- ==== Privileges ====

-- Whoever may call these functions decides which events a service takes for processed. A service needs no privilege on
-- the tables, but USAGE on the schema and EXECUTE on the functions: `waljet init --consumer --grant-to ROLE` grants
-- both.

REVOKE EXECUTE ON FUNCTION waljet.first_time(text, text, text), waljet.first_time(text, uuid, text),
    waljet.forget(text, interval, integer) FROM PUBLIC;
REVOKE EXECUTE ON FUNCTION waljet.first_time_exact(text, text), waljet.first_time_exact(text, uuid) FROM PUBLIC;
REVOKE EXECUTE ON FUNCTION waljet.check_marked(text, text), waljet.check_start(text) FROM PUBLIC;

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
