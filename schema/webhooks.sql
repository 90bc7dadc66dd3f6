-- Generated from migrations/ and schema/notes.txt. Do not edit: see schema/README.md.

-- Part webhooks: the targets, and what the deliverer knows about each.
--
-- A service writes waljet.target and waljet.public_event_type, and reads the views waljet.target_status and
-- waljet.target_delivery. All other tables belong to `waljet deliver`. They have no foreign keys: a long transaction of
-- the service must not block the deliverer.

CREATE SCHEMA IF NOT EXISTS waljet;

-- ==== Tables ====

-- Not owned by the table, so that not even TRUNCATE ... RESTART IDENTITY gives a new target the events of an old one.
CREATE SEQUENCE waljet.target_id;

-- A row for each endpoint that gets webhooks.
CREATE TABLE waljet.target (
    name             text        PRIMARY KEY
        CONSTRAINT name_has_1_to_200_printable_characters CHECK (name COLLATE "C" ~ '^[^[:cntrl:]]{1,200}$'),
    url              text
        CONSTRAINT url_is_http_and_has_at_most_2048_characters CHECK (url COLLATE "C" ~* '^[[:space:]]*https?://' AND length(url) <= 2048),
    events           text[]      NOT NULL DEFAULT '{*}'
        CONSTRAINT events_is_a_list_of_at_most_10000_characters CHECK (array_position(events, NULL) IS NULL AND length(events::text) <= 10000),
    tenant_id        text,  -- NULL: the events of all tenants
    "order"          text        NOT NULL DEFAULT 'aggregate' CONSTRAINT order_is_aggregate_or_none CHECK ("order" IN ('aggregate', 'none')),
    rate             text
        CONSTRAINT rate_is_a_number_per_s_m_or_h CHECK (rate COLLATE "C" ~ '^[1-9][0-9]{0,8}(/(s|m|min|h))?$'),
    concurrency      integer     NOT NULL DEFAULT 10 CONSTRAINT concurrency_is_at_least_1 CHECK (concurrency >= 1),
    body             text        NOT NULL DEFAULT 'envelope' CONSTRAINT body_is_envelope_or_raw CHECK (body IN ('envelope', 'raw')),
    signature        text        NOT NULL DEFAULT 'hmac' CONSTRAINT signature_is_hmac_or_ed25519 CHECK (signature IN ('hmac', 'ed25519')),
    paused           boolean     NOT NULL DEFAULT false,
    secret_version   integer     NOT NULL DEFAULT 1,
    -- A target of the configuration file. Only `paused` and `secret_version` of its row are used.
    configured       boolean     NOT NULL DEFAULT false,
    CONSTRAINT url_is_required CHECK (configured = (url IS NULL)),

    -- A trigger sets these.
    id               bigint      NOT NULL UNIQUE CHECK (id > 0),
    created_at       timestamptz NOT NULL CHECK (created_at BETWEEN '1900-01-01' AND '9000-01-01'),
    created_lsn      pg_lsn      NOT NULL,
    start_after      bigint      NOT NULL,  -- none of its events is at or before this sequence of the stream
    previous_version integer,  -- signs, too, for 24 hours after rotated_at
    rotated_at       timestamptz CHECK (rotated_at BETWEEN '1900-01-01' AND '9000-01-01'),

    final_statuses   integer[]
        CONSTRAINT final_statuses_are_from_400_to_599_without_410_and_429 CHECK (
            array_position(final_statuses, NULL) IS NULL AND cardinality(final_statuses) <= 200
            AND 400 <= ALL (final_statuses) AND 599 >= ALL (final_statuses) AND NOT final_statuses && '{410,429}'),
    schema_versions  integer[]   -- NULL: all versions
        CONSTRAINT schema_versions_is_a_list_of_at_most_100_numbers CHECK (
            array_position(schema_versions, NULL) IS NULL AND cardinality(schema_versions) <= 100),
    -- A trigger sets it. All transactions with a lower id had ended when the row was inserted.
    created_xmin     bigint,

    -- Encrypted with the master key and bound to the target's id. Only waljet can make a value that it accepts.
    credentials      text,

    private_types    boolean     NOT NULL DEFAULT false,  -- it also gets types that are not in waljet.public_event_type
    all_tenants      boolean     NOT NULL DEFAULT false,  -- if false, a NULL in tenant_id means events without a tenant
    pause_note       text  -- who has paused it on the status page, when and why
);

