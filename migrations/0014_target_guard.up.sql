-- Keeps the targets of the configuration from the service, and lets the views obey row-level security. The triggers now
-- work in a logical subscriber, and on servers that do not tell their position in the WAL.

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

-- A view reads its tables as its owner, but runs its functions as the caller. This one keeps the caller's search_path,
-- on which a policy may rely.
CREATE OR REPLACE FUNCTION waljet.target_is_visible(target text) RETURNS boolean
    LANGUAGE plpgsql STABLE
AS $$
BEGIN
    RETURN EXISTS (SELECT FROM waljet.target t WHERE t.name OPERATOR(pg_catalog.=) $1);
END $$;

REVOKE ALL ON FUNCTION waljet.authorize_target() FROM PUBLIC;
-- Some databases do not grant this by default.
GRANT EXECUTE ON FUNCTION waljet.target_is_visible(text), waljet.is_subscribed(regclass) TO PUBLIC;

-- Without row-level security, a reader of the views needs no privilege on the table. The barrier keeps a condition of
-- the caller from seeing hidden rows.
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
            count(*) FILTER (WHERE state = 'dead') AS dead_letters, min(stored_at) FILTER (WHERE head IS NULL) AS since
        FROM waljet.target_event WHERE target = t.id AND state <> 'discarded') e
WHERE NOT row_security_active('waljet.target'::regclass) OR waljet.target_is_visible(t.name);

CREATE OR REPLACE VIEW waljet.target_delivery WITH (security_barrier) AS
SELECT t.name AS target, t.tenant_id, d.*
FROM waljet.target t, LATERAL (
    SELECT event_id, event_type, state, changed_at AS at, attempts, status, reason, due AS next_try_at
    FROM waljet.target_event WHERE target = t.id AND state <> 'discarded'
    UNION ALL
    SELECT event_id, event_type, 'delivered', at, attempts, status, NULL, NULL
    FROM waljet.target_recent WHERE target = t.id) d
WHERE NOT row_security_active('waljet.target'::regclass) OR waljet.target_is_visible(t.name);

CREATE OR REPLACE TRIGGER authorize BEFORE INSERT OR UPDATE OR DELETE ON waljet.target
    FOR EACH ROW EXECUTE FUNCTION waljet.authorize_target();
CREATE OR REPLACE TRIGGER authorize_all BEFORE TRUNCATE ON waljet.target EXECUTE FUNCTION waljet.authorize_target();

CREATE OR REPLACE FUNCTION waljet.webhooks_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 2, '0.1.0' $$;

-- The owner of a schema may replace its tables, and so choose the code that a SECURITY DEFINER function runs. If these
-- objects were created by a role with more privileges, they now go to the owner of the schema.
DO $$
DECLARE
    names constant text := '^(delivery|webhooks_version|is_subscribed|(authorize|complete|announce)_target|'
        'target(_(id|state|event|recent|change|status|delivery|is_visible))?)$';
    statement text;
BEGIN
    FOR statement IN
        SELECT format('ALTER %s %s OWNER TO %I', o.kind, o.name, heir.rolname)
        FROM (SELECT 'TABLE', oid::regclass::text, relowner, relnamespace FROM pg_class
              WHERE relname ~ names AND relkind IN ('r', 'v', 'S')
              UNION ALL
              SELECT 'FUNCTION', oid::regprocedure::text, proowner, pronamespace FROM pg_proc WHERE proname ~ names
        ) AS o (kind, name, owner, namespace)
        JOIN pg_namespace n ON n.oid = o.namespace AND n.nspname = 'waljet' AND n.nspowner <> o.owner
        JOIN pg_roles heir ON heir.oid = n.nspowner AND NOT heir.rolsuper
        WHERE pg_has_role(o.owner, 'USAGE') AND pg_has_role(o.owner, heir.oid, 'USAGE')
    LOOP
        EXECUTE statement;
    END LOOP;
END
$$;
