-- Webhooks. A service writes waljet.target, and reads the views waljet.target_status and waljet.target_delivery. All other tables belong
-- to `waljet deliver`. They have no foreign keys: a long transaction of the service must not block the deliverer.

CREATE SCHEMA IF NOT EXISTS waljet;

-- Not owned by the table, so that not even TRUNCATE ... RESTART IDENTITY gives a new target the events of an old one.
CREATE SEQUENCE waljet.target_id;

CREATE TABLE waljet.target (
    name           text    PRIMARY KEY
        CONSTRAINT name_has_1_to_200_printable_characters CHECK (name COLLATE "C" ~ '^[^[:cntrl:]]{1,200}$'),
    url            text
        CONSTRAINT url_is_http_and_has_at_most_2048_characters CHECK (url COLLATE "C" ~* '^[[:space:]]*https?://' AND length(url) <= 2048),
    events         text[]  NOT NULL DEFAULT '{*}'
        CONSTRAINT events_is_a_list_of_at_most_10000_characters CHECK (array_position(events, NULL) IS NULL AND length(events::text) <= 10000),
    tenant_id      text,                                 -- NULL: the events of all tenants
    "order"        text    NOT NULL DEFAULT 'aggregate' CONSTRAINT order_is_aggregate_or_none CHECK ("order" IN ('aggregate', 'none')),
    rate           text
        CONSTRAINT rate_is_a_number_per_s_m_or_h CHECK (rate COLLATE "C" ~ '^[1-9][0-9]{0,8}(/(s|m|min|h))?$'),
    concurrency    integer NOT NULL DEFAULT 10 CONSTRAINT concurrency_is_at_least_1 CHECK (concurrency >= 1),
    body           text    NOT NULL DEFAULT 'envelope' CONSTRAINT body_is_envelope_or_raw CHECK (body IN ('envelope', 'raw')),
    signature      text    NOT NULL DEFAULT 'hmac' CONSTRAINT signature_is_hmac_or_ed25519 CHECK (signature IN ('hmac', 'ed25519')),
    paused         boolean NOT NULL DEFAULT false,
    secret_version integer NOT NULL DEFAULT 1,
    -- A target of the configuration file. Only `paused` and `secret_version` of its row are used.
    configured     boolean NOT NULL DEFAULT false,
    CONSTRAINT url_is_required CHECK (configured = (url IS NULL)),

    -- A trigger sets these.
    id               bigint      NOT NULL UNIQUE CHECK (id > 0),
    created_at       timestamptz NOT NULL CHECK (created_at BETWEEN '1900-01-01' AND '9000-01-01'),
    created_lsn      pg_lsn      NOT NULL,
    start_after      bigint      NOT NULL,               -- none of its events is at or before this sequence of the stream
    previous_version integer,                            -- signs, too, for 24 hours after rotated_at
    rotated_at       timestamptz          CHECK (rotated_at BETWEEN '1900-01-01' AND '9000-01-01')
);

-- Who delivers, and up to where the stream was read. One row.
CREATE TABLE waljet.delivery (
    installation   uuid        PRIMARY KEY DEFAULT gen_random_uuid(),
    owner          text,
    token          uuid,                                 -- new at each takeover
    saves          bigint      NOT NULL DEFAULT 0,       -- shows the owner whether the database has lost one
    lease_until    timestamptz NOT NULL DEFAULT '-infinity',
    stream_created timestamptz,
    began_after    bigint      NOT NULL DEFAULT 0,
    head           bigint      NOT NULL DEFAULT 0,
    head_stored_at timestamptz
) WITH (fillfactor = 10);
CREATE UNIQUE INDEX delivery_has_one_row ON waljet.delivery ((true));

CREATE TABLE waljet.target_state (
    target            bigint      PRIMARY KEY,
    behind            jsonb,                             -- its own position, if it has events at or before the head that have no row
    filter            bigint      NOT NULL,
    blocked           boolean     NOT NULL,
    expired           bigint      NOT NULL,
    delivered         bigint      NOT NULL,
    failed            bigint      NOT NULL,
    failures_in_a_row bigint      NOT NULL,
    probes            bigint      NOT NULL,
    failing_since     timestamptz,
    not_before        timestamptz NOT NULL,
    last_success_at   timestamptz,
    last_failure_at   timestamptz,
    last_reason       text,
    last_status       integer,
    pause_cause       text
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
    history        bytea       NOT NULL DEFAULT ''
);
CREATE UNIQUE INDEX target_event_open ON waljet.target_event (target, sequence) WHERE state <> 'discarded';
CREATE INDEX target_event_to_copy ON waljet.target_event (number) WHERE state = 'dead' AND head IS NULL;
CREATE INDEX target_event_discarded ON waljet.target_event (changed_at) WHERE state = 'discarded';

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
    kind     text   NOT NULL CHECK (kind IN ('row', 'resume', 'resend', 'retry', 'discard')),
    sequence bigint NOT NULL DEFAULT 0
);

