-- Services set their schedules at each start. Such a call keeps a run that is due, and warns if it loses anything else.

-- Stores the timer of waljet.schedule or waljet.schedule_every, and returns the id of its next event. For a repeating
-- timer, starts_at is the time that the caller has named, or NULL.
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
    tenant text COLLATE "C";
    waiting waljet.timer;
    -- The wanted timer in the zone of its start.
    zoned waljet.timer;
    is_same boolean;
    warning text;
BEGIN
    IF fault IS NOT NULL THEN
        RAISE invalid_parameter_value USING MESSAGE = format('timer %s cannot be set: %s', type, fault);
    END IF;
    tenant := waljet.tenant_meant(wanted);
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
        tenant := coalesce(wanted.tenant_id, '');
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
            WHEN wanted.tenant_id IS NULL AND tenant <> '' THEN
                'the call names no tenant, so it means the timer of the only tenant that has one; pass that tenant, or '
                'another key for a second schedule'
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

CREATE OR REPLACE FUNCTION waljet.timers_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 5, '0.1.0' $$;
