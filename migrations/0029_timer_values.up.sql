-- Timers take numbers and UUIDs as ids, refuse times in the wrong unit, and keep no value of a payload in a refusal.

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

CREATE OR REPLACE FUNCTION waljet.timers_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 2, '0.1.0' $$;
