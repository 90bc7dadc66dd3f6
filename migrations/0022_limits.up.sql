-- What the dispatcher keeps about limits, pauses and the time of retries. Older programs ignore these columns.

ALTER TABLE waljet.consumer_event
    ADD COLUMN IF NOT EXISTS event_type bytea,
    ADD COLUMN IF NOT EXISTS published_at timestamptz,
    ADD COLUMN IF NOT EXISTS retried_for float8 NOT NULL DEFAULT 0,
    ADD COLUMN IF NOT EXISTS is_postponed boolean NOT NULL DEFAULT false,
    ADD COLUMN IF NOT EXISTS is_early boolean NOT NULL DEFAULT false,
    ADD COLUMN IF NOT EXISTS was_early_after_outage boolean NOT NULL DEFAULT false;
-- This table has the columns of waljet.consumer_event in the same order, because programs read both with one UNION.
-- The constraints have the names that LIKE gives them in PostgreSQL 18. Older programs add rows without these columns.
ALTER TABLE waljet.consumer_discarded
    ADD COLUMN IF NOT EXISTS event_type bytea,
    ADD COLUMN IF NOT EXISTS published_at timestamptz,
    ADD COLUMN IF NOT EXISTS retried_for float8
        CONSTRAINT consumer_event_retried_for_not_null NOT NULL DEFAULT 0,
    ADD COLUMN IF NOT EXISTS is_postponed boolean
        CONSTRAINT consumer_event_is_postponed_not_null NOT NULL DEFAULT false,
    ADD COLUMN IF NOT EXISTS is_early boolean
        CONSTRAINT consumer_event_is_early_not_null NOT NULL DEFAULT false,
    ADD COLUMN IF NOT EXISTS was_early_after_outage boolean
        CONSTRAINT consumer_event_was_early_after_outage_not_null NOT NULL DEFAULT false;

COMMENT ON COLUMN waljet.consumer_event.event_type IS 'Such as order.created, in UTF-8. NULL if an older program has stored the row.';
COMMENT ON COLUMN waljet.consumer_event.published_at IS 'When the stream stored the event. NULL if an older program has stored the row.';
COMMENT ON COLUMN waljet.consumer_event.retried_for IS 'How many seconds of retry_for the event has used.';
COMMENT ON COLUMN waljet.consumer_event.is_postponed IS 'The handler has chosen the time in due, with RetryLater.';
COMMENT ON COLUMN waljet.consumer_event.is_early IS 'The next try was brought forward, so it is no attempt.';
COMMENT ON COLUMN waljet.consumer_event.was_early_after_outage IS 'The end of an outage has brought a try forward, which it does only once.';

-- Monitoring reads the number and the age of the waiting events from this index, since there can be a million.
CREATE INDEX IF NOT EXISTS consumer_event_age ON waljet.consumer_event (consumer, coalesce(published_at, stored_at))
    WHERE NOT dead;
-- Finds the few events that have failed among the many that only wait for their turn.
CREATE INDEX IF NOT EXISTS consumer_event_failed ON waljet.consumer_event (consumer, key)
    WHERE dead OR attempts > 0 OR is_postponed OR reason IS NOT NULL;

-- The roles that watch consumers may read some columns. They get those from which the lag follows.
DO $$
DECLARE
    watcher text;
BEGIN
    FOR watcher IN
        SELECT DISTINCT CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END
        FROM pg_attribute c, aclexplode(c.attacl) a
        WHERE c.attrelid = 'waljet.consumer_event'::regclass AND c.attname IN ('dead', 'attempts')
            AND a.privilege_type = 'SELECT'
    LOOP
        EXECUTE format('GRANT SELECT (attempts, stored_at, published_at, is_postponed) ON waljet.consumer_event TO %s',
            watcher);
    END LOOP;
END
$$;

ALTER TABLE waljet.consumer_declaration
    ADD COLUMN IF NOT EXISTS paused_types text[] NOT NULL DEFAULT '{}',
    ADD COLUMN IF NOT EXISTS resumes integer NOT NULL DEFAULT 0,
    ADD COLUMN IF NOT EXISTS resumed_type text NOT NULL DEFAULT '*';

COMMENT ON COLUMN waljet.consumer_declaration.paused_types IS 'The types and patterns of waljet consumers pause. * is the whole consumer.';
COMMENT ON COLUMN waljet.consumer_declaration.resumes IS 'How often waljet consumers resume was run. The dispatcher acts when this changes.';
COMMENT ON COLUMN waljet.consumer_declaration.resumed_type IS 'The type or pattern of the last of those commands.';

ALTER TABLE waljet.consumer_dispatch
    ADD COLUMN IF NOT EXISTS report jsonb,
    ADD COLUMN IF NOT EXISTS handover jsonb,
    ADD COLUMN IF NOT EXISTS handover_at timestamptz;

COMMENT ON COLUMN waljet.consumer_dispatch.report IS 'The limits of the handlers, and why events wait, for waljet status.';
COMMENT ON COLUMN waljet.consumer_dispatch.handover IS 'The pauses and outages of the handlers, for the next dispatcher.';
COMMENT ON COLUMN waljet.consumer_dispatch.handover_at IS 'The time from which the pauses in handover count.';

CREATE OR REPLACE FUNCTION waljet.consumers_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 6, '0.1.0' $$;