-- Grants decide who may use them. Some databases turn this on for every new table, and then only its owner sees a row.
ALTER TABLE waljet.target DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.delivery DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.target_state DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.target_event DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.target_recent DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.target_change DISABLE ROW LEVEL SECURITY;

CREATE FUNCTION waljet.complete_target() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    -- This fails for bytes that the deliverer could not read, which some encodings allow.
    PERFORM convert_to(NEW::text, 'UTF8');
    IF TG_OP = 'INSERT' THEN
        -- A row with an id comes from a backup.
        IF NEW.id IS NULL THEN
            NEW.id := nextval('waljet.target_id');
            NEW.created_at := clock_timestamp();
            NEW.created_lsn := pg_current_wal_insert_lsn();
            NEW.start_after := coalesce((SELECT head FROM waljet.delivery), 0);
        END IF;
        RETURN NEW;
    END IF;
    IF NEW.name <> OLD.name THEN
        RAISE check_violation USING MESSAGE = format('target "%s" cannot be renamed: its secret is derived from its name', OLD.name),
            HINT = 'Insert a new target, and delete this one when no events wait for it.';
    END IF;
    NEW.id := OLD.id;
    NEW.created_at := OLD.created_at;
    NEW.created_lsn := OLD.created_lsn;
    NEW.start_after := OLD.start_after;
    NEW.previous_version := CASE WHEN NEW.secret_version = OLD.secret_version THEN OLD.previous_version ELSE OLD.secret_version END;
    NEW.rotated_at := CASE WHEN NEW.secret_version = OLD.secret_version THEN OLD.rotated_at ELSE clock_timestamp() END;
    RETURN NEW;
END $$;

CREATE FUNCTION waljet.announce_target() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    IF TG_OP = 'TRUNCATE' THEN
        INSERT INTO waljet.target_change (target, kind) SELECT id, 'row' FROM waljet.target;
    ELSE
        INSERT INTO waljet.target_change (target, kind)
        VALUES (coalesce(NEW.id, OLD.id), CASE WHEN NOT NEW.paused AND (OLD.paused OR NEW.url <> OLD.url) THEN 'resume' ELSE 'row' END);
    END IF;
    RETURN NULL;
END $$;

REVOKE ALL ON FUNCTION waljet.complete_target(), waljet.announce_target() FROM PUBLIC;

CREATE TRIGGER complete BEFORE INSERT OR UPDATE ON waljet.target FOR EACH ROW EXECUTE FUNCTION waljet.complete_target();
CREATE TRIGGER announce AFTER INSERT OR UPDATE OR DELETE ON waljet.target FOR EACH ROW EXECUTE FUNCTION waljet.announce_target();
CREATE TRIGGER announce_all BEFORE TRUNCATE ON waljet.target EXECUTE FUNCTION waljet.announce_target();
-- Also with session_replication_role = replica, which tools for imports set.
ALTER TABLE waljet.target ENABLE ALWAYS TRIGGER complete, ENABLE ALWAYS TRIGGER announce, ENABLE ALWAYS TRIGGER announce_all;

CREATE VIEW waljet.target_status AS
SELECT t.name, t.tenant_id,
    CASE WHEN t.paused THEN 'paused' WHEN s.failures_in_a_row >= 5 THEN 'unhealthy' WHEN s.blocked THEN 'blocked'
        WHEN s.failures_in_a_row > 0 THEN 'failing' ELSE 'healthy' END AS state,
    s.pause_cause,
    coalesce(s.delivered, 0) AS delivered,
    coalesce(s.failed, 0) AS failed_attempts,
    coalesce((s.behind ->> 'events')::bigint, 0) + e.waiting AS waiting,
    e.dead_letters,
    coalesce(s.expired, 0) AS expired,
    least(CASE WHEN (s.behind ->> 'events')::bigint > 0 THEN (s.behind ->> 'since')::timestamptz END, e.since) AS waiting_since,
    CASE WHEN s.not_before > now() AND NOT t.paused THEN s.not_before END AS next_request_at,
    s.last_success_at, s.last_failure_at, s.last_reason, s.last_status
FROM waljet.target t LEFT JOIN waljet.target_state s ON s.target = t.id,
    LATERAL (SELECT count(*) FILTER (WHERE state <> 'dead') AS waiting, count(*) FILTER (WHERE state = 'dead') AS dead_letters,
            min(stored_at) FILTER (WHERE head IS NULL) AS since
        FROM waljet.target_event WHERE target = t.id AND state <> 'discarded') e;

CREATE VIEW waljet.target_delivery AS
SELECT t.name AS target, t.tenant_id, d.*
FROM waljet.target t, LATERAL (
    SELECT event_id, event_type, state, changed_at AS at, attempts, status, reason, due AS next_try_at
    FROM waljet.target_event WHERE target = t.id AND state <> 'discarded'
    UNION ALL
    SELECT event_id, event_type, 'delivered', at, attempts, status, NULL, NULL FROM waljet.target_recent WHERE target = t.id) d;
