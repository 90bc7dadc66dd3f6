-- What a relay with postgres.source = "poll" needs, after 0003 and 0006. `waljet init --print` shows the rest: an index and a
-- trigger for each outbox table, and the first checkpoint.

ALTER TABLE waljet.checkpoint
    ADD COLUMN IF NOT EXISTS owner       text,
    ADD COLUMN IF NOT EXISTS owner_pid   integer,
    ADD COLUMN IF NOT EXISTS owner_epoch bigint,
    ADD COLUMN IF NOT EXISTS tables      regclass[],
    ADD COLUMN IF NOT EXISTS renewed_at  timestamptz;

-- A round is written before its events are published, and deleted when they are stored. So every relay gives an event the same
-- position, and everything that the round has seen is on disk.
CREATE TABLE IF NOT EXISTS waljet.round (
    slot     text        NOT NULL,
    lsn      pg_lsn      NOT NULL,
    found_at timestamptz NOT NULL,
    snapshot text        NOT NULL,
    counts   text        NOT NULL,
    PRIMARY KEY (slot, lsn)
);

-- Grants decide who may use it. Some databases turn this on for every new table, and then only its owner sees a row.
ALTER TABLE waljet.round DISABLE ROW LEVEL SECURITY;

-- The relay finds new rows by their transaction ids. A row that brings another id, such as a copy of an old row, would never be
-- found. The trigger calls this function only for such a row.
CREATE OR REPLACE FUNCTION waljet.correct_xid() RETURNS trigger LANGUAGE plpgsql SET search_path = pg_catalog AS $$
BEGIN
    RAISE WARNING 'column % of table % must contain the id of the inserting transaction, and was set to it [poll-xid]',
        TG_ARGV[0], TG_TABLE_NAME USING HINT = 'Leave this column out of the INSERT.';
    RETURN jsonb_populate_record(NEW, jsonb_build_object(TG_ARGV[0], pg_current_xact_id()::text));
END
$$;

COMMENT ON COLUMN waljet.checkpoint.owner IS 'The relay that polls; NULL if none does.';
COMMENT ON COLUMN waljet.checkpoint.owner_pid IS 'Its server process; NULL if a pooler gives it several.';
COMMENT ON COLUMN waljet.checkpoint.owner_epoch IS 'How often the owner has changed.';
COMMENT ON COLUMN waljet.checkpoint.renewed_at IS 'When the owner last renewed its lease.';
COMMENT ON COLUMN waljet.checkpoint.tables IS 'The polled tables. The snapshot says nothing about the rows of others.';
COMMENT ON TABLE waljet.round IS 'The rounds of a polling relay whose events are not confirmed yet.';
COMMENT ON COLUMN waljet.round.lsn IS 'The position that is confirmed when its events are stored.';
COMMENT ON COLUMN waljet.round.snapshot IS 'Its events are visible in this snapshot, and not in that of the round before.';
COMMENT ON COLUMN waljet.round.counts IS 'The number of its rows in each table, as OID:rows.';
