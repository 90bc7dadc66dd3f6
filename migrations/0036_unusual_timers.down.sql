-- Unusual times and types are refused again.

CREATE OR REPLACE FUNCTION waljet.new_timer_fault(timer waljet.timer) RETURNS text
    LANGUAGE plpgsql STABLE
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
    ELSIF encode(convert_to(type, 'UTF8'), 'hex') COLLATE "C" ~ ('^' || space || '|' || space || '$') THEN
        RETURN 'its type begins or ends with a space';
    ELSIF timer.due_at > '1970-01-01 00:00+00' AND timer.due_at < '1971-01-01 00:00+00' THEN
        RETURN format('due_at is %L, which is a delay or a number in the wrong unit; expected a time such as now() + '
            'interval ''1 day''', timer.due_at);
    ELSIF timer.due_at >= '10000-01-01 00:00+00' THEN
        RETURN format('due_at is %L, expected a time before the year 10000; to_timestamp takes seconds, not milliseconds',
            timer.due_at);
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

CREATE OR REPLACE FUNCTION waljet.timers_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 3, '0.1.0' $$;