-- Who delivers, and up to where the stream was read. One row.
CREATE TABLE waljet.delivery (
    installation     uuid        PRIMARY KEY DEFAULT gen_random_uuid(),
    owner            text,
    token            uuid,  -- new at each takeover
    saves            bigint      NOT NULL DEFAULT 0,  -- shows the owner whether the database has lost one
    lease_until      timestamptz NOT NULL DEFAULT '-infinity',
    stream_created   timestamptz,
    began_after      bigint      NOT NULL DEFAULT 0,
    head             bigint      NOT NULL DEFAULT 0,
    head_stored_at   timestamptz,

    -- The last row of waljet.target_change whose effect is saved. It shows whether the database has lost one.
    applied          bigint      NOT NULL DEFAULT 0,

    -- Identifies the master key from which receivers have their secrets. It is empty until a deliverer has started.
    key_fingerprint  text        NOT NULL DEFAULT '',

    -- Identifies the event at head after a refill of the stream, which changes head_stored_at.
    head_fingerprint bigint      NOT NULL DEFAULT 0,

    -- The last gaps: when the deliverer continued, and which webhooks it had not sent by then.
    given_up         jsonb       NOT NULL DEFAULT '[]',

    -- The last position up to head that the journal covers. It names the head with which it was saved, since an older
    -- program moves only that.
    journaled        jsonb       NOT NULL DEFAULT '{}'
) WITH (fillfactor = 10);
CREATE UNIQUE INDEX delivery_has_one_row ON waljet.delivery ((true));

CREATE TABLE waljet.target_state (
    target              bigint      PRIMARY KEY,
    behind              jsonb,  -- its own position, if it has events at or before the head that have no row
    filter              bigint      NOT NULL,
    blocked             boolean     NOT NULL,
    expired             bigint      NOT NULL,
    delivered           bigint      NOT NULL,
    failed              bigint      NOT NULL,
    failures_in_a_row   bigint      NOT NULL,
    probes              bigint      NOT NULL,
    failing_since       timestamptz,
    not_before          timestamptz NOT NULL,
    last_success_at     timestamptz,
    last_failure_at     timestamptz,
    last_reason         text,
    last_status         integer,
    pause_cause         text,

    passed_over_tenants boolean     NOT NULL DEFAULT false  -- it has missed an event only for lack of a tenant
) WITH (fillfactor = 50);

-- Events that are being sent, have failed, or wait for an earlier one of their aggregate. Texts are ASCII, as in the message's headers.
CREATE TABLE waljet.target_event (
    number         bigint      GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    target         bigint      NOT NULL,
    sequence       bigint      NOT NULL,
    stored_at      timestamptz NOT NULL,
    key            text        NOT NULL,
    event_id       text        NOT NULL,
    event_type     text        NOT NULL,
    state          text        NOT NULL CHECK (state IN ('waiting', 'sending', 'retry', 'dead', 'discarded')),
    due            timestamptz,
    attempts       bigint      NOT NULL,
    counted        bigint      NOT NULL,
    delivered_then bigint,
    crashes        smallint    NOT NULL,
    reason         text,
    status         integer,
    was_dead       boolean     NOT NULL,
    changed_at     timestamptz NOT NULL DEFAULT now(),
    -- A dead letter gets a copy of its message, which does not expire and can be edited.
    head           bytea,
    payload        bytea,
    history        bytea       NOT NULL DEFAULT '',

    failing_ms     bigint      NOT NULL DEFAULT 0,  -- without the time in which its target was paused or down
    suspect        boolean     NOT NULL DEFAULT false,  -- it was being sent at a crash
    bytes          bigint,  -- the memory that a request needs for it

    -- The target had finished the event before, and gets it again.
    is_repeat      boolean     NOT NULL DEFAULT false
);
CREATE UNIQUE INDEX target_event_open ON waljet.target_event (target, sequence) WHERE state <> 'discarded';
CREATE INDEX target_event_to_copy ON waljet.target_event (number) WHERE state = 'dead' AND head IS NULL;
CREATE INDEX target_event_discarded ON waljet.target_event (changed_at) WHERE state = 'discarded';
CREATE INDEX target_event_failed ON waljet.target_event (number)
    WHERE reason IS NOT NULL AND head IS NULL AND state <> 'discarded';

