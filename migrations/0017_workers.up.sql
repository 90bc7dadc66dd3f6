-- Lets workers declare a consumer, and claim the events that `waljet dispatch` gives them. A worker's role needs:
--   GRANT USAGE ON SCHEMA waljet TO billing;
--   GRANT EXECUTE ON FUNCTION waljet.add_consumer(text, text[], text, integer), waljet.claim(text, boolean) TO billing;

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

-- A copy of the database on the same server has the same identities, but gets other subjects.
CREATE OR REPLACE FUNCTION waljet.work_subject(identity uuid) RETURNS text
    LANGUAGE sql STABLE
    SET search_path = pg_catalog, pg_temp
AS $$
    SELECT format('_WALJET_WORK.%s.%s', replace($1::text, '-', ''), oid)
    FROM pg_database WHERE datname = current_database()
$$;

CREATE OR REPLACE FUNCTION waljet.add_consumer(
    name text, types text[], start text DEFAULT 'first', attempts integer DEFAULT 15
) RETURNS text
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
    END;
    counts_from timestamptz := clock_timestamp();
    declared uuid;
BEGIN
    IF wrong IS NOT NULL THEN
        RAISE invalid_parameter_value USING MESSAGE = 'waljet.add_consumer: ' || wrong;
    END IF;
    -- If a crash lost the declaration, events of its types would be skipped.
    IF current_setting('synchronous_commit') = 'off' THEN
        PERFORM set_config('synchronous_commit', 'on', true);
    END IF;
    INSERT INTO waljet.consumer_declaration (name, attempts, declared_at) VALUES ($1, $4, counts_from)
    ON CONFLICT DO NOTHING RETURNING identity INTO declared;
    IF NOT FOUND THEN
        UPDATE waljet.consumer_declaration SET attempts = $4, declared_at = counts_from WHERE name = $1
        RETURNING identity INTO STRICT declared;
    -- A consumer of the crate that becomes one of workers continues at its position.
    ELSIF $3 = 'first' OR EXISTS (SELECT FROM waljet.consumer WHERE name = $1) THEN
        counts_from := NULL;
    END IF;
    INSERT INTO waljet.consumer_type (name, pattern, since) SELECT $1, t, counts_from FROM unnest($2) t
    ON CONFLICT DO NOTHING;
    IF (SELECT count(*) FROM waljet.consumer_type WHERE name = $1) > 1000 THEN
        RAISE invalid_parameter_value USING
            MESSAGE = format('waljet.add_consumer: consumer %s would have more than 1000 types', $1),
            HINT = 'Use patterns such as order.*, and remove old types with: waljet consumers drop-type NAME TYPE';
    END IF;
    RETURN waljet.work_subject(declared);
END
$$;

-- COMMIT reads each open cursor WITH HOLD to its end. That of waljet.claim calls this.
CREATE OR REPLACE FUNCTION waljet.refuse_commit() RETURNS boolean
    LANGUAGE plpgsql VOLATILE
AS $$
BEGIN
    RAISE SQLSTATE 'WJ003' USING MESSAGE = 'the handler has committed its transaction, so it was rolled back',
        HINT = 'Remove the commit from the handler: the worker commits when the handler returns.';
END
$$;

-- A ticket is a list of numbers: consumer, epoch, the owner's lock, task, time limit in milliseconds, and how many
-- events are from the stream. Then their sequences, their times, and the numbers of rows of waljet.consumer_event.
CREATE OR REPLACE FUNCTION waljet.claim(ticket text, guard boolean DEFAULT false) RETURNS boolean
    LANGUAGE plpgsql VOLATILE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
    SET plan_cache_mode = force_generic_plan
    SET enable_seqscan = off
    SET jit = off
AS $$
DECLARE
    t bigint[];
    consumer_id integer;
    streamed integer;
    stored integer;
    claimed integer := 0;
    deleted integer;
    setting text;
