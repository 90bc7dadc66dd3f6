-- The service can change the operator's targets again, and the views ignore row-level security.

CREATE OR REPLACE FUNCTION waljet.complete_target() RETURNS trigger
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

CREATE OR REPLACE FUNCTION waljet.announce_target() RETURNS trigger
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

CREATE OR REPLACE VIEW waljet.target_status AS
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

CREATE OR REPLACE VIEW waljet.target_delivery AS
SELECT t.name AS target, t.tenant_id, d.*
FROM waljet.target t, LATERAL (
    SELECT event_id, event_type, state, changed_at AS at, attempts, status, reason, due AS next_try_at
    FROM waljet.target_event WHERE target = t.id AND state <> 'discarded'
    UNION ALL
    SELECT event_id, event_type, 'delivered', at, attempts, status, NULL, NULL FROM waljet.target_recent WHERE target = t.id) d;

DROP TRIGGER authorize ON waljet.target;
DROP TRIGGER authorize_all ON waljet.target;
DROP FUNCTION waljet.authorize_target(), waljet.target_is_visible(text), waljet.is_subscribed(regclass),
    waljet.webhooks_version();