-- The last deliveries of each target. A new one replaces the oldest.
CREATE TABLE waljet.target_recent (
    target     bigint,
    place      integer,
    event_id   text        NOT NULL,
    event_type text        NOT NULL,
    at         timestamptz NOT NULL,
    attempts   bigint      NOT NULL,
    status     integer,
    PRIMARY KEY (target, place)
) WITH (fillfactor = 70);

-- What the deliverer has not seen yet. It deletes a row in the transaction that stores the row's effect.
CREATE TABLE waljet.target_change (
    number   bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    target   bigint NOT NULL,
    kind     text   NOT NULL,
    sequence bigint NOT NULL DEFAULT 0,

    event    jsonb,
    CONSTRAINT target_change_kind_check CHECK (kind IN ('row', 'resume', 'resend', 'retry', 'discard', 'event'))
);

-- The targets that were deleted. A secret is derived from name and version, so the version has to outlive the row.
CREATE TABLE waljet.target_removed (
    name           text    PRIMARY KEY,
    secret_version integer NOT NULL,
    configured     boolean NOT NULL
);

-- Each target has one ring of rows for its successes and one for its failures, so that no success displaces a failure.
CREATE TABLE waljet.target_attempt (
    target     bigint      NOT NULL,
    number     bigint      NOT NULL,  -- counts the attempts of its ring
    at         timestamptz NOT NULL,
    sequence   bigint,
    latency_ms double      precision NOT NULL,
    attempt    integer     NOT NULL,
    place      smallint    NOT NULL,
    status     smallint,
    has_failed boolean     NOT NULL,
    reason     text,
    event_id   text        NOT NULL,
    event_type text        NOT NULL,
    key        text        NOT NULL,  -- as in waljet.target_event
    response   bytea,  -- the beginning of the answer, in UTF-8
    PRIMARY KEY (target, has_failed, place)
);
COMMENT ON TABLE waljet.target_attempt IS 'The last requests to each target, if waljet serve uses its built-in NATS server.';

-- The event types that targets may get. A pattern that matches nothing would end their wait, and drop their events.
CREATE TABLE waljet.public_event_type (
    pattern text PRIMARY KEY
        CONSTRAINT pattern_is_one_type_and_its_only_wildcard_is_a_star CHECK (
            length(pattern) BETWEEN 1 AND 1000
            AND pattern COLLATE "C" !~ '[[:cntrl:],;|{}]|^[ .]| $|^[^.]*[.]$|(^|[.])[>#%]([.]|$)')
);
COMMENT ON TABLE waljet.public_event_type IS 'The event types that webhook targets may get, such as order.*.';

-- Grants decide who may use the tables. Some databases turn this on for every new table, and then only its owner sees a
-- row.
ALTER TABLE waljet.target DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.delivery DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.target_state DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.target_event DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.target_recent DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.target_change DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.target_removed DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.target_attempt DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.public_event_type DISABLE ROW LEVEL SECURITY;

-- ==== Functions ====

