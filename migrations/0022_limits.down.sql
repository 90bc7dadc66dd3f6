ALTER TABLE waljet.consumer_event
    DROP COLUMN event_type, DROP COLUMN published_at, DROP COLUMN retried_for,
    DROP COLUMN is_postponed, DROP COLUMN is_early, DROP COLUMN was_early_after_outage;
ALTER TABLE waljet.consumer_discarded
    DROP COLUMN event_type, DROP COLUMN published_at, DROP COLUMN retried_for,
    DROP COLUMN is_postponed, DROP COLUMN is_early, DROP COLUMN was_early_after_outage;
ALTER TABLE waljet.consumer_declaration DROP COLUMN paused_types, DROP COLUMN resumes, DROP COLUMN resumed_type;
ALTER TABLE waljet.consumer_dispatch DROP COLUMN report, DROP COLUMN handover, DROP COLUMN handover_at;

CREATE OR REPLACE FUNCTION waljet.consumers_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 5, '0.1.0' $$;
