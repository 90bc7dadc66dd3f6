-- A target can name final statuses and schema versions. A secret that was replaced never signs again, a new URL ends
-- the pause after a 410, and a change applies to the events that are committed with it.

-- A failing event now has a copy, too, but it still waits.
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

ALTER TABLE waljet.target
    ADD COLUMN final_statuses integer[]
        CONSTRAINT final_statuses_are_from_400_to_599_without_410_and_429 CHECK (
            array_position(final_statuses, NULL) IS NULL AND cardinality(final_statuses) <= 200
            AND 400 <= ALL (final_statuses) AND 599 >= ALL (final_statuses) AND NOT final_statuses && '{410,429}'),
    ADD COLUMN schema_versions integer[]                 -- NULL: all versions
        CONSTRAINT schema_versions_is_a_list_of_at_most_100_numbers CHECK (
            array_position(schema_versions, NULL) IS NULL AND cardinality(schema_versions) <= 100),
    -- A trigger sets it. All transactions with a lower id had ended when the row was inserted.
    ADD COLUMN created_xmin bigint;

-- The last row of waljet.target_change whose effect is saved. It shows whether the database has lost one.
ALTER TABLE waljet.delivery ADD COLUMN applied bigint NOT NULL DEFAULT 0;

ALTER TABLE waljet.target_event
    ADD COLUMN failing_ms bigint NOT NULL DEFAULT 0,     -- without the time in which its target was paused or down
    ADD COLUMN suspect boolean NOT NULL DEFAULT false,   -- it was being sent at a crash
    ADD COLUMN bytes bigint;                             -- the memory that a request needs for it
CREATE INDEX target_event_failed ON waljet.target_event (number)
    WHERE reason IS NOT NULL AND head IS NULL AND state <> 'discarded';

-- A secret is derived from name and version, so the version has to outlive the row.
CREATE TABLE waljet.target_removed (
    name           text    PRIMARY KEY,
    secret_version integer NOT NULL,
    configured     boolean NOT NULL
);
ALTER TABLE waljet.target_removed DISABLE ROW LEVEL SECURITY;

CREATE FUNCTION waljet.remember_target() RETURNS trigger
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
CREATE FUNCTION waljet.carry_over_target() RETURNS trigger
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
CREATE FUNCTION waljet.resume_target() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    INSERT INTO waljet.target_change (target, kind) VALUES (NEW.id, 'resume');
    RETURN NULL;
END $$;

-- A commit is in the WAL before others can see it, so its events can reach the deliverer before its change of a
-- target. This lock is held from the start of the commit until it is visible. The deliverer tests it, and never waits.
CREATE FUNCTION waljet.mark_target_commit() RETURNS trigger
    LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    PERFORM pg_advisory_xact_lock_shared(6075997274842942538);
    RETURN NULL;
END $$;

REVOKE ALL ON FUNCTION waljet.remember_target(), waljet.carry_over_target(), waljet.resume_target(),
    waljet.mark_target_commit() FROM PUBLIC;

CREATE TRIGGER carry_over BEFORE INSERT OR UPDATE ON waljet.target
    FOR EACH ROW EXECUTE FUNCTION waljet.carry_over_target();
CREATE TRIGGER remember AFTER DELETE ON waljet.target FOR EACH ROW EXECUTE FUNCTION waljet.remember_target();
CREATE TRIGGER remember_all BEFORE TRUNCATE ON waljet.target EXECUTE FUNCTION waljet.remember_target();
CREATE TRIGGER resume AFTER UPDATE OF paused ON waljet.target
    FOR EACH ROW WHEN (NOT OLD.paused AND NOT NEW.paused) EXECUTE FUNCTION waljet.resume_target();
ALTER TABLE waljet.target
    ENABLE ALWAYS TRIGGER carry_over, ENABLE ALWAYS TRIGGER remember, ENABLE ALWAYS TRIGGER remember_all;
CREATE CONSTRAINT TRIGGER mark_commit AFTER INSERT ON waljet.target_change DEFERRABLE INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION waljet.mark_target_commit();

CREATE OR REPLACE FUNCTION waljet.webhooks_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 3, '0.1.0' $$;

-- The new objects go to the owner of the others, so that no function runs with more privileges than that role has.
DO $$
DECLARE
    heir constant regrole := (SELECT relowner FROM pg_class WHERE oid = 'waljet.target'::regclass);
    object text;
BEGIN
    FOREACH object IN ARRAY ARRAY['TABLE waljet.target_removed', 'FUNCTION waljet.remember_target',
        'FUNCTION waljet.carry_over_target', 'FUNCTION waljet.resume_target', 'FUNCTION waljet.mark_target_commit']
    LOOP
        EXECUTE format('ALTER %s OWNER TO %s', object, heir);
    END LOOP;
END
$$;
