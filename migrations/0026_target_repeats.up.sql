-- Repeats of events hold back no other event, and a changed master key is noticed.

-- The target had finished the event before, and gets it again.
ALTER TABLE waljet.target_event ADD COLUMN IF NOT EXISTS is_repeat boolean NOT NULL DEFAULT false;

-- Identifies the master key from which receivers have their secrets. It is empty until a deliverer has started.
ALTER TABLE waljet.delivery ADD COLUMN IF NOT EXISTS key_fingerprint text NOT NULL DEFAULT '';

CREATE OR REPLACE FUNCTION waljet.webhooks_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 5, '0.1.0' $$;
