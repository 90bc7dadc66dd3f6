-- Who has paused a consumer and why, and the pause of a new consumer that would run old events.

ALTER TABLE waljet.consumer_declaration ADD COLUMN IF NOT EXISTS pause_notes jsonb NOT NULL DEFAULT '{}';
ALTER TABLE waljet.consumer_declaration ADD COLUMN IF NOT EXISTS start_check text;

COMMENT ON COLUMN waljet.consumer_declaration.pause_notes IS 'For each of paused_types that was paused on the status page: by whom, when and why.';
COMMENT ON COLUMN waljet.consumer_declaration.start_check IS 'For a new consumer without a start: due until a dispatcher has looked for old events, and paused if it has found some.';

-- The roles that watch consumers may read some columns.
DO $$
DECLARE
    watcher text;
BEGIN
    FOR watcher IN
        SELECT DISTINCT CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END
        FROM pg_attribute c, aclexplode(c.attacl) a
        WHERE c.attrelid = 'waljet.consumer_declaration'::regclass AND c.attname = 'paused_types'
            AND a.privilege_type = 'SELECT'
    LOOP
        EXECUTE format('GRANT SELECT (pause_notes, start_check) ON waljet.consumer_declaration TO %s', watcher);
    END LOOP;
END
$$;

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
    has_start constant boolean := current_setting('waljet.default_start', true) IS DISTINCT FROM $3;
    -- A control character, and a space of any width. In UTF-8 as hexadecimal digits, since the database's encoding may
    -- lack these characters.
    control constant text := '^(..)*([01].|7f|c2[89])';
    space constant text := '(20|c2a0|e19a80|e2808[0-9ab]|e280a[89f]|e2819f|e38080|efbbbf)';
    invisible constant text := '([01].|7f|c2[89].|' || space || ')+';
    ends constant text := '^' || invisible || '|' || invisible || '$';
    twin text;
    judged record;
