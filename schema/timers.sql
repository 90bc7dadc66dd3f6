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
GRANT EXECUTE ON FUNCTION waljet.nth_time, waljet.next_time, waljet.repeat_fault, waljet.new_timer_fault,
    waljet.tenant_meant, waljet.set_timer, waljet.schedule_every, waljet.take_timers,
    waljet.cancel(text, text, text, text), waljet.cancel(text, bigint, text, text),
    waljet.cancel(text, uuid, text, text), waljet.cancel(text, float8, text, text)
    TO PUBLIC;