BEGIN
    IF translate(ticket, '0123456789,-', '') = '' THEN
        t := string_to_array(ticket, ',');
        consumer_id := t[1];
        streamed := t[6];
        stored := cardinality(t) - 6 - 2 * streamed;
    END IF;
    IF (streamed >= 0 AND stored >= 0 AND streamed + stored > 0) IS NOT TRUE THEN
        RAISE invalid_parameter_value USING MESSAGE = format('waljet.claim: %L is no ticket', left(ticket, 100));
    END IF;
    -- The server ends what the worker has given up. A shorter limit stays.
    FOREACH setting IN ARRAY '{statement_timeout,idle_in_transaction_session_timeout}'::text[] LOOP
        IF current_setting(setting)::interval NOT BETWEEN interval '1 ms' AND t[5] * interval '1 ms' THEN
            setting := set_config(setting, t[5]::text, true);
        END IF;
    END LOOP;
    -- A new owner waits for this lock, and with it for the end of this transaction.
    IF NOT pg_try_advisory_xact_lock_shared(1463897418, consumer_id) THEN
        PERFORM pg_advisory_xact_lock_shared(1463897418, consumer_id);
    END IF;
    -- Epochs repeat after a restore and in a copy, but only the owner's connection holds the first lock. By the second
    -- one, the dispatcher finds this transaction if it has to end it.
    IF NOT pg_try_advisory_xact_lock_shared(t[3])
        AND pg_try_advisory_xact_lock_shared((t[3] >> 32)::integer, t[4]::integer)
    THEN
        -- At other levels the snapshot may be older than the lock. This fails if the epoch has changed since.
        IF current_setting('transaction_isolation') <> 'read committed' THEN
            PERFORM FROM waljet.consumer c WHERE c.id = consumer_id FOR SHARE;
        END IF;
        IF streamed = 1 THEN
            INSERT INTO waljet.consumer_done (consumer, sequence, stored_at)
            SELECT c.id, t[7], t[8] FROM waljet.consumer c WHERE c.id = consumer_id AND c.epoch = t[2]
            ON CONFLICT DO NOTHING;
            claimed := FOUND::integer;
        ELSIF streamed > 1 THEN
            INSERT INTO waljet.consumer_done (consumer, sequence, stored_at)
            SELECT c.id, t[6 + i], t[6 + streamed + i] FROM waljet.consumer c, generate_series(1, streamed) i
            WHERE c.id = consumer_id AND c.epoch = t[2]
            ON CONFLICT DO NOTHING;
            GET DIAGNOSTICS claimed = ROW_COUNT;
        END IF;
        IF stored > 0 THEN
            -- "+ 0" leaves the planner only the primary key.
            DELETE FROM waljet.consumer_event e
            WHERE e.number = ANY (t[7 + 2 * streamed:]) AND e.consumer + 0 = consumer_id
                AND EXISTS (SELECT FROM waljet.consumer c WHERE c.id = consumer_id AND c.epoch = t[2]);
            GET DIAGNOSTICS deleted = ROW_COUNT;
            claimed := claimed + deleted;
        END IF;
        IF claimed = streamed + stored THEN
            IF guard THEN
                EXECUTE 'DECLARE waljet_guard NO SCROLL CURSOR WITH HOLD FOR SELECT waljet.refuse_commit()';
            END IF;
            RETURN true;
        ELSIF EXISTS (SELECT FROM waljet.consumer c WHERE c.id = consumer_id AND c.epoch = t[2]) THEN
            RAISE SQLSTATE 'WJ001' USING MESSAGE = 'waljet.claim: another ticket for this event was committed';
        END IF;
    END IF;
    RAISE SQLSTATE 'WJ002' USING
        MESSAGE = 'waljet.claim: the ticket is from a former dispatcher, or for another database';
END
$$;

COMMENT ON TABLE waljet.consumer_declaration IS 'The consumers that workers have declared with waljet.add_consumer.';
COMMENT ON TABLE waljet.consumer_type IS 'The types of events that each of them gets, and since when.';
COMMENT ON TABLE waljet.consumer_dispatch IS 'What the dispatcher last knew about each of them.';
COMMENT ON FUNCTION waljet.add_consumer(text, text[], text, integer) IS
    'Declares a consumer, or adds types to it. Returns the subject at which its workers ask for events.';
COMMENT ON FUNCTION waljet.claim(text, boolean) IS
    'Claims the events of a ticket for this transaction, or raises an error.';

REVOKE EXECUTE ON FUNCTION waljet.add_consumer(text, text[], text, integer), waljet.claim(text, boolean) FROM PUBLIC;
GRANT EXECUTE ON FUNCTION waljet.refuse_commit(), waljet.work_subject(uuid) TO PUBLIC;

CREATE OR REPLACE FUNCTION waljet.consumers_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 3, '0.1.0' $$;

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
