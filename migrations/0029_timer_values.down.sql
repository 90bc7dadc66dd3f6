-- Timers take only texts as ids again, and any finite time.

DROP TRIGGER hide_refused_values ON waljet.timer;
DROP FUNCTION waljet.hide_refused_values, waljet.id_text, waljet.timers_version,
    waljet.schedule(text, bigint, timestamptz, jsonb, text, boolean, uuid, text, integer, jsonb),
    waljet.cancel(text, bigint, text),
    waljet.schedule(text, uuid, timestamptz, jsonb, text, boolean, uuid, text, integer, jsonb),
    waljet.cancel(text, uuid, text),
    waljet.schedule(text, float8, timestamptz, jsonb, text, boolean, uuid, text, integer, jsonb),
    waljet.cancel(text, float8, text);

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
    fault constant text := waljet.timer_fault(wanted);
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