-- Sets the columns of a target that no service may choose, and notes when its secret is replaced.
CREATE OR REPLACE FUNCTION waljet.complete_target() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    -- The publisher has completed the row.
    IF waljet.is_subscribed(TG_RELID) THEN
        RETURN NEW;
    END IF;
    -- This fails for bytes that the deliverer could not read, which some encodings allow.
    PERFORM convert_to(NEW::text, 'UTF8');
    IF TG_OP = 'INSERT' THEN
        -- A row with an id comes from a backup.
        IF NEW.id IS NULL THEN
            NEW.id := nextval('waljet.target_id');
            NEW.created_at := clock_timestamp();
            NEW.start_after := coalesce((SELECT head FROM waljet.delivery), 0);
            NEW.previous_version := NULL;
            NEW.rotated_at := NULL;
            BEGIN
                NEW.created_lsn := pg_current_wal_insert_lsn();
            EXCEPTION WHEN OTHERS THEN
                -- Some servers refuse this function. No event reaches the last position, so created_at alone decides.
                NEW.created_lsn := 'FFFFFFFF/FFFFFFFF';
            END;
        END IF;
        RETURN NEW;
    END IF;
    IF NEW.name <> OLD.name THEN
        RAISE check_violation USING
            MESSAGE = format('target "%s" cannot be renamed: its secret is derived from its name', OLD.name),
            HINT = 'Insert a new target, and delete this one when no events wait for it.';
    END IF;
    NEW.id := OLD.id;
    NEW.created_at := OLD.created_at;
    NEW.created_lsn := OLD.created_lsn;
    NEW.start_after := OLD.start_after;
    IF NEW.secret_version = OLD.secret_version THEN
        NEW.previous_version := OLD.previous_version;
        NEW.rotated_at := OLD.rotated_at;
    ELSE
        NEW.previous_version := OLD.secret_version;
        NEW.rotated_at := clock_timestamp();
    END IF;
    RETURN NEW;
END $$;

-- Tells the deliverer of each change of a target, with a row in waljet.target_change.
CREATE OR REPLACE FUNCTION waljet.announce_target() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    -- The publisher's announcement arrives, too. One of our own would take its number, and stop the subscription.
    IF waljet.is_subscribed('waljet.target_change') THEN
        RETURN NULL;
    ELSIF TG_OP = 'TRUNCATE' THEN
        INSERT INTO waljet.target_change (target, kind) SELECT id, 'row' FROM waljet.target;
    ELSE
        INSERT INTO waljet.target_change (target, kind) VALUES (coalesce(NEW.id, OLD.id),
            CASE WHEN NOT NEW.paused AND (OLD.paused OR NEW.url <> OLD.url) THEN 'resume' ELSE 'row' END);
    END IF;
    RETURN NULL;
END $$;

-- Whether this process applies a logical subscription that includes the table.
CREATE OR REPLACE FUNCTION waljet.is_subscribed(relation regclass) RETURNS boolean
    LANGUAGE plpgsql STABLE
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    IF current_setting('session_replication_role') <> 'replica' THEN
        RETURN false;
    END IF;
    RETURN EXISTS (SELECT FROM pg_stat_subscription WHERE pid = pg_backend_pid())
        AND EXISTS (SELECT FROM pg_subscription_rel WHERE srrelid = relation);
END $$;

-- Runs as the caller, and before the trigger "complete", since triggers run in the order of their names. A role that
-- may write the deliverer's tables is the operator's. Any other is a service's.
CREATE OR REPLACE FUNCTION waljet.authorize_target() RETURNS trigger
    LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    hint constant text := 'The operator changes it, in the configuration or with waljet targets.';
BEGIN
    IF has_table_privilege('waljet.delivery', 'UPDATE') THEN
        RETURN CASE WHEN TG_OP = 'DELETE' THEN OLD ELSE NEW END;
    ELSIF TG_OP = 'TRUNCATE' THEN
        IF row_security_active(TG_RELID) OR EXISTS (SELECT FROM waljet.target WHERE configured) THEN
            RAISE insufficient_privilege USING HINT = 'Use DELETE.',
                MESSAGE = format('role "%s" may not remove the targets of the configuration', current_user);
        END IF;
        RETURN NULL;
    ELSIF OLD.configured THEN
        -- No error: a statement for all of the service's targets still has to work.
        RAISE WARNING 'target "%" belongs to the configuration, and was not changed', OLD.name USING HINT = hint;
        RETURN NULL;
    ELSIF TG_OP = 'DELETE' THEN
        RETURN OLD;
    ELSIF NEW.configured THEN
        RAISE insufficient_privilege USING HINT = 'Give the target a url, and leave this column out.',
            MESSAGE = format('role "%s" may not set column configured of target "%s"', current_user, NEW.name);
    ELSIF TG_OP = 'INSERT' THEN
        -- Only the operator restores a backup. With the id of a deleted target, a new one would get its events.
        NEW.id := NULL;
    END IF;
    RETURN NEW;
