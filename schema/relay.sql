-- Generated from migrations/ and schema/notes.txt. Do not edit: see schema/README.md.

-- Part relay: the checkpoint, the dead letters, the rounds of polling, and events without a table.
--
-- `waljet init` creates only those of these objects that the configuration needs. It also puts the configured prefix
-- into waljet.message_prefix. For polling, it adds an index and a trigger to each outbox table: see `waljet init
-- --print`.

CREATE SCHEMA IF NOT EXISTS waljet;

-- ==== Tables ====

CREATE SEQUENCE waljet.commit_number;

-- The stored checkpoint, one row for each slot. The relay writes it before it confirms a position to the server. So a
-- slot that is past the checkpoint was moved, or dropped and created again, by somebody else. There is at most one
-- write for each `checkpoint.interval`, and none while nothing happens.
--
-- A stream that lost its latest messages in a power failure may have used their sequences again; stream_event detects
-- that. The columns from owner to partitions are for a relay that polls.
CREATE TABLE waljet.checkpoint (
    slot            text        NOT NULL PRIMARY KEY,
    system_id       numeric(20) NOT NULL,
    timeline        bigint      NOT NULL,
    publication     text,
    confirmed_lsn   pg_lsn      NOT NULL,
    stream          text,
    stream_created  text,
    stream_sequence numeric(20),
    snapshot        text,
    snapshot_after  pg_lsn,
    gap             text,
    updated_at      timestamptz NOT NULL DEFAULT now(),

    stream_event    text,

    owner           text,
    owner_pid       integer,
    owner_epoch     bigint,
    tables          regclass[],
    renewed_at      timestamptz,

    partitions      regclass[],

    low_watermark   text
) WITH (fillfactor = 10);
COMMENT ON TABLE waljet.checkpoint IS 'How far the relay of each slot has stored everything; written before the slot is moved.';
COMMENT ON COLUMN waljet.checkpoint.slot IS 'The replication slot.';
COMMENT ON COLUMN waljet.checkpoint.system_id IS 'The cluster that the position belongs to.';
COMMENT ON COLUMN waljet.checkpoint.timeline IS 'Its timeline at that time.';
COMMENT ON COLUMN waljet.checkpoint.confirmed_lsn IS 'Everything committed before it is stored in the stream.';
COMMENT ON COLUMN waljet.checkpoint.stream IS 'The JetStream stream.';
COMMENT ON COLUMN waljet.checkpoint.stream_created IS 'When the stream was created, as the broker writes it.';
COMMENT ON COLUMN waljet.checkpoint.stream_sequence IS 'A sequence that the stream had reached.';
COMMENT ON COLUMN waljet.checkpoint.snapshot IS 'What is visible in it is stored; what is not may not be.';
COMMENT ON COLUMN waljet.checkpoint.snapshot_after IS 'The commits of all that is not visible in it are past this position.';
COMMENT ON COLUMN waljet.checkpoint.publication IS 'What decided which rows were sent; when it changes, rows may have been skipped.';
COMMENT ON COLUMN waljet.checkpoint.gap IS 'A gap that was found and is not accepted yet.';
COMMENT ON COLUMN waljet.checkpoint.updated_at IS 'When this was written.';
COMMENT ON COLUMN waljet.checkpoint.stream_event IS 'The last event that the stream acknowledged: its sequence and its position.';
COMMENT ON COLUMN waljet.checkpoint.owner IS 'The relay that polls; NULL if none does.';
COMMENT ON COLUMN waljet.checkpoint.owner_pid IS 'Its server process; NULL if a pooler gives it several.';
COMMENT ON COLUMN waljet.checkpoint.owner_epoch IS 'How often the owner has changed.';
COMMENT ON COLUMN waljet.checkpoint.renewed_at IS 'When the owner last renewed its lease.';
COMMENT ON COLUMN waljet.checkpoint.tables IS 'The polled tables. The snapshot says nothing about the rows of others.';
COMMENT ON COLUMN waljet.checkpoint.partitions IS 'The partitions that the polled tables had at the last round.';
COMMENT ON COLUMN waljet.checkpoint.low_watermark IS 'A sequence below which the stream has no unconfirmed event, and when that stream was created. NULL: not known.';

