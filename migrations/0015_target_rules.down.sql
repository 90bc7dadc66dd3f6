-- Targets lose their final statuses and schema versions, and a name that is added again has its first secret.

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

DROP FUNCTION waljet.remember_target(), waljet.carry_over_target(), waljet.resume_target(),
    waljet.mark_target_commit() CASCADE;
DROP TABLE waljet.target_removed;
DROP INDEX waljet.target_event_failed;
ALTER TABLE waljet.target DROP COLUMN final_statuses, DROP COLUMN schema_versions, DROP COLUMN created_xmin;
ALTER TABLE waljet.delivery DROP COLUMN applied;
ALTER TABLE waljet.target_event DROP COLUMN failing_ms, DROP COLUMN suspect, DROP COLUMN bytes;

CREATE OR REPLACE FUNCTION waljet.webhooks_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 2, '0.1.0' $$;