END $$;

-- A view reads its tables as its owner, but runs its functions as the caller. This one keeps the caller's search_path,
-- on which a policy may rely.
CREATE OR REPLACE FUNCTION waljet.target_is_visible(target text) RETURNS boolean
    LANGUAGE plpgsql STABLE
AS $$
BEGIN
    RETURN EXISTS (SELECT FROM waljet.target t WHERE t.name OPERATOR(pg_catalog.=) $1);
END $$;

-- Keeps the secret version of a deleted target, so that a new target with its name gets another secret.
CREATE OR REPLACE FUNCTION waljet.remember_target() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    IF NOT waljet.is_subscribed('waljet.target_removed') THEN
        INSERT INTO waljet.target_removed AS r
        SELECT OLD.name, greatest(OLD.secret_version, OLD.previous_version), OLD.configured WHERE TG_OP = 'DELETE'
        UNION ALL
        SELECT name, greatest(secret_version, previous_version), configured FROM waljet.target WHERE TG_OP = 'TRUNCATE'
        ON CONFLICT (name) DO UPDATE
        SET secret_version = greatest(r.secret_version, excluded.secret_version), configured = excluded.configured;
    END IF;
    RETURN NULL;
END $$;

-- Runs after the trigger "authorize" and before "complete". So only a row from a backup has an id here.
CREATE OR REPLACE FUNCTION waljet.carry_over_target() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    IF waljet.is_subscribed(TG_RELID) THEN
        RETURN NEW;
    ELSIF TG_OP = 'UPDATE' THEN
        NEW.created_xmin := OLD.created_xmin;
        -- The deliverer has paused it because of the earlier URL.
        IF NEW.url <> OLD.url AND OLD.paused
            AND EXISTS (SELECT FROM waljet.target_state WHERE target = OLD.id AND pause_cause IS NOT NULL) THEN
            NEW.paused := false;
        END IF;
    ELSIF NEW.id IS NULL THEN
        NEW.created_xmin := pg_snapshot_xmin(pg_current_snapshot())::text;
        -- Waits for a transaction that is deleting this name.
        PERFORM FROM waljet.target WHERE name = NEW.name FOR KEY SHARE;
        -- A target that is still in the configuration gets a new row by itself, and its receiver would not know.
        NEW.secret_version := greatest(NEW.secret_version, (
            SELECT secret_version + CASE WHEN configured AND NEW.configured THEN 0 ELSE 1 END
            FROM waljet.target_removed WHERE name = NEW.name));
    END IF;
    RETURN NEW;
END $$;

-- Setting paused to false means "try now", also if it was false.
CREATE OR REPLACE FUNCTION waljet.resume_target() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    INSERT INTO waljet.target_change (target, kind) VALUES (NEW.id, 'resume');
    RETURN NULL;
END $$;

-- A commit is in the WAL before others can see it, so its events can reach the deliverer before its change of a
-- target. This lock is held from the start of the commit until it is visible. The deliverer tests it, and never waits.
CREATE OR REPLACE FUNCTION waljet.mark_target_commit() RETURNS trigger
    LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    PERFORM pg_advisory_xact_lock_shared(6075997274842942538);
    RETURN NULL;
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

CREATE OR REPLACE FUNCTION waljet.webhooks_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 11, '0.7.0' $$;

-- ==== Triggers ====

-- Triggers run in the order of their names. So before a row of waljet.target is written, "authorize" runs first, then
-- "carry_over", "check_values" and "complete".

-- It must not fire for a row that an upsert only proposes. Its name makes it fire before `announce`.
CREATE TRIGGER add_mark AFTER INSERT OR UPDATE ON waljet.target
    FOR EACH ROW WHEN (NOT NEW.configured AND NOT (NEW.private_types AND (NEW.all_tenants OR NEW.tenant_id IS NOT NULL)))
    EXECUTE FUNCTION waljet.mark_restricted_target();