BEGIN
    IF wrong IS NOT NULL THEN
        RAISE invalid_parameter_value USING MESSAGE = 'waljet.add_consumer: ' || wrong;
    END IF;
    PERFORM set_config('waljet.default_start', '', true);
    IF waljet.is_being_restored() THEN
        RAISE object_not_in_prerequisite_state USING
            MESSAGE = 'waljet.add_consumer: the tables of consumers lack their primary keys, as during a restore';
    END IF;
    -- A former name stands for the present one. The lock waits for a rename that has begun, and keeps the next one away.
    LOOP
        PERFORM FROM waljet.consumer_declaration WHERE name = $1 FOR NO KEY UPDATE;
        EXIT WHEN waljet.present_name($1) = $1 COLLATE "C";
        $1 := waljet.present_name($1);
    END LOOP;
    -- Workers declare again at each start. So only what is new is checked, and no running service stops.
    IF encode(convert_to($1, 'UTF8'), 'hex') COLLATE "C" ~ (control || '|^' || space || '|' || space || '$')
        AND NOT EXISTS (SELECT FROM waljet.consumer_declaration WHERE name = $1)
        AND NOT EXISTS (SELECT FROM waljet.consumer WHERE name = $1)
    THEN
        -- A stray blank in the name of a running service would repeat all its effects.
        SELECT name INTO twin FROM (SELECT name FROM waljet.consumer_declaration UNION SELECT name FROM waljet.consumer) known
        WHERE name <> $1 AND regexp_replace(encode(convert_to(name, 'UTF8'), 'hex') COLLATE "C", ends, '', 'g')
            = regexp_replace(encode(convert_to($1, 'UTF8'), 'hex') COLLATE "C", ends, '', 'g');
        IF FOUND THEN
            RAISE invalid_parameter_value USING MESSAGE = format('waljet.add_consumer: the name %s differs from that of '
                'consumer %s only in invisible characters, and would get all its events again; use that name',
                to_json($1), to_json(twin));
        END IF;
        RAISE WARNING 'waljet.add_consumer: the name % has a control character, or begins or ends with a space; each '
            'other spelling is another consumer', to_json($1);
    END IF;
    -- Patterns in the style of other systems would match no event. But a real type can have a space or a comma.
    FOR judged IN
        SELECT given, CASE
            WHEN hex COLLATE "C" ~ control THEN 'has a control character; remove that character'
            WHEN given ~ '(^|[.])[>#%]([.]|$)' THEN
                'has a wildcard that waljet does not know; write * for any characters, as in order.*'
            WHEN given ~ '^[.]|^[^.]*[.]$' THEN
                'has nothing on one side of its dot; write * for any characters, as in order.*'
        END AS refusal, CASE
            WHEN hex COLLATE "C" ~ ('^' || space || '|' || space || '$') THEN
                'begins or ends with a space; remove that character'
            WHEN given ~ '^[^<]*([,;|]|[.][^<]* [^<]*[.])' THEN 'has several types in one text; name each type by '
                'itself; if one type really has the separator, write * in its place'
        END AS warning
        FROM unnest($2 COLLATE "C") given, encode(convert_to(given, 'UTF8'), 'hex') hex
        WHERE given NOT IN (SELECT pattern FROM waljet.consumer_type WHERE name = $1)
    LOOP
        IF judged.refusal IS NOT NULL THEN
            RAISE invalid_parameter_value USING
                MESSAGE = format('waljet.add_consumer: the type %s %s', to_json(judged.given), judged.refusal);
        ELSIF judged.warning IS NOT NULL THEN
            RAISE WARNING 'waljet.add_consumer: the type % %', to_json(judged.given), judged.warning;
        END IF;
    END LOOP;
    -- If a crash lost the declaration, events of its types would be skipped.
    IF current_setting('synchronous_commit') = 'off' THEN
        PERFORM set_config('synchronous_commit', 'on', true);
    END IF;
    INSERT INTO waljet.consumer_declaration (name, attempts, declared_at, stream) VALUES ($1, $4, counts_from, $5)
    ON CONFLICT DO NOTHING RETURNING identity, stream, bound_role INTO declared;
    IF NOT FOUND THEN
        UPDATE waljet.consumer_declaration SET attempts = $4, declared_at = counts_from, stream = coalesce(stream, $5)
        WHERE name = $1 RETURNING identity, stream, bound_role INTO STRICT declared;
        -- A consumer that has not begun takes the start that a worker chooses later.
        UPDATE waljet.consumer_declaration SET start_check = NULL WHERE name = $1 AND start_check IS NOT NULL AND has_start;
        IF FOUND AND $3 = 'new' AND NOT EXISTS (SELECT FROM waljet.consumer WHERE name = $1) THEN
            UPDATE waljet.consumer_type t SET since = d.first_declared_at FROM waljet.consumer_declaration d
            WHERE d.name = $1 AND t.name = $1 AND t.since IS NULL;
        END IF;
    ELSIF (SELECT count(*) FROM waljet.consumer_declaration) > 1000 THEN
        RAISE SQLSTATE 'WJ006' USING MESSAGE = format(
            'consumer "%s" is new, but the database has 1000 consumers, which is the most; all replicas of a service '
            'need the same name; to remove one: waljet consumers remove NAME', $1);
    -- A consumer of the crate that becomes one of workers continues at its position.
    ELSIF $3 = 'first' OR EXISTS (SELECT FROM waljet.consumer WHERE name = $1) THEN
        counts_from := NULL;
        -- Consumers that begin within a minute of each other belong to one first deployment. One that reads the stream
        -- itself has no declaration, and so no age.
        UPDATE waljet.consumer_declaration SET start_check = 'due' WHERE name = $1 AND NOT has_start
            AND NOT EXISTS (SELECT FROM waljet.consumer WHERE name = $1)
            AND (EXISTS (SELECT FROM waljet.consumer_declaration WHERE first_declared_at < now() - interval '1 minute')
                OR EXISTS (SELECT name FROM waljet.consumer EXCEPT SELECT name FROM waljet.consumer_declaration));
    END IF;
    IF declared.bound_role IS NOT NULL THEN
        PERFORM waljet.check_bound_role($1, declared.bound_role);
    END IF;
    PERFORM waljet.check_stream($1, coalesce((SELECT stream FROM waljet.consumer WHERE name = $1), declared.stream), $5);
    PERFORM waljet.add_types($1, $2, counts_from);
    RETURN waljet.work_subject(declared.identity);
END
$$;

CREATE OR REPLACE FUNCTION waljet.add_consumer(
    name text, types text[], start text DEFAULT set_config('waljet.default_start', 'first', true),
    attempts integer DEFAULT 15
) RETURNS text
    LANGUAGE plpgsql VOLATILE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    RETURN waljet.add_consumer($1, $2, $3, $4, NULL);
END
$$;

CREATE OR REPLACE FUNCTION waljet.keep_declared_stream() RETURNS trigger
    LANGUAGE plpgsql VOLATILE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    declared record;
BEGIN
    SELECT stream, start_check INTO declared FROM waljet.consumer_declaration WHERE name = NEW.name;
    IF declared.stream <> NEW.stream THEN
        RAISE SQLSTATE 'WJ004' USING MESSAGE = format(
            'consumer "%s" names the stream "%s", not "%s"; it needs a dispatcher of waljet 0.3.0 or later',
            NEW.name, declared.stream, NEW.stream);
    END IF;
    -- A dispatcher of 0.7.0 does not know the pause, and would run all old events.
    IF declared.start_check IS NOT NULL THEN
        RAISE SQLSTATE 'WJ004' USING MESSAGE = format(
            'consumer "%s" is new, and may get old events; set the start option of its workers to first or new', NEW.name);
    END IF;
    RETURN NEW;
END
$$;

-- No program calls this form once the tables have the hashes of ids.
DROP FUNCTION IF EXISTS waljet.begin_event(integer, bigint, bigint, bigint, integer, bigint);

CREATE OR REPLACE FUNCTION waljet.consumers_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 18, '0.7.0' $$;
