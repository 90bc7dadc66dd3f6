-- The deliverer keeps its place if a restore gives the newest events other sequences.

-- The last position up to head that the journal covers. It names the head with which it was saved, since an older
-- program moves only that.
ALTER TABLE waljet.delivery ADD COLUMN IF NOT EXISTS journaled jsonb NOT NULL DEFAULT '{}';

CREATE OR REPLACE FUNCTION waljet.webhooks_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 9, '0.1.0' $$;