CREATE TRIGGER announce AFTER INSERT OR UPDATE OR DELETE ON waljet.target FOR EACH ROW EXECUTE FUNCTION waljet.announce_target();
CREATE TRIGGER announce_all BEFORE TRUNCATE ON waljet.target EXECUTE FUNCTION waljet.announce_target();
CREATE TRIGGER announce_types AFTER INSERT OR UPDATE OR DELETE OR TRUNCATE ON waljet.public_event_type
    EXECUTE FUNCTION waljet.announce_public_types();
CREATE TRIGGER authorize BEFORE INSERT OR UPDATE OR DELETE ON waljet.target
    FOR EACH ROW EXECUTE FUNCTION waljet.authorize_target();
CREATE TRIGGER authorize_all BEFORE TRUNCATE ON waljet.target EXECUTE FUNCTION waljet.authorize_target();
CREATE TRIGGER carry_over BEFORE INSERT OR UPDATE ON waljet.target
    FOR EACH ROW EXECUTE FUNCTION waljet.carry_over_target();
CREATE TRIGGER check_values BEFORE INSERT OR UPDATE ON waljet.target
    FOR EACH ROW EXECUTE FUNCTION waljet.check_target();
CREATE TRIGGER complete BEFORE INSERT OR UPDATE ON waljet.target FOR EACH ROW EXECUTE FUNCTION waljet.complete_target();
CREATE TRIGGER forget_pause BEFORE UPDATE ON waljet.target
    FOR EACH ROW WHEN (NOT NEW.paused AND NEW.pause_note IS NOT NULL) EXECUTE FUNCTION waljet.forget_target_pause();
CREATE CONSTRAINT TRIGGER mark_commit AFTER INSERT ON waljet.target_change DEFERRABLE INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION waljet.mark_target_commit();
CREATE TRIGGER remember AFTER DELETE ON waljet.target FOR EACH ROW EXECUTE FUNCTION waljet.remember_target();
CREATE TRIGGER remember_all BEFORE TRUNCATE ON waljet.target EXECUTE FUNCTION waljet.remember_target();
CREATE TRIGGER resume AFTER UPDATE OF paused ON waljet.target
    FOR EACH ROW WHEN (NOT OLD.paused AND NOT NEW.paused) EXECUTE FUNCTION waljet.resume_target();
-- Also with session_replication_role = replica, which tools for imports set.
ALTER TABLE waljet.target ENABLE ALWAYS TRIGGER complete, ENABLE ALWAYS TRIGGER announce, ENABLE ALWAYS TRIGGER announce_all;
ALTER TABLE waljet.target
    ENABLE ALWAYS TRIGGER carry_over, ENABLE ALWAYS TRIGGER remember, ENABLE ALWAYS TRIGGER remember_all;
ALTER TABLE waljet.public_event_type ENABLE ALWAYS TRIGGER announce_types;
ALTER TABLE waljet.target ENABLE ALWAYS TRIGGER add_mark;

-- ==== Views ====

-- The state of each target. A failing event has a copy of its message, as a dead letter has, but it still waits.
--
-- Both views obey the row-level security of waljet.target. Without that, their reader needs no privilege on the table.
-- The barrier keeps a condition of the caller from seeing hidden rows.
CREATE OR REPLACE VIEW waljet.target_status WITH (security_barrier) AS
SELECT t.name, t.tenant_id,
    CASE WHEN t.paused THEN 'paused' WHEN s.failures_in_a_row >= 5 THEN 'unhealthy' WHEN s.blocked THEN 'blocked'
        WHEN s.failures_in_a_row > 0 THEN 'failing' ELSE 'healthy' END AS state,
    s.pause_cause,
    coalesce(s.delivered, 0) AS delivered,
    coalesce(s.failed, 0) AS failed_attempts,
    coalesce((s.behind ->> 'events')::bigint, 0) + e.waiting AS waiting,
    e.dead_letters,
    coalesce(s.expired, 0) AS expired,
    least(CASE WHEN (s.behind ->> 'events')::bigint > 0 THEN (s.behind ->> 'since')::timestamptz END, e.since)
        AS waiting_since,
    CASE WHEN s.not_before > now() AND NOT t.paused THEN s.not_before END AS next_request_at,
    s.last_success_at, s.last_failure_at, s.last_reason, s.last_status