-- Dead letters: events that can never be published as they are, and later events of the same ordering key, which wait.
-- The relay writes a dead letter before its event counts as done, and closes it when it is in the stream or was
-- discarded. Operators use `waljet dead-letters`. Nothing is written here as long as every event can be published.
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

-- Stored in parts, so that a payload of any size needs little memory. The first version is the row's original payload.
CREATE TABLE waljet.dead_letter_payload (
    number  bigint  NOT NULL REFERENCES waljet.dead_letter ON DELETE CASCADE,
    version integer NOT NULL,
    part    integer NOT NULL,
    data    bytea   NOT NULL,
    PRIMARY KEY (number, version, part)
);
COMMENT ON TABLE waljet.dead_letter_payload IS 'The payloads of dead letters.';

-- Only one relay at a time handles the dead letters of a slot. A relay that was frozen and replaced must not store any more.
CREATE TABLE waljet.dead_letter_relay (
    slot  text NOT NULL PRIMARY KEY,
    token text NOT NULL
);
COMMENT ON TABLE waljet.dead_letter_relay IS 'Which run of a relay stores the dead letters of a slot.';

-- A round is written before its events are published, and deleted when they are stored. So every relay gives an event the same
-- position, and everything that the round has seen is on disk.
CREATE TABLE waljet.round (
    slot     text        NOT NULL,
    lsn      pg_lsn      NOT NULL,
    found_at timestamptz NOT NULL,
    snapshot text        NOT NULL,
    counts   text        NOT NULL,
    PRIMARY KEY (slot, lsn)
);
COMMENT ON TABLE waljet.round IS 'The rounds of a polling relay whose events are not confirmed yet.';
COMMENT ON COLUMN waljet.round.lsn IS 'The position that is confirmed when its events are stored.';
COMMENT ON COLUMN waljet.round.snapshot IS 'Its events are visible in this snapshot, and not in that of the round before.';
COMMENT ON COLUMN waljet.round.counts IS 'The number of its rows in each table, as OID:rows.';

CREATE TABLE waljet.journal (
    slot                 text           NOT NULL PRIMARY KEY,
    stream               text           NOT NULL,
    stream_created       text           NOT NULL,
    history              text           NOT NULL,
    floor                bigint         NOT NULL,
    below_floor_at       timestamptz,
    deleted              int8multirange NOT NULL DEFAULT '{}',
    missing              int8multirange NOT NULL DEFAULT '{}',
    refilled_to          bigint         NOT NULL DEFAULT 0,
    plan                 bytea,
    given_up             jsonb          NOT NULL DEFAULT '[]',

    servers              text,

    holes                int8multirange NOT NULL DEFAULT '{}',

    copies               jsonb          NOT NULL DEFAULT '{}',

    stream_settings      jsonb          NOT NULL DEFAULT '{}',

    id_rules             jsonb          NOT NULL DEFAULT '[]',

    settled_to           bigint         NOT NULL DEFAULT 0,

    boundary             jsonb,

    walked_at            timestamptz,

    walked_to            bigint         NOT NULL DEFAULT 0,

    durable_consumers    text,

    durable_consumers_at timestamptz
);
COMMENT ON TABLE waljet.journal IS 'The stream that the journal of each relay describes.';
COMMENT ON COLUMN waljet.journal.stream_created IS 'When that stream was created, as NATS writes it.';
COMMENT ON COLUMN waljet.journal.history IS 'When the first stream with these sequences was created. A refill keeps it.';
COMMENT ON COLUMN waljet.journal.floor IS 'The first sequence that a refill stores again.';
COMMENT ON COLUMN waljet.journal.below_floor_at IS 'No message below the floor was stored after this time. NULL: not known.';
COMMENT ON COLUMN waljet.journal.deleted IS 'The sequences whose messages somebody has deleted. A refill leaves them empty.';
COMMENT ON COLUMN waljet.journal.missing IS 'The sequences before the last page for which there is no page yet.';
COMMENT ON COLUMN waljet.journal.refilled_to IS 'Messages up to this sequence may be older than NATS knows.';
COMMENT ON COLUMN waljet.journal.plan IS 'Entries that were written before their messages were sent.';
COMMENT ON COLUMN waljet.journal.given_up IS 'The last gaps after which the relay has continued without some events.';
COMMENT ON COLUMN waljet.journal.servers IS 'The run of the NATS server in which the relay has last looked for holes.';
COMMENT ON COLUMN waljet.journal.holes IS 'The sequences whose events the stream lacks without a known reason.';
COMMENT ON COLUMN waljet.journal.copies IS 'The sequences of the copies of each replay, by its name.';
COMMENT ON COLUMN waljet.journal.stream_settings IS 'The settings of the stream that waljet init would not have chosen.';
COMMENT ON COLUMN waljet.journal.id_rules IS 'The prefix of the event ids of each table, from a sequence on.';
COMMENT ON COLUMN waljet.journal.settled_to IS 'The rows of the events up to this sequence are gone, or below the boundary. Later pages stay, also below the floor.';
COMMENT ON COLUMN waljet.journal.boundary IS 'Which rows of the outbox need no catch-up, in terms that survive a dump.';
COMMENT ON COLUMN waljet.journal.walked_at IS 'When the clean-up has last finished reading the whole outbox. NULL: it does so in its next round.';
COMMENT ON COLUMN waljet.journal.walked_to IS 'The page of the outbox at which it continues if it was interrupted.';
COMMENT ON COLUMN waljet.journal.durable_consumers IS 'The settings and ack floors of the durable consumers, as JSON in ASCII. NULL: not recorded.';
COMMENT ON COLUMN waljet.journal.durable_consumers_at IS 'When the record of the durable consumers was last known to be true. NULL: not known.';

