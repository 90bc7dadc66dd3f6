-- No call drops a pending timer by accident. The libraries of 0.7.0 always pass replace, so their calls still replace it.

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

CREATE OR REPLACE FUNCTION waljet.schedule(
    type text, aggregate_id uuid, due_at timestamptz, payload jsonb DEFAULT NULL,
    key text DEFAULT '', replace boolean DEFAULT NULL, id uuid DEFAULT NULL, tenant_id text DEFAULT NULL,
    schema_version integer DEFAULT NULL, headers jsonb DEFAULT NULL
) RETURNS uuid
    LANGUAGE sql VOLATILE SET search_path = pg_catalog, pg_temp
    AS $$ SELECT waljet.schedule($1, $2::text, $3, $4, $5, $6, $7, $8, $9, $10) $$;

CREATE OR REPLACE FUNCTION waljet.schedule(
    type text, aggregate_id float8, due_at timestamptz, payload jsonb DEFAULT NULL,
    key text DEFAULT '', replace boolean DEFAULT NULL, id uuid DEFAULT NULL, tenant_id text DEFAULT NULL,
    schema_version integer DEFAULT NULL, headers jsonb DEFAULT NULL
) RETURNS uuid
    LANGUAGE sql VOLATILE SET search_path = pg_catalog, pg_temp
    AS $$ SELECT waljet.schedule($1, waljet.id_text($2), $3, $4, $5, $6, $7, $8, $9, $10) $$;

CREATE OR REPLACE FUNCTION waljet.timers_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 6, '0.7.0' $$;
