-- Generated from migrations/ and schema/notes.txt. Do not edit: see schema/README.md.

-- Part timers: events for later, which a transaction can replace or cancel.
--
-- All functions run with the privileges of their caller, so the grants on the table alone decide who may use them:
--   GRANT USAGE ON SCHEMA waljet TO shop;
--   GRANT SELECT, INSERT, UPDATE, DELETE ON waljet.timer TO shop;

CREATE SCHEMA IF NOT EXISTS waljet;

-- ==== Tables ====

-- The relay deletes a due row and inserts its event into the outbox, in one transaction. So the lock of the row decides
-- between the relay and a cancellation: only one of them can delete it. The relay skips rows that are locked.
--
-- The relay often reads the beginning of an index, where the entries of deleted rows collect. So vacuum comes early.
CREATE TABLE waljet.timer (
    id             uuid             NOT NULL UNIQUE,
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
    PRIMARY KEY (aggregate_type, aggregate_id, event_type, key)
) WITH (autovacuum_vacuum_scale_factor = 0.02, vacuum_truncate = false);
CREATE INDEX timer_due ON waljet.timer (due_at, set_at) WHERE retry_at IS NULL;
CREATE INDEX timer_refused ON waljet.timer (retry_at) WHERE retry_at IS NOT NULL;
COMMENT ON TABLE waljet.timer IS 'Events that wait for their time. The relay then moves them into the outbox.';
COMMENT ON COLUMN waljet.timer.id IS 'The id that the event will have.';
COMMENT ON COLUMN waljet.timer.key IS 'Tells apart several timers of one type and aggregate. It is no part of the event.';
COMMENT ON COLUMN waljet.timer.set_at IS 'Timers with the same due_at fire in this order.';
COMMENT ON COLUMN waljet.timer.refusal IS 'The error with which the outbox has refused the event; NULL if it has not.';
COMMENT ON COLUMN waljet.timer.retry_at IS 'When the relay tries a refused timer again.';

-- Grants decide who may use the tables. Some databases turn this on for every new table, and then only its owner sees a
-- row.
ALTER TABLE waljet.timer DISABLE ROW LEVEL SECURITY;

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
            'role %I may not use timers; let the owner of schema waljet run: waljet init --producer %1$I', current_user);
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

-- Sets a timer, and returns the id of its event. There is one timer for each type, aggregate and key. If it exists, it
-- is replaced; with replace => false it stays, and its id is returned. In each case the caller holds the timer, so it
-- cannot fire before the caller's transaction has ended.
CREATE OR REPLACE FUNCTION waljet.schedule(
    type text, aggregate_id text, due_at timestamptz, payload jsonb DEFAULT NULL,
    key text DEFAULT '', replace boolean DEFAULT true, id uuid DEFAULT NULL, tenant_id text DEFAULT NULL,
    schema_version integer DEFAULT NULL, headers jsonb DEFAULT NULL
) RETURNS uuid
    LANGUAGE plpgsql VOLATILE
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    parts constant record := waljet.check_timer(type, aggregate_id);
    wanted constant waljet.timer := ROW(coalesce(id, gen_random_uuid()), parts.aggregate_type, aggregate_id,
        parts.event_type, coalesce(key, ''), due_at, payload, tenant_id, schema_version, headers, clock_timestamp(),
        NULL, NULL);
    -- A space of any width. In UTF-8 as hexadecimal digits, since the database's encoding may lack these characters.
    space constant text := '(20|c2a0|e19a80|e2808[0-9ab]|e280a[89f]|e2819f|e38080|efbbbf)';
    fault constant text := coalesce(waljet.timer_fault(wanted), CASE
        WHEN encode(convert_to(type, 'UTF8'), 'hex') COLLATE "C" ~ ('^' || space || '|' || space || '$') THEN
            'its type begins or ends with a space'
        WHEN due_at > '1970-01-01 00:00+00' AND due_at < '1971-01-01 00:00+00' THEN format(
            'due_at is %L, which is a delay or a number in the wrong unit; expected a time such as now() + interval '
            '''1 day''', due_at)
        WHEN due_at >= '10000-01-01 00:00+00' THEN format(
            'due_at is %L, expected a time before the year 10000; to_timestamp takes seconds, not milliseconds', due_at)
    END);
