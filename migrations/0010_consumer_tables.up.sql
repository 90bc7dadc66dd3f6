-- What the crate waljet-consumer keeps beside the effects of events. A role that may not create it needs, from one that may:
--   GRANT USAGE ON SCHEMA waljet TO billing;
--   GRANT SELECT, INSERT, UPDATE, DELETE ON waljet.consumer, waljet.consumer_position, waljet.consumer_done, waljet.consumer_event TO billing;
--   GRANT EXECUTE ON FUNCTION waljet.begin_event(integer, bigint, bigint, bigint, integer) TO billing;
-- Times without a zone are microseconds since 2000-01-01 00:00 UTC, by the clock of the NATS server.

CREATE SCHEMA IF NOT EXISTS waljet;

-- Written only when another process becomes the owner. Names are compared byte by byte, so that a new version of the system's language rules
-- cannot break the index.
CREATE TABLE waljet.consumer (
    id             integer GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    name           text COLLATE "C" NOT NULL UNIQUE,
    stream         text             NOT NULL,
    stream_created bigint           NOT NULL,
    epoch          bigint           NOT NULL DEFAULT 0,
    owner          text,
    subjects       bytea            NOT NULL DEFAULT '>' -- UTF-8, separated by blanks
);

-- Written every few seconds, through a connection that its owner keeps. Another process can take over when that has ended.
CREATE TABLE waljet.consumer_position (
    consumer  integer     PRIMARY KEY REFERENCES waljet.consumer ON DELETE CASCADE,
    done_to   bigint      NOT NULL,
    stored_at bigint      NOT NULL,
    seen_at   timestamptz NOT NULL,
    backend   integer
) WITH (fillfactor = 10);

-- A row for each event that is finished while an earlier one is not. No foreign key: it would lock the consumer's row for each event.
CREATE TABLE waljet.consumer_done (
    consumer  integer NOT NULL,
    sequence  bigint  NOT NULL,
    stored_at bigint  NOT NULL,
    PRIMARY KEY (consumer, sequence, stored_at)
);

-- Events that failed, with the later ones of their aggregates.
CREATE TABLE waljet.consumer_event (
    number     bigint           GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    consumer   integer          NOT NULL REFERENCES waljet.consumer ON DELETE CASCADE,
    sequence   bigint,                             -- NULL if the stream has given it to another message
    key        text COLLATE "C" NOT NULL,
    event_id   text             NOT NULL,
    head       bytea            NOT NULL,          -- id, subject and headers, as JSON in UTF-8
    payload    bytea            NOT NULL,
    attempts   integer          NOT NULL DEFAULT 0,
    due        timestamptz,
    dead       boolean          NOT NULL DEFAULT false,
    reason     text,
    history    bytea            NOT NULL DEFAULT '', -- what operators did, a line of JSON for each
    stored_at  timestamptz      NOT NULL DEFAULT now(),
    changed_at timestamptz      NOT NULL DEFAULT now()
);
CREATE INDEX consumer_event_key ON waljet.consumer_event (consumer, key, number);
CREATE INDEX consumer_event_due ON waljet.consumer_event (consumer, due) WHERE due IS NOT NULL;

-- What `waljet dead-letters discard` has removed from that table, without the payloads.
CREATE TABLE waljet.consumer_discarded (
    LIKE waljet.consumer_event,
    PRIMARY KEY (number),
    FOREIGN KEY (consumer) REFERENCES waljet.consumer ON DELETE CASCADE
);

-- Grants decide who may use them. Some databases turn this on for every new table, and then only its owner sees a row.
ALTER TABLE waljet.consumer DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.consumer_position DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.consumer_done DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.consumer_event DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.consumer_discarded DISABLE ROW LEVEL SECURITY;

-- The first statement of the transaction that has the effect. 1: process the event. 0: it was processed before. -1: another process is the
-- owner now, so roll back. An event of waljet.consumer_event has its number as sequence, and no time. The time limit, in milliseconds, is
-- for each later statement and each pause of the transaction: the server ends what the service has given up, or has lost the connection to.
CREATE FUNCTION waljet.begin_event(consumer integer, epoch bigint, sequence bigint, stored_at bigint, time_limit integer) RETURNS integer
    LANGUAGE plpgsql VOLATILE
    SET search_path = pg_catalog, pg_temp
AS $$
#variable_conflict use_column
DECLARE
    setting text;
BEGIN
    IF $5 IS NOT NULL THEN
        FOREACH setting IN ARRAY ARRAY['statement_timeout', 'idle_in_transaction_session_timeout'] LOOP
            -- A shorter limit stays.
            IF current_setting(setting)::interval NOT BETWEEN interval '1 ms' AND $5 * interval '1 ms' THEN
                setting := set_config(setting, $5::text, true);
            END IF;
        END LOOP;
    END IF;
    -- A new owner waits for this lock, and with it for the end of this transaction. 1463897418 is WALJ in ASCII.
    IF NOT pg_try_advisory_xact_lock_shared(1463897418, $1) THEN
        PERFORM pg_advisory_xact_lock_shared(1463897418, $1);
    END IF;
    -- At other levels the snapshot may be older than the lock. This fails if the epoch has changed since.
    IF current_setting('transaction_isolation') <> 'read committed' THEN
        PERFORM FROM waljet.consumer c WHERE c.id = $1 FOR SHARE;
    END IF;
    IF $4 IS NULL THEN
        DELETE FROM waljet.consumer_event e USING waljet.consumer c
        WHERE e.number = $3 AND e.consumer = $1 AND c.id = $1 AND c.epoch = $2;
    ELSE
        INSERT INTO waljet.consumer_done (consumer, sequence, stored_at)
        SELECT $1, $3, $4 FROM waljet.consumer c WHERE c.id = $1 AND c.epoch = $2
        ON CONFLICT DO NOTHING;
    END IF;
    IF FOUND THEN
        RETURN 1;
    END IF;
    PERFORM FROM waljet.consumer c WHERE c.id = $1 AND c.epoch = $2;
    RETURN FOUND::integer - 1;
END
$$;

COMMENT ON TABLE waljet.consumer IS 'The consumers of the crate waljet-consumer, with the process that owns each.';
COMMENT ON TABLE waljet.consumer_position IS 'Up to where in the stream each consumer has finished all events.';
COMMENT ON TABLE waljet.consumer_done IS 'The events that are finished after that position.';
COMMENT ON TABLE waljet.consumer_event IS 'Events that failed: tried again when they are due, or dead letters. Later ones of their aggregates wait behind them.';
COMMENT ON TABLE waljet.consumer_discarded IS 'Events that an operator has discarded: who did it, and why.';
