-- A real type can have a space or a comma, so a target with such a type gets a warning, and is not refused.

-- A trigger and not constraints, so that a row from before these checks can still be paused, and restored. It runs
-- after "authorize" and before "complete", since triggers run in the order of their names.
CREATE OR REPLACE FUNCTION waljet.check_target() RETURNS trigger
    LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    -- What people copy together with a URL: spaces of all widths, soft hyphens, marks of direction and byte order.
    -- In UTF-8 as hexadecimal digits, since the database's encoding may lack these characters.
    blanks constant text := '(?:0[9a-d]|20|c2(?:85|a0|ad)|e280(?:8[0-9a-f]|a[89a-f])|e281(?:9f|a0)|e38080|efbbbf)*';
    -- The same for the rules of patterns: a control character, and a space of any width.
    control constant text := '^(..)*([01].|7f|c2[89])';
    space constant text := '(20|c2a0|e19a80|e2808[0-9ab]|e280a[89f]|e2819f|e38080|efbbbf)';
    judged record;
    digits text COLLATE "C";
    parts text[];
    host text COLLATE "C";
    port text COLLATE "C";
    number integer;
    expected text;
BEGIN
    IF TG_OP = 'INSERT' THEN
        -- A row with an id comes from a backup. Any other may be a copy of a row, whose credentials stay there.
        IF NEW.id IS NOT NULL THEN
            RETURN NEW;
        END IF;
        NEW.credentials := NULL;
    END IF;
    -- Patterns in the style of other systems would match no event. One that the target has already may stay. The
    -- constraint of the table refuses a list that is too long.
    IF NEW.events IS DISTINCT FROM OLD.events AND length(NEW.events::text) <= 10000 THEN
        FOR judged IN
            SELECT given, CASE
                WHEN given = '' THEN 'is empty; write a type such as order.created, or * for all types'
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
            FROM unnest(NEW.events COLLATE "C") given, encode(convert_to(given, 'UTF8'), 'hex') hex
            WHERE (given = ANY (OLD.events)) IS NOT TRUE
        LOOP
            IF judged.refusal IS NOT NULL THEN
                RAISE check_violation USING COLUMN = 'events', CONSTRAINT = 'events_can_match_a_type',
                    MESSAGE = format('events of target "%s": the type %s %s',
                        left(NEW.name, 200), to_json(left(judged.given, 300)), judged.refusal);
            ELSIF judged.warning IS NOT NULL THEN
                RAISE WARNING 'events of target "%": the type % %',
                    left(NEW.name, 200), to_json(left(judged.given, 300)), judged.warning;
            END IF;
        END LOOP;
    END IF;
    IF length(NEW.tenant_id) > 1000 AND NEW.tenant_id IS DISTINCT FROM OLD.tenant_id THEN
        RAISE check_violation USING COLUMN = 'tenant_id', CONSTRAINT = 'tenant_id_has_at_most_1000_characters',
            MESSAGE = format('tenant_id of target "%s": expected at most 1000 characters', left(NEW.name, 200));
    ELSIF length(NEW.credentials) > 32768 THEN
        RAISE check_violation USING COLUMN = 'credentials', CONSTRAINT = 'credentials_have_at_most_32_kib',
            MESSAGE = format('credentials of target "%s": expected at most 32 KiB', left(NEW.name, 200));
    ELSIF NEW.url IS NULL OR NEW.url = OLD.url OR length(NEW.url) > 2048 THEN
        -- The constraints of the table refuse a URL that is missing or too long.
        RETURN NEW;
    END IF;

    digits := encode(convert_to(NEW.url, 'UTF8'), 'hex');
    digits := substring(regexp_replace(digits, '^' || blanks, '') FROM '^((?:..)*?)' || blanks || '$');
    NEW.url := convert_from(decode(digits, 'hex'), 'UTF8');

    -- Only what no setting of the deliverer can allow is refused here. A constraint refuses other schemes.
    parts := regexp_match(NEW.url COLLATE "C", '^https?://([^/\\?#]*@)?(\[[^]/]*\]|[^:/\\?#]*)([^/\\?#]*)', 'i');
    host := parts[2];
    port := parts[3];
    IF parts[1] IS NOT NULL THEN
        expected := 'a URL without user and password';
    ELSIF host LIKE '[%]' THEN
        BEGIN
            IF family(btrim(host, '[]')::inet) = 4 THEN
                RAISE invalid_text_representation;
            END IF;
        EXCEPTION WHEN invalid_text_representation THEN
            expected := 'an IPv6 address between the brackets';
        END;
    ELSIF host ~ '^$|^\.|\.\.|[][\x01-\x20\x7f"<>^`{|}]|%(?![2-9a-fA-F][0-9a-fA-F])|%20|[[:alnum:]-]{64}'
        OR encode(convert_to(host, 'UTF8'), 'hex') ~ '^(..)*(c2a0|e2808[0-9a]|e280af|e38080)'
    THEN
        expected := 'the name or the address of a host, without blanks';
    ELSIF host ~ '^([0-9]+\.){3,}[0-9]+\.?$' AND host !~ '^((0[0-7]*|1?[0-9]?[0-9]|2[0-4][0-9]|25[0-5])(\.|$)){4}$' THEN
        expected := 'an IPv4 address of four numbers up to 255';
    END IF;
    IF expected IS NULL AND port NOT IN ('', ':') THEN
        number := coalesce(substring(port FROM '^:0*([0-9]{1,5})$')::integer, 0);
        IF number NOT IN (80, 443) AND number NOT BETWEEN 1024 AND 65535 THEN
            expected := 'port 443, 80, or one from 1024 to 65535';
        END IF;
    END IF;
    -- The message does not repeat the URL: for many services, its path is the password.
    IF expected IS NOT NULL THEN
        RAISE check_violation USING COLUMN = 'url', CONSTRAINT = 'url_can_be_requested',
            MESSAGE = format('url of target "%s": expected %s', left(NEW.name, 200), expected);
    END IF;
    RETURN NEW;
END $$;

CREATE OR REPLACE FUNCTION waljet.webhooks_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 8, '0.1.0' $$;