CREATE TABLE waljet.journal_page (
    slot           text        NOT NULL,
    first_sequence bigint      NOT NULL,
    last_sequence  bigint      NOT NULL,
    oldest_row_at  timestamptz,
    stored_at      timestamptz,
    entries        bytea       NOT NULL,
    PRIMARY KEY (slot, last_sequence)
);
CREATE INDEX journal_page_by_age ON waljet.journal_page (slot, oldest_row_at);
ALTER TABLE waljet.journal_page ALTER COLUMN entries SET STORAGE EXTERNAL;
COMMENT ON TABLE waljet.journal_page IS 'The ids and positions of the events in a range of sequences, without payloads.';
COMMENT ON COLUMN waljet.journal_page.oldest_row_at IS 'When the oldest of their outbox rows was committed.';
COMMENT ON COLUMN waljet.journal_page.stored_at IS 'When the last of them was first stored in the stream.';

CREATE TABLE waljet.installation (
    slot          text        NOT NULL PRIMARY KEY,
    place         text,
    object_ids    text        NOT NULL,
    timeline      integer,
    created_at    timestamptz,

    settings      text,

    unsent_to     bigint,

    unsent_before timestamptz
);
COMMENT ON TABLE waljet.installation IS 'Where waljet serve runs, so that it notices a copy, and what it has created.';
COMMENT ON COLUMN waljet.installation.place IS 'The setting serve.name, or else the address of the database. NULL after waljet copy.';
COMMENT ON COLUMN waljet.installation.object_ids IS 'The OIDs of the database and of this table. A restored dump has others.';
COMMENT ON COLUMN waljet.installation.created_at IS 'When waljet serve created the installation. NULL: waljet init did.';
COMMENT ON COLUMN waljet.installation.settings IS 'The settings of the last leader without its secrets, as JSON in ASCII. NULL with a shared NATS server.';
COMMENT ON COLUMN waljet.installation.unsent_to IS 'Rows up to this seq are not published if they were created before unsent_before. 0: there are none. NULL: not known.';

CREATE TABLE waljet.store_lease (
    process    text        NOT NULL PRIMARY KEY,
    slot       text        NOT NULL,
    store      text        NOT NULL,
    renewed_at timestamptz NOT NULL,

    state      text,

    state_at   timestamptz
);
COMMENT ON TABLE waljet.store_lease IS 'The processes of waljet serve that work. All of them use the same store of NATS.';
COMMENT ON COLUMN waljet.store_lease.state IS 'The status of the process at state_at, as JSON in ASCII.';

