-- Another schedule drops a run that is due again, and gets no warning.

CREATE OR REPLACE FUNCTION waljet.set_timer(wanted waljet.timer, replace boolean) RETURNS uuid
    LANGUAGE plpgsql VOLATILE
    SET search_path = pg_catalog, pg_temp SET enable_seqscan = off
AS $$
DECLARE
    type constant text := left(wanted.aggregate_type || '.' || wanted.event_type, 100);
    fault constant text := coalesce(waljet.new_timer_fault(wanted),
        CASE WHEN wanted.zone IS NOT NULL THEN waljet.repeat_fault(wanted) END);
    named_start constant timestamptz := wanted.starts_at;
    tenant text COLLATE "C";
    waiting waljet.timer;
BEGIN
    IF fault IS NOT NULL THEN
        RAISE invalid_parameter_value USING MESSAGE = format('timer %s cannot be set: %s', type, fault);
    ELSIF wanted.every IS NOT NULL THEN
        wanted.starts_at := coalesce(named_start, wanted.set_at);
        wanted.due_at := waljet.next_time(wanted, wanted.set_at);
        wanted.repeat_at := wanted.due_at;
        wanted.retry_at := '9999-06-01 00:00+00';
    END IF;
    tenant := waljet.tenant_meant(wanted);
    -- The loop runs again if another transaction has set the timer between the two statements.
    LOOP
        SELECT * INTO waiting FROM waljet.timer t
        WHERE (t.aggregate_type, t.aggregate_id, t.event_type, t.key, coalesce(t.tenant_id, '') COLLATE "C")
            = (wanted.aggregate_type, wanted.aggregate_id, wanted.event_type, wanted.key, tenant)
        FOR UPDATE;
        EXIT WHEN FOUND;
        tenant := coalesce(wanted.tenant_id, '');
        INSERT INTO waljet.timer SELECT wanted.*
        ON CONFLICT (aggregate_type, aggregate_id, event_type, key, (coalesce(tenant_id, '')) COLLATE "C") DO NOTHING;
        IF FOUND THEN
            RETURN wanted.id;
        END IF;
    END LOOP;
    IF replace IS FALSE THEN
        RETURN waiting.id;
    ELSIF waiting.every IS NOT NULL AND wanted.every IS NULL THEN
        RAISE invalid_parameter_value USING MESSAGE = format(
            'timer %s of %s repeats, and a single timer would end that; cancel it first, or use another key',
            type, wanted.aggregate_id);
    ELSIF (waiting.every::text, waiting.zone) = (wanted.every::text, wanted.zone) AND (named_start IS NULL
        OR waljet.next_time(wanted, waiting.due_at - interval '1 microsecond') = waiting.due_at)
    THEN
        -- The schedule is the same, so the next event keeps its id and its time, also if it is overdue.
        UPDATE waljet.timer t SET payload = wanted.payload, schema_version = wanted.schema_version,
            headers = wanted.headers, starts_at = coalesce(named_start, t.starts_at)
        WHERE t.id = waiting.id AND (t.payload, t.schema_version, t.headers, t.starts_at)
            IS DISTINCT FROM (wanted.payload, wanted.schema_version, wanted.headers, coalesce(named_start, t.starts_at));
        RETURN waiting.id;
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
    LANGUAGE sql IMMUTABLE AS $$ SELECT 4, '0.1.0' $$;
