-- Dead letters: events that can never be published as they are, and later events of the same ordering key, which wait. The relay
-- writes a dead letter before its event counts as done, and closes it when it is in the stream or was discarded. Operators use
-- `waljet dead-letters`. Nothing is written here as long as every event can be published.

CREATE SCHEMA IF NOT EXISTS waljet;

CREATE TABLE waljet.dead_letter (
    number          bigint      NOT NULL GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    slot            text        NOT NULL,
    state           text        NOT NULL CHECK (state IN ('dead', 'parked', 'retry', 'stored', 'discarded')),
    open            boolean     NOT NULL DEFAULT true,
    reason          text        NOT NULL,
    error           text        NOT NULL,
    attempts        bigint      NOT NULL,
    first_at        timestamptz NOT NULL,
    last_at         timestamptz NOT NULL,
    system_id       numeric(20) NOT NULL,
    timeline        bigint      NOT NULL,
    commit_lsn      pg_lsn      NOT NULL,
    ordinal         numeric(20) NOT NULL,
    commit_time     timestamptz NOT NULL,
    event_id        text,
    aggregate_type  text,
    aggregate_id    text,
    event_type      text,
    tenant_id       text,
    schema_version  text,
    headers         text,
    context         text,
    payload_bytes   bigint,
    payload_version integer     NOT NULL DEFAULT 0,
    subject         text,
    sent_after      numeric(20),
    stream_sequence numeric(20),
    history         jsonb       NOT NULL DEFAULT '[]',
    UNIQUE (slot, system_id, commit_lsn, ordinal, commit_time)
);

CREATE INDEX dead_letter_open ON waljet.dead_letter (slot, number) WHERE open;
CREATE INDEX dead_letter_asked ON waljet.dead_letter (slot, number) WHERE open AND state IN ('retry', 'discarded');

-- Stored in parts, so that a payload of any size needs little memory. The first version is the row's original payload.
CREATE TABLE waljet.dead_letter_payload (
    number  bigint  NOT NULL REFERENCES waljet.dead_letter ON DELETE CASCADE,
    version integer NOT NULL,
    part    integer NOT NULL,
    data    bytea   NOT NULL,
    PRIMARY KEY (number, version, part)
);

-- Only one relay at a time handles the dead letters of a slot. A relay that was frozen and replaced must not store any more.
CREATE TABLE waljet.dead_letter_relay (
    slot  text NOT NULL PRIMARY KEY,
    token text NOT NULL
);

-- Grants decide who may use them. Some databases turn this on for every new table, and then only its owner sees a row.
ALTER TABLE waljet.dead_letter DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.dead_letter_payload DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.dead_letter_relay DISABLE ROW LEVEL SECURITY;

COMMENT ON TABLE waljet.dead_letter IS 'Events that cannot be published, and those that wait behind them.';
COMMENT ON COLUMN waljet.dead_letter.number IS 'The letter''s number; letters of one slot are numbered in the order of their events.';
COMMENT ON COLUMN waljet.dead_letter.slot IS 'The replication slot whose relay set it aside.';
COMMENT ON COLUMN waljet.dead_letter.state IS 'dead and parked wait; retry is wanted by an operator; stored and discarded are settled.';
COMMENT ON COLUMN waljet.dead_letter.open IS 'Whether the relay still has to see to it.';
COMMENT ON COLUMN waljet.dead_letter.reason IS 'The code of the fault, as in docs/errors.md; of a parked event, that of the letter before it.';
COMMENT ON COLUMN waljet.dead_letter.error IS 'What was wrong, without a value of the row.';
COMMENT ON COLUMN waljet.dead_letter.attempts IS 'How often it was sent or tried again.';
COMMENT ON COLUMN waljet.dead_letter.commit_lsn IS 'Where its transaction was committed.';
COMMENT ON COLUMN waljet.dead_letter.ordinal IS 'Its place among the changes of the transaction.';
COMMENT ON COLUMN waljet.dead_letter.headers IS 'The row''s headers, a JSON object.';
COMMENT ON COLUMN waljet.dead_letter.context IS 'Its table, where events come from several, and further columns of the row.';
COMMENT ON COLUMN waljet.dead_letter.payload_bytes IS 'The size of the payload; NULL where that is NULL.';
COMMENT ON COLUMN waljet.dead_letter.subject IS 'A subject that an operator has set.';
COMMENT ON COLUMN waljet.dead_letter.sent_after IS 'A sequence that the stream had before it was sent.';
COMMENT ON COLUMN waljet.dead_letter.stream_sequence IS 'Where it is in the stream.';
COMMENT ON COLUMN waljet.dead_letter.history IS 'Who did what to it, when and why, and what was there before an edit.';
COMMENT ON TABLE waljet.dead_letter_payload IS 'The payloads of dead letters.';
COMMENT ON TABLE waljet.dead_letter_relay IS 'Which run of a relay stores the dead letters of a slot.';
