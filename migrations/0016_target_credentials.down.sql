-- Targets lose their credentials, and sign with derived secrets again. Resends of single events are forgotten.

DROP TRIGGER check_values ON waljet.target;
DROP FUNCTION waljet.check_target();
ALTER TABLE waljet.target DROP COLUMN credentials;

DELETE FROM waljet.target_change WHERE kind = 'event';
ALTER TABLE waljet.target_change DROP COLUMN event, DROP CONSTRAINT target_change_kind_check,
    ADD CONSTRAINT target_change_kind_check CHECK (kind IN ('row', 'resume', 'resend', 'retry', 'discard'));

CREATE OR REPLACE FUNCTION waljet.webhooks_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 3, '0.1.0' $$;
