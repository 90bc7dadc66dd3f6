-- A target gets only public event types, and only its own tenant's events, unless its row says otherwise.

-- Existing targets keep what they have meant, and the defaults change below.

ALTER TABLE waljet.target
    ADD COLUMN private_types boolean NOT NULL DEFAULT true,  -- it also gets types that are not in waljet.public_event_type
    ADD COLUMN all_tenants boolean NOT NULL DEFAULT true,  -- if false, a NULL in tenant_id means events without a tenant
    ADD COLUMN pause_note text;  -- who has paused it on the status page, when and why

-- This changes nothing that a target gets, and on a logical subscriber an announcement would take the publisher's number.
DO $$
BEGIN
    EXECUTE 'ALTER TABLE waljet.target DISABLE TRIGGER announce';
    UPDATE waljet.target SET all_tenants = false WHERE tenant_id IS NOT NULL;
    EXECUTE 'ALTER TABLE waljet.target ENABLE ALWAYS TRIGGER announce';
END
$$;
ALTER TABLE waljet.target ALTER COLUMN private_types SET DEFAULT false, ALTER COLUMN all_tenants SET DEFAULT false;

ALTER TABLE waljet.target_state
    ADD COLUMN passed_over_tenants boolean NOT NULL DEFAULT false;  -- it has missed an event only for lack of a tenant

-- The event types that targets may get. A pattern that matches nothing would end their wait, and drop their events.
CREATE TABLE waljet.public_event_type (
    pattern text PRIMARY KEY
        CONSTRAINT pattern_is_one_type_and_its_only_wildcard_is_a_star CHECK (
            length(pattern) BETWEEN 1 AND 1000
            AND pattern COLLATE "C" !~ '[[:cntrl:],;|{}]|^[ .]| $|^[^.]*[.]$|(^|[.])[>#%]([.]|$)')
);
COMMENT ON TABLE waljet.public_event_type IS 'The event types that webhook targets may get, such as order.*.';
ALTER TABLE waljet.public_event_type DISABLE ROW LEVEL SECURITY;

-- Tells the deliverer to read the public types again. No target has the id 0.
CREATE OR REPLACE FUNCTION waljet.announce_public_types() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    IF NOT waljet.is_subscribed('waljet.target_change') THEN
        INSERT INTO waljet.target_change (target, kind) VALUES (0, 'row');
    END IF;
    RETURN NULL;
END $$;

-- Keeps release 0.7.0 away from the first restricted target, to which it would send everything.
--
-- That release looks for the mark only when it connects. It connects again when it reads a change of a target that does
-- not exist, so such a change precedes the target's own.
CREATE OR REPLACE FUNCTION waljet.mark_restricted_target() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    IF to_regprocedure('waljet.webhooks_uses_restricted_targets()') IS NULL THEN
        BEGIN
            CREATE FUNCTION waljet.webhooks_uses_restricted_targets() RETURNS text LANGUAGE sql AS 'SELECT ''0.8.0''';
        EXCEPTION WHEN unique_violation OR duplicate_function THEN
            -- Another transaction was first.
            RETURN NEW;
        END;
        IF NOT waljet.is_subscribed('waljet.target_change') THEN
            INSERT INTO waljet.target_change (target, kind) VALUES (0, 'row');
        END IF;
    END IF;
    RETURN NEW;
END $$;

-- A note belongs to one pause.
CREATE OR REPLACE FUNCTION waljet.forget_target_pause() RETURNS trigger
    LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    NEW.pause_note := NULL;
    RETURN NEW;
END $$;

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
                WHEN hex COLLATE "C" ~ ('^' || space || '|' || space || '$') THEN
                    'begins or ends with a space; remove that character'
                WHEN given ~ '^[^<]*([,;|]|[.][^<]* [^<]*[.])' THEN 'has several types in one text; name each type by '
                    'itself; if one type really has the separator, write * in its place'
            END AS refusal
            FROM unnest(NEW.events COLLATE "C") given, encode(convert_to(given, 'UTF8'), 'hex') hex
            WHERE (given = ANY (OLD.events)) IS NOT TRUE
        LOOP
            IF judged.refusal IS NOT NULL THEN
                RAISE check_violation USING COLUMN = 'events', CONSTRAINT = 'events_can_match_a_type',
                    MESSAGE = format('events of target "%s": the type %s %s',
                        left(NEW.name, 200), to_json(left(judged.given, 300)), judged.refusal);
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
    LANGUAGE sql IMMUTABLE AS $$ SELECT 11, '0.7.0' $$;

CREATE TRIGGER announce_types AFTER INSERT OR UPDATE OR DELETE OR TRUNCATE ON waljet.public_event_type
    EXECUTE FUNCTION waljet.announce_public_types();
CREATE TRIGGER forget_pause BEFORE UPDATE ON waljet.target
    FOR EACH ROW WHEN (NOT NEW.paused AND NEW.pause_note IS NOT NULL) EXECUTE FUNCTION waljet.forget_target_pause();
-- It must not fire for a row that an upsert only proposes. Its name makes it fire before `announce`.
CREATE TRIGGER add_mark AFTER INSERT OR UPDATE ON waljet.target
    FOR EACH ROW WHEN (NOT NEW.configured AND NOT (NEW.private_types AND (NEW.all_tenants OR NEW.tenant_id IS NOT NULL)))
    EXECUTE FUNCTION waljet.mark_restricted_target();
ALTER TABLE waljet.public_event_type ENABLE ALWAYS TRIGGER announce_types;
ALTER TABLE waljet.target ENABLE ALWAYS TRIGGER add_mark;

REVOKE ALL ON FUNCTION waljet.announce_public_types(), waljet.mark_restricted_target(), waljet.forget_target_pause()
    FROM PUBLIC;

-- The new objects get the owner of the others. Whoever reads the targets may read the list, and whoever adds targets
-- may change it as far as they may change those.
DO $$
DECLARE
    owner constant regrole := (SELECT relowner FROM pg_class WHERE oid = 'waljet.target'::regclass);
    statement text;
BEGIN
    EXECUTE format('ALTER TABLE waljet.public_event_type OWNER TO %s', owner);
    FOREACH statement IN ARRAY '{announce_public_types, mark_restricted_target, forget_target_pause}'::text[] LOOP
        EXECUTE format('ALTER FUNCTION waljet.%s() OWNER TO %s', statement, owner);
    END LOOP;
    FOR statement IN
        SELECT format('GRANT %s ON waljet.public_event_type TO %s', a.privilege_type,
            coalesce(nullif(a.grantee, 0)::regrole::text, 'PUBLIC'))
        FROM pg_class c, aclexplode(c.relacl) a
        WHERE c.oid = 'waljet.target'::regclass AND a.grantee <> c.relowner
            AND (a.privilege_type = 'SELECT' OR a.privilege_type IN ('INSERT', 'UPDATE', 'DELETE') AND a.grantee IN (
                SELECT grantee FROM aclexplode(c.relacl) WHERE privilege_type = 'INSERT' AND grantee <> 0))
        UNION ALL
        SELECT format('GRANT UPDATE (pause_note) ON waljet.target TO %s', a.grantee::regrole)
        FROM pg_attribute, aclexplode(attacl) a
        WHERE attrelid = 'waljet.target'::regclass AND attname = 'paused' AND a.privilege_type = 'UPDATE'
            AND a.grantee <> 0
    LOOP
        EXECUTE statement;
    END LOOP;
END
$$;