CREATE TABLE waljet.takeover (
    slot            text     NOT NULL,
    outbox          regclass NOT NULL,
    outbox_name     text     NOT NULL,
    id_column       text     NOT NULL,
    time_column     text,
    newest          bigint,
    by_condition    boolean  NOT NULL,
    stream_created  text     NOT NULL,
    stream_sequence bigint   NOT NULL,
    PRIMARY KEY (slot, outbox)
);
COMMENT ON TABLE waljet.takeover IS 'The outbox tables that had rows before their relay began.';
COMMENT ON COLUMN waljet.takeover.newest IS 'The latest time of these rows in microseconds since 1970, if their ids are numbers, which can begin again.';
COMMENT ON COLUMN waljet.takeover.by_condition IS 'Whether waljet init --backfill --where has chosen the rows.';
COMMENT ON COLUMN waljet.takeover.stream_sequence IS 'The messages up to this sequence are from before the relay.';

CREATE TABLE waljet.earlier_rows (
    slot   text     NOT NULL,
    outbox regclass NOT NULL,
    bucket integer  NOT NULL,
    hashes bigint[] NOT NULL,
    PRIMARY KEY (slot, outbox, bucket)
);
COMMENT ON TABLE waljet.earlier_rows IS 'The hashed ids of the rows that the relay must not publish.';
COMMENT ON COLUMN waljet.earlier_rows.bucket IS 'The last 16 bits of these hashes.';

CREATE TABLE waljet.covered_table (
    slot          text        NOT NULL,
    outbox_name   text        NOT NULL,
    outbox        oid         NOT NULL,
    state         text        NOT NULL,
    not_before    pg_lsn,
    searched_at   timestamptz,
    searched_xid  xid8,
    id_name       text,
    key_scope     text,
    PRIMARY KEY (slot, outbox_name),

    copy_began_at timestamptz
);
COMMENT ON TABLE waljet.covered_table IS 'The outbox tables and the patterns of a relay that has several tables.';
COMMENT ON COLUMN waljet.covered_table.outbox IS 'The OID by which the checkpoint lists the table. It stays after the table was dropped.';
COMMENT ON COLUMN waljet.covered_table.state IS 'pattern, covered, former, lost, waiting, or why the rows of a new table may be published: empty, added or returned.';
COMMENT ON COLUMN waljet.covered_table.not_before IS 'A new table is read once the checkpoint has passed its excluded rows, which end here.';
COMMENT ON COLUMN waljet.covered_table.searched_at IS 'The last search for a pattern, or the one before a waiting table was found. Older rows need a decision.';
COMMENT ON COLUMN waljet.covered_table.searched_xid IS 'The first transaction that had not ended before that search.';
COMMENT ON COLUMN waljet.covered_table.id_name IS 'For a table that has matched a pattern: the name in front of its numeric ids. No other table gets it.';
COMMENT ON COLUMN waljet.covered_table.key_scope IS 'For such a table: what sets its ordering keys apart. NULL if it was configured by name before.';
COMMENT ON COLUMN waljet.covered_table.copy_began_at IS 'When a relay began to publish the first rows of a new table. If it did not finish, a catch-up finds the rest.';

CREATE TABLE waljet.commit_order (
    xid    xid8   NOT NULL,
    outbox oid    NOT NULL,
    number bigint,
    PRIMARY KEY (xid, outbox)
);
COMMENT ON TABLE waljet.commit_order IS 'The transactions that have inserted into a polled table, until every polling relay has passed them.';
COMMENT ON COLUMN waljet.commit_order.number IS 'Drawn at the commit. A transaction that has waited for another has a higher one.';

-- Grants decide who may use the tables. Some databases turn this on for every new table, and then only its owner sees a
-- row.
ALTER TABLE waljet.checkpoint DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.dead_letter DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.dead_letter_payload DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.dead_letter_relay DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.round DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.journal DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.journal_page DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.installation DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.store_lease DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.takeover DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.earlier_rows DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.covered_table DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.commit_order DISABLE ROW LEVEL SECURITY;

-- ==== Functions ====

-- waljet.emit and waljet.emit_bytes write an event into the WAL, as a logical message of the transaction that calls
-- them. It leaves no row, needs no clean-up, and is relayed if that transaction commits, in order with the rows of
-- outbox tables. A producer needs GRANT USAGE ON SCHEMA waljet.

-- The prefix that identifies these messages: outbox.message_prefix.
CREATE OR REPLACE FUNCTION waljet.message_prefix() RETURNS text
    LANGUAGE sql IMMUTABLE PARALLEL SAFE
    RETURN 'outbox'::text;