FROM waljet.target t LEFT JOIN waljet.target_state s ON s.target = t.id,
    LATERAL (SELECT count(*) FILTER (WHERE state <> 'dead') AS waiting,
            count(*) FILTER (WHERE state = 'dead') AS dead_letters,
            min(stored_at) FILTER (WHERE head IS NULL OR NOT was_dead) AS since
        FROM waljet.target_event WHERE target = t.id AND state <> 'discarded') e
WHERE NOT row_security_active('waljet.target'::regclass) OR waljet.target_is_visible(t.name);

-- The open events and the last deliveries of each target.
CREATE OR REPLACE VIEW waljet.target_delivery WITH (security_barrier) AS
SELECT t.name AS target, t.tenant_id, d.*
FROM waljet.target t, LATERAL (
    SELECT event_id, event_type, state, changed_at AS at, attempts, status, reason, due AS next_try_at
    FROM waljet.target_event WHERE target = t.id AND state <> 'discarded'
    UNION ALL
    SELECT event_id, event_type, 'delivered', at, attempts, status, NULL, NULL
    FROM waljet.target_recent WHERE target = t.id) d
WHERE NOT row_security_active('waljet.target'::regclass) OR waljet.target_is_visible(t.name);

-- ==== Privileges ====

-- Only the triggers call their functions. Every role may call the other two, which some databases do not grant by
-- default.

REVOKE ALL ON FUNCTION waljet.complete_target(), waljet.announce_target() FROM PUBLIC;
REVOKE ALL ON FUNCTION waljet.authorize_target() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION waljet.target_is_visible(text), waljet.is_subscribed(regclass) TO PUBLIC;
REVOKE ALL ON FUNCTION waljet.remember_target(), waljet.carry_over_target(), waljet.resume_target(),
    waljet.mark_target_commit() FROM PUBLIC;
REVOKE ALL ON FUNCTION waljet.check_target() FROM PUBLIC;
REVOKE ALL ON FUNCTION waljet.announce_public_types(), waljet.mark_restricted_target(), waljet.forget_target_pause()
    FROM PUBLIC;

-- ==== Owners ====

-- The owner of a schema may replace its tables, and so choose the code that a SECURITY DEFINER function runs. If a role
-- with more privileges has created these objects, they go to the owner of the schema.
DO $$
DECLARE
    names constant name[] := '{announce_public_types, announce_target, authorize_target, carry_over_target,
        check_target, complete_target, delivery, forget_target_pause,
        is_subscribed, mark_restricted_target, mark_target_commit, public_event_type,
        remember_target, resume_target, target, target_attempt,
        target_change, target_delivery, target_event, target_id,
        target_is_visible, target_recent, target_removed, target_state,
        target_status, webhooks_version}';
    statement text;
BEGIN
    FOR statement IN
        SELECT format('ALTER %s %s OWNER TO %I', o.kind, o.name, heir.rolname)
        FROM (SELECT 'TABLE', oid::regclass::text, relowner, relnamespace FROM pg_class WHERE relname = ANY (names)
              UNION ALL
              SELECT 'FUNCTION', oid::regprocedure::text, proowner, pronamespace FROM pg_proc
              WHERE proname = ANY (names)
        ) AS o (kind, name, owner, namespace)
        JOIN pg_namespace n ON n.oid = o.namespace AND n.nspname = 'waljet' AND n.nspowner <> o.owner
        JOIN pg_roles heir ON heir.oid = n.nspowner AND NOT heir.rolsuper
        WHERE pg_has_role(o.owner, 'USAGE') AND pg_has_role(o.owner, heir.oid, 'USAGE')
    LOOP
        EXECUTE statement;
    END LOOP;
END
$$;