BEGIN
    IF fault IS NOT NULL THEN
        RAISE invalid_parameter_value USING MESSAGE = format('timer %s cannot be set: %s', left(type, 100), fault);
    END IF;
    -- DO UPDATE locks the existing row also if its condition is false.
    INSERT INTO waljet.timer SELECT wanted.* ON CONFLICT ON CONSTRAINT timer_pkey DO UPDATE
    SET id = excluded.id, due_at = excluded.due_at, payload = excluded.payload, tenant_id = excluded.tenant_id,
        schema_version = excluded.schema_version, headers = excluded.headers, set_at = excluded.set_at,
        refusal = NULL, retry_at = NULL
    WHERE schedule.replace IS NOT FALSE;
    IF FOUND THEN
        RETURN wanted.id;
    END IF;
    RETURN (SELECT t.id FROM waljet.timer t WHERE (t.aggregate_type, t.aggregate_id, t.event_type, t.key)
        = (wanted.aggregate_type, wanted.aggregate_id, wanted.event_type, wanted.key));
END
$$;
COMMENT ON FUNCTION waljet.schedule(text, text, timestamptz, jsonb, text, boolean, uuid, text, integer, jsonb) IS 'Sets or replaces a timer in this transaction. Returns the id of its event.';

-- Removes a waiting timer. True means that its event is never published, if the caller commits. False means that there
-- was none, or that it has fired.
--
-- Call it before publishing other events of the aggregate. A polling relay orders events by their insertion, so a timer
-- that fires between such an event and this call would come after that event.
CREATE OR REPLACE FUNCTION waljet.cancel(type text, aggregate_id text, key text DEFAULT '') RETURNS boolean
    LANGUAGE plpgsql VOLATILE
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    parts constant record := waljet.check_timer(type, aggregate_id);
BEGIN
    DELETE FROM waljet.timer t
    WHERE t.aggregate_type = parts.aggregate_type COLLATE "C" AND t.aggregate_id = cancel.aggregate_id COLLATE "C"
        AND t.event_type = parts.event_type COLLATE "C" AND t.key = coalesce(cancel.key, '') COLLATE "C";
    RETURN FOUND;
END
$$;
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
        DELETE FROM waljet.timer
        WHERE id = ANY (ARRAY(SELECT id FROM waljet.timer WHERE due_at <= until FOR UPDATE SKIP LOCKED))
        RETURNING *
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
    key text DEFAULT '', replace boolean DEFAULT true, id uuid DEFAULT NULL, tenant_id text DEFAULT NULL,
    schema_version integer DEFAULT NULL, headers jsonb DEFAULT NULL
) RETURNS uuid
    LANGUAGE sql VOLATILE SET search_path = pg_catalog, pg_temp
    AS $$ SELECT waljet.schedule($1, $2::text, $3, $4, $5, $6, $7, $8, $9, $10) $$;

CREATE OR REPLACE FUNCTION waljet.cancel(type text, aggregate_id bigint, key text DEFAULT '') RETURNS boolean
    LANGUAGE sql VOLATILE SET search_path = pg_catalog, pg_temp
    AS $$ SELECT waljet.cancel($1, $2::text, $3) $$;

CREATE OR REPLACE FUNCTION waljet.schedule(
    type text, aggregate_id uuid, due_at timestamptz, payload jsonb DEFAULT NULL,
    key text DEFAULT '', replace boolean DEFAULT true, id uuid DEFAULT NULL, tenant_id text DEFAULT NULL,
    schema_version integer DEFAULT NULL, headers jsonb DEFAULT NULL
) RETURNS uuid
    LANGUAGE sql VOLATILE SET search_path = pg_catalog, pg_temp
    AS $$ SELECT waljet.schedule($1, $2::text, $3, $4, $5, $6, $7, $8, $9, $10) $$;

CREATE OR REPLACE FUNCTION waljet.cancel(type text, aggregate_id uuid, key text DEFAULT '') RETURNS boolean
    LANGUAGE sql VOLATILE SET search_path = pg_catalog, pg_temp
    AS $$ SELECT waljet.cancel($1, $2::text, $3) $$;

CREATE OR REPLACE FUNCTION waljet.schedule(
    type text, aggregate_id float8, due_at timestamptz, payload jsonb DEFAULT NULL,
    key text DEFAULT '', replace boolean DEFAULT true, id uuid DEFAULT NULL, tenant_id text DEFAULT NULL,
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

CREATE OR REPLACE FUNCTION waljet.timers_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 2, '0.1.0' $$;

-- ==== Triggers ====

CREATE TRIGGER hide_refused_values BEFORE UPDATE OF refusal ON waljet.timer
    FOR EACH ROW WHEN (NEW.refusal IS NOT NULL) EXECUTE FUNCTION waljet.hide_refused_values();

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