COMMENT ON FUNCTION waljet.message_prefix IS 'The prefix of these messages, as outbox.message_prefix has it.';

-- Refuses what could not be published, so that the producer's transaction fails, not the relay.
--
-- It behaves the same in every session and database. Texts are compared byte by byte, whatever the locale of the
-- database. Lengths and control characters are checked in UTF-8, in which texts are sent. No plain literal has a
-- backslash, because its meaning would depend on standard_conforming_strings.
CREATE OR REPLACE FUNCTION waljet.check_event(
    aggregate_type text, aggregate_id text, event_type text, headers jsonb, tenant_id text
) RETURNS void
    LANGUAGE plpgsql IMMUTABLE PARALLEL SAFE
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    field record;
    -- Finds a control character in the hexadecimal digits of UTF-8: below 20, 7f, or c2 before 80 to 9f.
    control constant text := '^(..)*([01].|7f|c2[89])';
BEGIN
    FOR field IN
        SELECT * FROM (VALUES ('aggregate_type', aggregate_type), ('aggregate_id', aggregate_id), ('event_type', event_type),
                              ('tenant_id', tenant_id)) AS given (name, value)
    LOOP
        IF field.name <> 'tenant_id' AND btrim(coalesce(field.value, '')) = '' THEN
            RAISE EXCEPTION 'an event needs %, which is empty', field.name USING ERRCODE = 'not_null_violation';
        END IF;
        -- Most are short and printable ASCII, which is always good.
        CONTINUE WHEN field.value IS NULL OR octet_length(field.value) <= 100 AND field.value COLLATE "C" ~ '^[ -~]*$';
        IF encode(convert_to(field.value, 'UTF8'), 'hex') COLLATE "C" ~ control THEN
            RAISE EXCEPTION '% has a control character', field.name USING ERRCODE = 'check_violation';
        END IF;
        -- Two of them have to fit in a subject, where such characters take three bytes.
        IF octet_length(convert_to(regexp_replace(field.value COLLATE "C", '[[:space:].*>%]', '%00', 'g'), 'UTF8')) > 400 THEN
            RAISE EXCEPTION '% is too long for a part of a subject', field.name
                USING ERRCODE = 'check_violation', HINT = 'at most 400 bytes, of which a dot, a blank, *, > and % take three';
        END IF;
    END LOOP;
    IF headers IS NULL THEN
        RETURN;
    END IF;
    IF jsonb_typeof(headers) <> 'object' THEN
        RAISE EXCEPTION 'the headers are not a JSON object' USING ERRCODE = 'check_violation';
    END IF;
    FOR field IN SELECT key AS name, value FROM jsonb_each(headers) LOOP
        IF field.name COLLATE "C" !~ '^[!-9;-~]+$' THEN
            RAISE EXCEPTION 'header name % is empty or has characters other than visible ASCII without a colon', to_json(field.name)
                USING ERRCODE = 'check_violation';
        END IF;
        IF lower(field.name COLLATE "C") ~ '^(nats-|waljet-|(status|description|kv-operation)$)' THEN
            RAISE EXCEPTION 'header % is reserved', field.name USING ERRCODE = 'check_violation',
                HINT = 'Nats-, Waljet-, Status, Description and KV-Operation are not for events';
        END IF;
        IF jsonb_typeof(field.value) IN ('object', 'array') THEN
            RAISE EXCEPTION 'the value of header % is an object or an array, expected a string', field.name
                USING ERRCODE = 'check_violation';
        END IF;
        IF (field.value #>> '{}') COLLATE "C" !~ '^[ -~]*$' AND encode(convert_to(field.value #>> '{}', 'UTF8'), 'hex') COLLATE "C" ~ control THEN
            RAISE EXCEPTION 'the value of header % has a control character', field.name USING ERRCODE = 'check_violation';
        END IF;
    END LOOP;
END
$$;
COMMENT ON FUNCTION waljet.check_event IS 'Refuses what could not be published.';

-- Writes an event whose payload is JSON, and returns its id. NULL is an empty message.
CREATE OR REPLACE FUNCTION waljet.emit(
    aggregate_type text, aggregate_id text, event_type text, payload jsonb,
    headers jsonb DEFAULT NULL, id uuid DEFAULT gen_random_uuid(), tenant_id text DEFAULT NULL, schema_version integer DEFAULT NULL
) RETURNS uuid
    LANGUAGE plpgsql VOLATILE
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    event jsonb := jsonb_strip_nulls(jsonb_build_object('id', id, 'aggregate_type', aggregate_type, 'aggregate_id', aggregate_id,
        'event_type', event_type, 'tenant_id', tenant_id, 'schema_version', schema_version));
BEGIN
    IF id IS NULL THEN
        RAISE EXCEPTION 'an event needs id, which is empty' USING ERRCODE = 'not_null_violation';
    END IF;
    PERFORM waljet.check_event(aggregate_type, aggregate_id, event_type, headers, tenant_id);
    IF headers IS NOT NULL THEN
        event := event || jsonb_build_object('headers', headers);
    END IF;
    IF payload IS NOT NULL THEN
        event := event || jsonb_build_object('payload', payload);
    END IF;
    -- As bytes, so that it is UTF-8 whatever the encoding of the database.
    PERFORM pg_logical_emit_message(true, waljet.message_prefix(), convert_to(event::text, 'UTF8'));
    RETURN id;
END
$$;
COMMENT ON FUNCTION waljet.emit IS 'Writes an event with a JSON payload into the WAL, in this transaction.';

-- Writes an event whose payload is any bytes, and returns its id. NULL is an empty message.
CREATE OR REPLACE FUNCTION waljet.emit_bytes(
    aggregate_type text, aggregate_id text, event_type text, payload bytea,
    headers jsonb DEFAULT NULL, id uuid DEFAULT gen_random_uuid(), tenant_id text DEFAULT NULL, schema_version integer DEFAULT NULL
) RETURNS uuid
    LANGUAGE plpgsql VOLATILE
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    block text := concat(E'waljet/1\nid: ', id, E'\naggregate_type: ', aggregate_type, E'\naggregate_id: ', aggregate_id,
        E'\nevent_type: ', event_type, E'\ntenant_id: ' || tenant_id, E'\nschema_version: ' || schema_version,
        E'\nheaders: ' || headers::text, CASE WHEN payload IS NULL THEN E'\npayload: null' END, E'\n\n');
BEGIN
    IF id IS NULL THEN
        RAISE EXCEPTION 'an event needs id, which is empty' USING ERRCODE = 'not_null_violation';
    END IF;
    PERFORM waljet.check_event(aggregate_type, aggregate_id, event_type, headers, tenant_id);
    PERFORM pg_logical_emit_message(true, waljet.message_prefix(), convert_to(block, 'UTF8') || coalesce(payload, ''));
    RETURN id;
END
$$;
COMMENT ON FUNCTION waljet.emit_bytes IS 'Writes an event with a payload of any bytes into the WAL, in this transaction.';

-- The relay finds new rows by their transaction ids. A row that brings another id, such as a copy of an old row, would never be
-- found. The trigger calls this function only for such a row.
CREATE OR REPLACE FUNCTION waljet.correct_xid() RETURNS trigger LANGUAGE plpgsql SET search_path = pg_catalog AS $$
BEGIN
    RAISE WARNING 'column % of table % must contain the id of the inserting transaction, and was set to it [poll-xid]',
        TG_ARGV[0], TG_TABLE_NAME USING HINT = 'Leave this column out of the INSERT.';
    RETURN jsonb_populate_record(NEW, jsonb_build_object(TG_ARGV[0], pg_current_xact_id()::text));
END
$$;

-- Tells dispatcher and deliverer why sequences of a stream are empty. It returns nothing of an event.
CREATE OR REPLACE FUNCTION waljet.absences(of_stream text, created text)
    RETURNS TABLE (floor bigint, deleted int8multirange, holes int8multirange, copies jsonb)
    LANGUAGE plpgsql STABLE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    -- The owners of table and schema choose the code that a read runs, so they must have this function's privileges.
    IF EXISTS (
        SELECT FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
        WHERE c.oid = to_regclass('waljet.journal') AND has_table_privilege(c.oid, 'SELECT')
            AND pg_has_role(relowner, current_user, 'USAGE') AND pg_has_role(nspowner, current_user, 'USAGE')
    ) THEN
        -- Each relay of a stream notes the same. One that has stopped is behind the others.
        RETURN QUERY SELECT j.floor, j.deleted, j.holes, j.copies FROM waljet.journal j
            WHERE j.stream = of_stream AND created IN (j.history, j.stream_created)
            ORDER BY j.floor DESC, (SELECT sum(upper(run) - lower(run)) FROM unnest(j.deleted) run) DESC NULLS LAST
            LIMIT 1;
    END IF;
END
$$;

CREATE OR REPLACE FUNCTION waljet.number_commit() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    noted text;
BEGIN
    IF TG_RELID = 'waljet.commit_order'::regclass THEN
        -- A transaction that has become read-only can neither draw a number nor store one, and commits without.
        IF current_setting('transaction_read_only') = 'on' THEN RETURN NEW; END IF;
        INSERT INTO waljet.commit_order VALUES (NEW.xid, NEW.outbox, nextval('waljet.commit_number'))
        ON CONFLICT (xid, outbox) DO UPDATE SET number = EXCLUDED.number;
        -- SET CONSTRAINTS may have run this before the commit. A further insert then asks for a new number.
        noted := set_config('waljet.noted', '', true);
        RETURN NEW;
    END IF;
    -- A subscriber that receives the publisher's rows of waljet.commit_order must add none. Its own transaction ids would
    -- collide with theirs, which stops the subscription.
    IF current_setting('session_replication_role') = 'replica' THEN
        IF EXISTS (SELECT FROM pg_subscription_rel WHERE srrelid = 'waljet.commit_order'::regclass) THEN RETURN NEW; END IF;
    END IF;
    FOR attempt IN 1..2 LOOP
        -- With this setting, the trigger of the outbox table skips the further rows.
        noted := set_config('waljet.noted', coalesce(pg_partition_root(TG_RELID)::oid, TG_RELID)::text, true);
        INSERT INTO waljet.commit_order AS own VALUES (pg_current_xact_id(), noted::oid)
        ON CONFLICT (xid, outbox) DO UPDATE SET number = NULL WHERE own.number IS NOT NULL;
        EXIT WHEN current_setting('waljet.noted') = noted;
        -- The transaction has made all constraints immediate.
        SET CONSTRAINTS waljet.number_commit DEFERRED;
    END LOOP;
    RETURN NEW;
END
$$;

-- Each part of schema waljet states its version in a function like this one. Unlike a row, it is part of a dump of the
-- schema alone, logical replication does not copy it, and every role can read it in the catalogue without running it.
CREATE OR REPLACE FUNCTION waljet.relay_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 11, '0.8.0' $$;

-- ==== Triggers ====

CREATE CONSTRAINT TRIGGER number_commit AFTER INSERT OR UPDATE ON waljet.commit_order DEFERRABLE INITIALLY DEFERRED FOR EACH ROW WHEN (NEW.number IS NULL) EXECUTE FUNCTION waljet.number_commit();

-- ==== Privileges ====

GRANT EXECUTE ON FUNCTION waljet.absences(text, text) TO PUBLIC;
GRANT EXECUTE ON FUNCTION waljet.number_commit() TO PUBLIC;

-- ==== Owners ====

-- The owner of a schema may replace its tables, and so choose the code that a SECURITY DEFINER function runs. If a role
-- with more privileges has created these objects, they go to the owner of the schema.
DO $$
DECLARE
    names constant name[] := '{commit_number, commit_order, number_commit}';
    statement text;
BEGIN
    FOR statement IN
        SELECT format('ALTER %s %s OWNER TO %I', o.kind, o.name, heir.rolname)
        FROM (SELECT 'TABLE', oid::regclass::text, relowner, relnamespace FROM pg_class WHERE relname = ANY (names)
              UNION ALL
              SELECT 'FUNCTION', oid::regprocedure::text, proowner, pronamespace FROM pg_proc
              WHERE proname = ANY (names)
        ) AS o (kind, name, owner, namespace)
        JOIN pg_namespace n ON n.oid = o.namespace AND n.nspname = 'waljet' AND n.nspowner <> o.owner
        JOIN pg_roles heir ON heir.oid = n.nspowner AND NOT heir.rolsuper
        WHERE pg_has_role(o.owner, 'USAGE') AND pg_has_role(o.owner, heir.oid, 'USAGE')
    LOOP
        EXECUTE statement;
    END LOOP;
END
$$;
