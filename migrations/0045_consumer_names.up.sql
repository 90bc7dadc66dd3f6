-- A consumer can be renamed. Its former names remain aliases, so that old and new workers can run side by side.

-- A row for each name that a renamed consumer has or had. Only triggers write it, and only functions read it, so no role
-- needs a privilege for it.
CREATE TABLE IF NOT EXISTS waljet.consumer_alias (
    name         text COLLATE "C" PRIMARY KEY,
    present_name text COLLATE "C" NOT NULL,
    first_name   text COLLATE "C" NOT NULL
);
COMMENT ON TABLE waljet.consumer_alias IS 'All names of the consumers that were renamed.';
ALTER TABLE waljet.consumer_alias DISABLE ROW LEVEL SECURITY;

-- Returns the name for which an alias stands. Any other name is returned as it is.
CREATE OR REPLACE FUNCTION waljet.present_name(consumer text) RETURNS text
    LANGUAGE plpgsql STABLE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    RETURN coalesce((SELECT present_name FROM waljet.consumer_alias WHERE name = $1 COLLATE "C"), $1);
END
$$;

-- Returns the name under which waljet.inbox has the ids of a consumer. That is its first one, since moving millions of
-- rows would stop its workers.
CREATE OR REPLACE FUNCTION waljet.inbox_name(consumer text) RETURNS text
    LANGUAGE plpgsql STABLE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    RETURN coalesce((SELECT first_name FROM waljet.consumer_alias WHERE name = $1 COLLATE "C"), $1);
END
$$;
GRANT EXECUTE ON FUNCTION waljet.present_name, waljet.inbox_name TO PUBLIC;

-- Records a rename, forgets the names of a removed consumer, and raises WJ007 for a name that is taken. A consumer has a
-- row in waljet.consumer, in waljet.consumer_declaration, or in both, so this may run twice for one change.
CREATE OR REPLACE FUNCTION waljet.keep_aliases() RETURNS trigger
    LANGUAGE plpgsql VOLATILE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    original text COLLATE "C";
BEGIN
    IF TG_OP = 'DELETE' THEN
        original := waljet.inbox_name(OLD.name);
        DELETE FROM waljet.consumer_alias WHERE present_name = OLD.name
            AND NOT EXISTS (SELECT FROM waljet.consumer WHERE name = OLD.name)
            AND NOT EXISTS (SELECT FROM waljet.consumer_declaration WHERE name = OLD.name);
        -- An inbox outlasts its consumer, and protects the next one with that name.
        IF FOUND AND original <> OLD.name AND has_table_privilege(to_regclass('waljet.inbox_forgotten'), 'UPDATE') THEN
            UPDATE waljet.inbox SET consumer = OLD.name WHERE consumer = original;
            UPDATE waljet.inbox_forgotten SET consumer = OLD.name WHERE consumer = original;
        END IF;
        RETURN NULL;
    ELSIF TG_OP = 'INSERT' THEN
        -- This waits for a rename that has begun.
        PERFORM FROM waljet.consumer_declaration WHERE name = NEW.name FOR KEY SHARE;
    ELSIF NEW.name <> OLD.name THEN
        original := waljet.inbox_name(OLD.name);
        IF waljet.inbox_name(NEW.name) <> original AND has_table_privilege(to_regclass('waljet.inbox'), 'SELECT') THEN
            IF EXISTS (SELECT FROM waljet.inbox WHERE consumer = NEW.name) THEN
                RAISE SQLSTATE 'WJ007' USING MESSAGE = format('the inbox has ids of another consumer "%s"; if no service '
                    'needs them: DELETE FROM waljet.inbox WHERE consumer = %1$L', NEW.name);
            END IF;
        END IF;
        INSERT INTO waljet.consumer_alias VALUES (OLD.name, NEW.name, original), (NEW.name, NEW.name, original)
        ON CONFLICT DO NOTHING;
        UPDATE waljet.consumer_alias SET present_name = NEW.name WHERE first_name = original;
    END IF;
    -- A program that knows no aliases would add a second consumer, and repeat all effects.
    IF waljet.present_name(NEW.name) <> NEW.name THEN
        RAISE SQLSTATE 'WJ007' USING MESSAGE = format('consumer "%s" was renamed to "%s"; use that name',
            NEW.name, waljet.present_name(NEW.name));
    END IF;
    RETURN NULL;
END
$$;
REVOKE EXECUTE ON FUNCTION waljet.keep_aliases FROM PUBLIC;

CREATE OR REPLACE TRIGGER keep_aliases AFTER INSERT OR DELETE OR UPDATE OF name ON waljet.consumer
    FOR EACH ROW EXECUTE FUNCTION waljet.keep_aliases();
CREATE OR REPLACE TRIGGER keep_declared_aliases AFTER INSERT OR DELETE OR UPDATE OF name ON waljet.consumer_declaration
    FOR EACH ROW EXECUTE FUNCTION waljet.keep_aliases();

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
    invisible constant text := '([01].|7f|c2[89].|' || space || ')+';
    ends constant text := '^' || invisible || '|' || invisible || '$';
    twin text;
    judged record;
BEGIN
    IF wrong IS NOT NULL THEN
        RAISE invalid_parameter_value USING MESSAGE = 'waljet.add_consumer: ' || wrong;
    END IF;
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
    LANGUAGE sql IMMUTABLE AS $$ SELECT 15, '0.1.0' $$;

-- The new objects get the owner of the others.
DO $$
DECLARE
    owner constant regrole := (SELECT relowner FROM pg_class WHERE oid = 'waljet.consumer_declaration'::regclass);
BEGIN
    EXECUTE format('ALTER TABLE waljet.consumer_alias OWNER TO %s', owner);
    EXECUTE format('ALTER FUNCTION waljet.present_name OWNER TO %s', owner);
    EXECUTE format('ALTER FUNCTION waljet.inbox_name OWNER TO %s', owner);
    EXECUTE format('ALTER FUNCTION waljet.keep_aliases OWNER TO %s', owner);
END
$$;
