-- Unusual names and types are refused again.

CREATE OR REPLACE FUNCTION waljet.add_consumer(name text, types text[], start text, attempts integer, stream text)
    RETURNS text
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
        WHEN octet_length($5) NOT BETWEEN 1 AND 255 OR $5 COLLATE "C" ~ E'[[:space:][:cntrl:].*>/\\\\]' THEN
            format('stream is %L, expected a name of 1 to 255 bytes, such as SHIPPING', left($5, 300))
    END;
    counts_from timestamptz := clock_timestamp();
    declared record;
    -- A control character, and a space of any width. In UTF-8 as hexadecimal digits, since the database's encoding may
    -- lack these characters.
    control constant text := '^(..)*([01].|7f|c2[89])';
    space constant text := '(20|c2a0|e19a80|e2808[0-9ab]|e280a[89f]|e2819f|e38080|efbbbf)';
    refused record;
BEGIN
    IF wrong IS NOT NULL THEN
        RAISE invalid_parameter_value USING MESSAGE = 'waljet.add_consumer: ' || wrong;
    END IF;
    IF waljet.is_being_restored() THEN
        RAISE object_not_in_prerequisite_state USING
            MESSAGE = 'waljet.add_consumer: the tables of consumers lack their primary keys, as during a restore';
    END IF;
    -- Workers declare again at each start. So only what is new is refused, and no running service stops.
    IF encode(convert_to($1, 'UTF8'), 'hex') COLLATE "C" ~ (control || '|^' || space || '|' || space || '$')
        AND NOT EXISTS (SELECT FROM waljet.consumer_declaration WHERE name = $1)
        AND NOT EXISTS (SELECT FROM waljet.consumer WHERE name = $1)
    THEN
        RAISE invalid_parameter_value USING MESSAGE = format('waljet.add_consumer: the name %s has a control '
            'character, or begins or ends with a space; remove that character', to_json($1));
    END IF;
    -- Patterns in the style of other systems would match no event.
    SELECT * INTO refused FROM (
        SELECT given, CASE
            WHEN hex COLLATE "C" ~ control THEN 'has a control character; remove that character'
            WHEN hex COLLATE "C" ~ ('^' || space || '|' || space || '$') THEN
                'begins or ends with a space; remove that character'
            WHEN given ~ '(^|[.])[>#%]([.]|$)' THEN
                'has a wildcard that waljet does not know; write * for any characters, as in order.*'
            WHEN given ~ '^[^<]*([,;|]|[.][^<]* [^<]*[.])' THEN 'has several types in one text; name each type by '
                'itself; if one type really has the separator, write * in its place'
            WHEN given ~ '^[.]|^[^.]*[.]$' THEN
                'has nothing on one side of its dot; write * for any characters, as in order.*'
        END AS why
        FROM unnest($2 COLLATE "C") given, encode(convert_to(given, 'UTF8'), 'hex') hex
    ) judged
    WHERE why IS NOT NULL AND given NOT IN (SELECT pattern FROM waljet.consumer_type WHERE name = $1) LIMIT 1;
    IF FOUND THEN
        RAISE invalid_parameter_value USING
            MESSAGE = format('waljet.add_consumer: the type %s %s', to_json(refused.given), refused.why);
    END IF;
    -- If a crash lost the declaration, events of its types would be skipped.
    IF current_setting('synchronous_commit') = 'off' THEN
        PERFORM set_config('synchronous_commit', 'on', true);
    END IF;
    INSERT INTO waljet.consumer_declaration (name, attempts, declared_at, stream) VALUES ($1, $4, counts_from, $5)
    ON CONFLICT DO NOTHING RETURNING identity, stream, bound_role INTO declared;
    IF NOT FOUND THEN
        UPDATE waljet.consumer_declaration SET attempts = $4, declared_at = counts_from, stream = coalesce(stream, $5)
        WHERE name = $1 RETURNING identity, stream, bound_role INTO STRICT declared;
    ELSIF (SELECT count(*) FROM waljet.consumer_declaration) > 1000 THEN
        RAISE SQLSTATE 'WJ006' USING MESSAGE = format(
            'consumer "%s" is new, but the database has 1000 consumers, which is the most; all replicas of a service '
            'need the same name; to remove one: waljet consumers remove NAME', $1);
    -- A consumer of the crate that becomes one of workers continues at its position.
    ELSIF $3 = 'first' OR EXISTS (SELECT FROM waljet.consumer WHERE name = $1) THEN
        counts_from := NULL;
    END IF;
    IF declared.bound_role IS NOT NULL THEN
        PERFORM waljet.check_bound_role($1, declared.bound_role);
    END IF;
    PERFORM waljet.check_stream($1, coalesce((SELECT stream FROM waljet.consumer WHERE name = $1), declared.stream), $5);
    PERFORM waljet.add_types($1, $2, counts_from);
    RETURN waljet.work_subject(declared.identity);
END
$$;

CREATE OR REPLACE FUNCTION waljet.consumers_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 10, '0.1.0' $$;
