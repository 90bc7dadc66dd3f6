-- Generated from migrations/ and schema/notes.txt. Do not edit: see schema/README.md.

-- Part consumers: where each consumer is in the stream, which of its events have failed, and what its workers have
-- declared.
--
-- One process at a time owns a consumer: a service with the crate waljet-consumer, or `waljet dispatch`. The crate
-- claims an event with waljet.begin_event, and the workers of a dispatcher with waljet.claim. Times of type bigint are
-- microseconds since 2000-01-01 00:00 UTC, by the clock of the NATS server.

CREATE SCHEMA IF NOT EXISTS waljet;

-- ==== Functions for defaults ====

-- Returns up to where the relays of this database have filled their streams. With this, the first dispatcher of a
-- consumer finds out whether the stream has lost events since the declaration. A consumer's database need not have a
-- relay.
CREATE OR REPLACE FUNCTION waljet.stream_marks() RETURNS jsonb
    LANGUAGE plpgsql STABLE
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    -- The owner of a table chooses the code that reading it runs, so it must have the caller's privileges already.
    IF EXISTS (
        SELECT FROM pg_class WHERE oid = to_regclass('waljet.checkpoint')
            AND pg_has_role(relowner, current_user, 'USAGE') AND has_table_privilege(oid, 'SELECT')
    ) THEN
        RETURN (
            SELECT jsonb_agg(jsonb_build_object('stream', stream, 'created', stream_created, 'sequence', stream_sequence))
            FROM waljet.checkpoint WHERE (stream, stream_created, stream_sequence) IS NOT NULL
        );
    END IF;
    RETURN NULL;
END
$$;

-- Returns the cluster, and its oldest transaction that has not ended, such as '7431018562904 812'. A row that an earlier
-- transaction has written is older than this call, whenever a catch-up publishes it.
CREATE OR REPLACE FUNCTION waljet.oldest_transaction() RETURNS text
    LANGUAGE plpgsql VOLATILE
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    RETURN format('%s %s', (pg_control_system()).system_identifier, pg_snapshot_xmin(pg_current_snapshot()));
EXCEPTION WHEN insufficient_privilege OR feature_not_supported THEN
    -- Some managed services do not offer this function.
    RETURN NULL;
END
$$;

-- ==== Tables ====

-- Written only when another process becomes the owner. Names are compared byte by byte, so that a new version of the system's language rules
-- cannot break the index.
CREATE TABLE waljet.consumer (
    id             integer          GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    name           text COLLATE "C" NOT NULL UNIQUE,
    stream         text             NOT NULL,
    stream_created bigint           NOT NULL,
    epoch          bigint           NOT NULL DEFAULT 0,
    owner          text,
    subjects       bytea            NOT NULL DEFAULT '>',  -- UTF-8, separated by blanks

    bound_role     text
);
COMMENT ON TABLE waljet.consumer IS 'The consumers of the crate waljet-consumer, with the process that owns each.';
COMMENT ON COLUMN waljet.consumer.bound_role IS 'A copy from waljet.consumer_declaration, so that a claim reads only one table.';

-- Written every few seconds, through a connection that its owner keeps. Another process can take over when that has ended.
CREATE TABLE waljet.consumer_position (
    consumer    integer     PRIMARY KEY REFERENCES waljet.consumer ON DELETE CASCADE,
    done_to     bigint      NOT NULL,
    stored_at   bigint      NOT NULL,
    seen_at     timestamptz NOT NULL,
    backend     integer,

    fingerprint bigint
) WITH (fillfactor = 10);
COMMENT ON TABLE waljet.consumer_position IS 'Up to where in the stream each consumer has finished all events.';
COMMENT ON COLUMN waljet.consumer_position.fingerprint IS 'Identifies the event at done_to after a refill of the stream, which changes stored_at.';

-- A row for each event that is finished while an earlier one is not. No foreign key: it would lock the consumer's row for each event.
CREATE TABLE waljet.consumer_done (
    consumer    integer NOT NULL,
    sequence    bigint  NOT NULL,
    stored_at   bigint  NOT NULL,
    PRIMARY KEY (consumer, sequence, stored_at),

    fingerprint bigint,

    id_hash     bigint
);
COMMENT ON TABLE waljet.consumer_done IS 'The events that are finished after that position.';
COMMENT ON COLUMN waljet.consumer_done.id_hash IS 'Identifies the event at any sequence. NULL if an older program has stored the row.';

-- The events that wait in the database: those that have failed, those that were moved here so that they hold back no
-- others, and the later ones of their aggregates. A row without a reason only waits for its turn.
CREATE TABLE waljet.consumer_event (
    number                 bigint           GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    consumer               integer          NOT NULL REFERENCES waljet.consumer ON DELETE CASCADE,
    sequence               bigint,  -- NULL if the stream has given it to another message
    key                    text COLLATE "C" NOT NULL,
    event_id               text             NOT NULL,
    head                   bytea            NOT NULL,  -- id, subject and headers, as JSON in UTF-8
    payload                bytea            NOT NULL,
    attempts               integer          NOT NULL DEFAULT 0,
    due                    timestamptz,
    dead                   boolean          NOT NULL DEFAULT false,
    reason                 text,
    history                bytea            NOT NULL DEFAULT '',  -- what operators did, a line of JSON for each
    stored_at              timestamptz      NOT NULL DEFAULT now(),
    changed_at             timestamptz      NOT NULL DEFAULT now(),

    event_type             bytea,
    published_at           timestamptz,
    retried_for            float8           NOT NULL DEFAULT 0,
    is_postponed           boolean          NOT NULL DEFAULT false,
    is_early               boolean          NOT NULL DEFAULT false,
    was_early_after_outage boolean          NOT NULL DEFAULT false
);
CREATE INDEX consumer_event_key ON waljet.consumer_event (consumer, key, number);
CREATE INDEX consumer_event_due ON waljet.consumer_event (consumer, due) WHERE due IS NOT NULL;
-- Monitoring reads the number and the age of the waiting events from this index, since there can be a million.
CREATE INDEX consumer_event_age ON waljet.consumer_event (consumer, coalesce(published_at, stored_at))
    WHERE NOT dead;
-- Finds the few events that have failed among the many that only wait for their turn.
CREATE INDEX consumer_event_failed ON waljet.consumer_event (consumer, key)
    WHERE dead OR attempts > 0 OR is_postponed OR reason IS NOT NULL;
COMMENT ON TABLE waljet.consumer_event IS 'Events that failed: tried again when they are due, or dead letters. Later ones of their aggregates wait behind them.';
COMMENT ON COLUMN waljet.consumer_event.event_type IS 'Such as order.created, in UTF-8. NULL if an older program has stored the row.';
COMMENT ON COLUMN waljet.consumer_event.published_at IS 'When the stream stored the event. NULL if an older program has stored the row.';
COMMENT ON COLUMN waljet.consumer_event.retried_for IS 'How many seconds of retry_for the event has used.';
COMMENT ON COLUMN waljet.consumer_event.is_postponed IS 'The handler has chosen the time in due, with RetryLater.';
COMMENT ON COLUMN waljet.consumer_event.is_early IS 'The next try was brought forward, so it is no attempt.';
COMMENT ON COLUMN waljet.consumer_event.was_early_after_outage IS 'The end of an outage has brought a try forward, which it does only once.';

-- What `waljet dead-letters discard` has removed from waljet.consumer_event, without the payloads.
CREATE TABLE waljet.consumer_discarded (
    LIKE waljet.consumer_event,
    PRIMARY KEY (number),
    FOREIGN KEY (consumer) REFERENCES waljet.consumer ON DELETE CASCADE
);
CREATE INDEX consumer_discarded_due ON waljet.consumer_discarded (consumer, due);
-- This table has the columns of waljet.consumer_event in the same order, because programs read both with one UNION.
-- The constraints have the names that LIKE gives them in PostgreSQL 18. Older programs add rows without these columns.
ALTER TABLE waljet.consumer_discarded
    ALTER COLUMN retried_for SET DEFAULT 0,
    ALTER COLUMN is_postponed SET DEFAULT false,
    ALTER COLUMN is_early SET DEFAULT false,
    ALTER COLUMN was_early_after_outage SET DEFAULT false;
COMMENT ON TABLE waljet.consumer_discarded IS 'Events that an operator has discarded: who did it, and why.';
COMMENT ON COLUMN waljet.consumer_discarded.due IS 'When the row is deleted: dead_letter.keep after the discard.';

-- What workers have declared with waljet.add_consumer. A dispatcher adds the row of waljet.consumer, because only it
-- knows the stream.
CREATE TABLE waljet.consumer_declaration (
    name              text COLLATE "C" PRIMARY KEY,
    identity          uuid             NOT NULL DEFAULT gen_random_uuid(),
    consumer          integer          UNIQUE REFERENCES waljet.consumer ON DELETE CASCADE,
    attempts          integer          NOT NULL,
    declared_at       timestamptz      NOT NULL,  -- the last time; workers repeat it while no dispatcher answers
    accepted_gaps     text[]           NOT NULL DEFAULT '{}',
    replays           text[]           NOT NULL DEFAULT '{}',

    first_declared_at timestamptz      NOT NULL DEFAULT statement_timestamp(),
    stream_marks      jsonb            DEFAULT waljet.stream_marks(),

    paused_types      text[]           NOT NULL DEFAULT '{}',
    resumes           integer          NOT NULL DEFAULT 0,
    resumed_type      text             NOT NULL DEFAULT '*',

    stream            text,
    bound_role        text,

    former_types      jsonb            NOT NULL DEFAULT '[]',
    recorded_since    timestamptz      DEFAULT now(),

    pause_notes       jsonb            NOT NULL DEFAULT '{}',

    start_check       text
);
COMMENT ON TABLE waljet.consumer_declaration IS 'The consumers that workers have declared with waljet.add_consumer.';
COMMENT ON COLUMN waljet.consumer_declaration.stream_marks IS 'What the checkpoints said at the first declaration.';
COMMENT ON COLUMN waljet.consumer_declaration.paused_types IS 'The types and patterns of waljet consumers pause. * is the whole consumer.';
COMMENT ON COLUMN waljet.consumer_declaration.resumes IS 'How often waljet consumers resume was run. The dispatcher acts when this changes.';
COMMENT ON COLUMN waljet.consumer_declaration.resumed_type IS 'The type or pattern of the last of those commands.';
COMMENT ON COLUMN waljet.consumer_declaration.stream IS 'The stream that its workers have named. NULL: nats.stream of the dispatcher.';
COMMENT ON COLUMN waljet.consumer_declaration.bound_role IS 'Only this role and its members may work for the consumer. NULL: every role of a worker.';
COMMENT ON COLUMN waljet.consumer_declaration.former_types IS 'The types that were dropped, each with the events that it has covered.';
COMMENT ON COLUMN waljet.consumer_declaration.recorded_since IS 'Types that were dropped before this time are unknown. NULL: all are known.';
COMMENT ON COLUMN waljet.consumer_declaration.pause_notes IS 'For each of paused_types that was paused on the status page: by whom, when and why.';
COMMENT ON COLUMN waljet.consumer_declaration.start_check IS 'For a new consumer without a start: due until a dispatcher has looked for old events, and paused if it has found some.';

CREATE TABLE waljet.consumer_type (
    name               text COLLATE "C" NOT NULL REFERENCES waljet.consumer_declaration ON DELETE CASCADE,
    pattern            text COLLATE "C" NOT NULL,
    since              timestamptz,  -- NULL: from the first event of the stream
    PRIMARY KEY (name, pattern),

    counts_after       bigint,
    unsure_until       timestamptz,

    -- The default comes later, since it is not true for the rows that exist.
    oldest_transaction text             DEFAULT waljet.oldest_transaction(),

    backfill           jsonb,
    original_since     timestamptz,
    needs_check        boolean          NOT NULL DEFAULT false,
    skipped            jsonb
);
COMMENT ON TABLE waljet.consumer_type IS 'The types of events that each of them gets, and since when.';
COMMENT ON COLUMN waljet.consumer_type.counts_after IS 'All events after this sequence count, whenever they were committed. A restore or a rewind sets it.';
COMMENT ON COLUMN waljet.consumer_type.unsure_until IS 'While this equals since, the type may be older, because the database may have been restored.';
COMMENT ON COLUMN waljet.consumer_type.oldest_transaction IS 'What waljet.oldest_transaction returned when the type was declared.';
COMMENT ON COLUMN waljet.consumer_type.backfill IS 'The backfill that is requested or running, and how far it has come.';
COMMENT ON COLUMN waljet.consumer_type.original_since IS 'What since was before a backfill lowered it.';
COMMENT ON COLUMN waljet.consumer_type.needs_check IS 'The dispatcher has yet to look for events from shortly before the declaration.';
COMMENT ON COLUMN waljet.consumer_type.skipped IS 'What it has found, for waljet status.';

-- Apart from the declaration, so that a dispatcher never waits for a worker that is declaring.
CREATE TABLE waljet.consumer_dispatch (
    consumer          integer     PRIMARY KEY REFERENCES waljet.consumer ON DELETE CASCADE,
    workers           integer     NOT NULL DEFAULT 0,
    unserved          text[]      NOT NULL DEFAULT '{}',  -- declared types for which no worker has a handler
    gap               text,  -- the id of the gap at which the consumer has stopped

    report            jsonb,
    handover          jsonb,
    handover_at       timestamptz,

    database_history  text,
    server_started_at timestamptz,
    rival_stream      text,
    rival_seen_at     timestamptz
);
COMMENT ON TABLE waljet.consumer_dispatch IS 'What the dispatcher last knew about each of them.';
COMMENT ON COLUMN waljet.consumer_dispatch.report IS 'The limits of the handlers, and why events wait, for waljet status.';
COMMENT ON COLUMN waljet.consumer_dispatch.handover IS 'The pauses and outages of the handlers, for the next dispatcher.';
COMMENT ON COLUMN waljet.consumer_dispatch.handover_at IS 'The time from which the pauses in handover count.';
COMMENT ON COLUMN waljet.consumer_dispatch.database_history IS 'What waljet.database_history returned when the consumer last had workers.';
COMMENT ON COLUMN waljet.consumer_dispatch.server_started_at IS 'When the server of that time had started.';
COMMENT ON COLUMN waljet.consumer_dispatch.rival_stream IS 'The stream that another dispatcher would have given the consumer, since its workers name none.';
COMMENT ON COLUMN waljet.consumer_dispatch.rival_seen_at IS 'When that dispatcher last said so.';

-- A dispatcher writes these rows only when it stops. A ticket is valid while its row has the consumer's present epoch
-- and subject. A rewind changes the epoch. A restart, a restore and a copy of the database change the subject.
CREATE TABLE waljet.consumer_job (
    consumer     integer     NOT NULL REFERENCES waljet.consumer ON DELETE CASCADE,
    owner_lock   bigint      NOT NULL,
    task         bigint      NOT NULL,
    events       bigint[]    NOT NULL,  -- the numbers of its rows in waljet.consumer_event
    epoch        bigint,  -- NULL if the ticket is revoked
    work_subject text,
    terms        text        NOT NULL,  -- its limits and its rules for retries, as JSON
    reported_at  timestamptz NOT NULL DEFAULT clock_timestamp(),
    outcome      bytea,  -- its worker's answer, as JSON in UTF-8
    PRIMARY KEY (consumer, owner_lock, task)
);
COMMENT ON TABLE waljet.consumer_job IS 'The long jobs that have outlived their dispatcher, and what that has last heard of them.';

-- A row for each name that a renamed consumer has or had. Only triggers write it, and only functions read it, so no role
-- needs a privilege for it.
CREATE TABLE waljet.consumer_alias (
    name         text COLLATE "C" PRIMARY KEY,
    present_name text COLLATE "C" NOT NULL,
    first_name   text COLLATE "C" NOT NULL
);
COMMENT ON TABLE waljet.consumer_alias IS 'All names of the consumers that were renamed.';

-- While a consumer has rows here, its waljet.consumer_dispatch.handover has no waits. Each row has a list of
-- [limit, [counter, milliseconds until the rate allows a start, milliseconds until the pause ends]]. A counter is the
-- hash of a tenant. Of several waits with one counter, the longest counts.
CREATE TABLE waljet.consumer_wait (
    consumer   integer     NOT NULL REFERENCES waljet.consumer ON DELETE CASCADE,
    number     bigint      NOT NULL,
    written_at timestamptz NOT NULL DEFAULT now(),
    waits      jsonb       NOT NULL,
    PRIMARY KEY (consumer, number)
);
COMMENT ON TABLE waljet.consumer_wait IS 'A log of the quotas that tenants have used, and of their pauses, for the next dispatcher.';

-- Grants decide who may use the tables. Some databases turn this on for every new table, and then only its owner sees a
-- row.
ALTER TABLE waljet.consumer DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.consumer_position DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.consumer_done DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.consumer_event DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.consumer_discarded DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.consumer_declaration DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.consumer_type DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.consumer_dispatch DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.consumer_job DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.consumer_alias DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.consumer_wait DISABLE ROW LEVEL SECURITY;

-- ==== Functions ====

-- The first statement of the transaction that has the effect. 1: process the event. 0: it was processed before. -1: another process is the
-- owner now, so roll back. An event of waljet.consumer_event has its number as sequence, and no time. The time limit, in milliseconds, is
-- for each later statement and each pause of the transaction: the server ends what the service has given up, or has lost the connection to.
CREATE OR REPLACE FUNCTION waljet.begin_event(consumer integer, epoch bigint, sequence bigint, stored_at bigint, time_limit integer) RETURNS integer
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
    -- At other levels the snapshot may be older than the lock. This fails if the consumer's row has changed since, and
    -- otherwise does nothing. Fence 3 of waljet.claim explains why.
    IF current_setting('transaction_isolation') <> 'read committed' THEN
        INSERT INTO waljet.consumer (id, name, stream, stream_created) OVERRIDING SYSTEM VALUE
        SELECT c.id, '', '', 0 FROM waljet.consumer c WHERE c.id = $1
        ON CONFLICT (id) DO NOTHING;
        IF FOUND THEN
            RAISE serialization_failure USING MESSAGE = 'waljet.begin_event: the consumer has just been removed';
        END IF;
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

-- Returns the subject at which the workers of a consumer ask for tasks. A copy of the database on the same server has
-- the same identities, but gets other subjects.
CREATE OR REPLACE FUNCTION waljet.work_subject(identity uuid) RETURNS text
    LANGUAGE sql STABLE
    SET search_path = pg_catalog, pg_temp
AS $$
    SELECT format('_WALJET_WORK.%s.%s-%s-%s', replace($1::text, '-', ''), oid,
        to_regclass('waljet.consumer_type')::oid, (extract(epoch FROM pg_postmaster_start_time()) * 1e6)::bigint)
    FROM pg_database WHERE datname = current_database()
$$;

-- A worker calls this at its start. It declares a consumer or adds types to it, and returns the consumer's subject.
--
-- The default of start is 'first', and also records that nobody has chosen it. The libraries pass the same expression, which
-- works with an older schema too: a release may declare its workers before waljet has migrated the database.
CREATE OR REPLACE FUNCTION waljet.add_consumer(
    name text, types text[], start text DEFAULT set_config('waljet.default_start', 'first', true),
    attempts integer DEFAULT 15
) RETURNS text
    LANGUAGE plpgsql VOLATILE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    RETURN waljet.add_consumer($1, $2, $3, $4, NULL);
END
$$;
COMMENT ON FUNCTION waljet.add_consumer(text, text[], text, integer) IS
    'Declares a consumer, or adds types to it. Returns the subject at which its workers ask for events.';

-- COMMIT reads each open cursor WITH HOLD to its end. That of waljet.claim calls this.
CREATE OR REPLACE FUNCTION waljet.refuse_commit() RETURNS boolean
    LANGUAGE plpgsql VOLATILE
AS $$
BEGIN
    RAISE SQLSTATE 'WJ003' USING MESSAGE = 'the handler has committed its transaction, so it was rolled back',
        HINT = 'Remove the commit from the handler: the worker commits when the handler returns.';
END
$$;

-- Makes the effect of an event happen once, however many workers get the event.
--
-- One dispatcher at a time owns a consumer. It gives workers tasks, each with one or more events and a ticket. A worker
-- calls this function with the ticket, runs its handler in the same transaction, and commits. The function marks the
-- events as done, so the mark and the handler's effect are committed together or not at all.
--
-- THE TICKET is a list of numbers, such as '1,4,8231907,19,31000,-1,77,851040000000000,52719,-90412':
--
--   1                consumer_id     the consumer's row in waljet.consumer
--   4                owner_epoch     the epoch of that row; each new owner raises it by one
--   8231907          owner_lock      a random number, on which the owner's connection holds an exclusive advisory lock
--   19               task            the number of the task
--   31000            time_limit_ms   for each later statement, and for the idle time between statements
--   -1               stream_count    how many of the events come straight from the stream; negative if the ticket
--                                    has fingerprints, which those of older dispatchers lack
--   77               sequences       for each of those, its sequence in the stream
--   851040000000000  stored_at       for each of those, when the stream stored it, which tells two events apart if a
--                                    stream that lost messages has used a sequence again
--   52719            fingerprints    for each of those, a number by which the next owner knows the event after a
--                                    refill of the stream, which changes stored_at
--   -90412           id_hashes       for each of those, a number by which the next owner knows the event after a
--                                    restore of the database, which can change its sequence; they are negative, and
--                                    the tickets of older dispatchers lack them
--   (none here)      row_numbers     the rest: for each event that waits in waljet.consumer_event, such as a retry,
--                                    the number of its row
--
-- THE MARK. An event can have several tickets: if a worker seems dead, another one gets the event, and the first may
-- still wake up. For an event from the stream, the mark is a new row in waljet.consumer_done. The owner keeps that row
-- as long as one of its tickets for the event may still be claimed. For an event that waits, the mark is that its row
-- is deleted. Only one transaction can insert or delete the same row. A second one waits for the end of the first, and
-- gets the event only if the first was rolled back.
--
-- THE FENCE refuses the tickets of a former owner. That is needed because a new owner deletes old marks, and goes on to
-- later events of the same aggregate. Its three parts are numbered in waljet.claim_events.
--
-- A LONG JOB is exempt from the fence while waljet.consumer_job has its ticket. It needs none: all its events are rows,
-- which hold back their aggregates until they are deleted, whoever the owner is.
--
-- THE OUTCOMES. After an error, the transaction can only roll back, which also undoes the marks of this call.
--
--   true    All events of the ticket belong to this transaction. The result is never false.
--   WJ001   Another transaction has committed at least one of the events, or an operator has removed its row.
--   WJ002   The ticket's owner is replaced or disconnected, or the ticket is for another database. The next owner hands
--           the events out again, unless they are done.
--   WJ005   The consumer is bound to a role, and the session's login is no member of it.
--   22023   The text is no ticket. A malformed or very large number in it gives 22P02 or 22003 instead.
--
-- Above READ COMMITTED, PostgreSQL may report a serialization failure (40001) instead of WJ001 or WJ002.
--
-- With guard => true, COMMIT fails with WJ003 unless the worker has run CLOSE waljet_guard. So a handler that commits
-- by itself, in the middle of its work, gets an error, and its work so far is rolled back.
--
-- THE SHORT PATH below accepts the usual ticket: one event from the stream, at READ COMMITTED, with no takeover under
-- way. Every other ticket goes to waljet.claim_events, which also finds the reason for a refusal. PL/pgSQL sets up
-- each expression again in every transaction, so each operator here has a cost: test_cost.py in clients/conformance
-- counts it.
CREATE OR REPLACE FUNCTION waljet.claim(ticket text, guard boolean DEFAULT false) RETURNS boolean
    LANGUAGE plpgsql VOLATILE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    one record;
BEGIN
    IF ticket COLLATE "C" LIKE '%,-1,%,%,%,-%' AND split_part(ticket COLLATE "C", ',', 11) = ''
        AND current_setting('transaction_isolation') = 'read committed'
    THEN
        one := ('(' || ticket || ')')::waljet.single_ticket;
        -- The time limits, fence 1, fence 2, and the label of the task. set_config returns the value that it has set.
        IF (current_setting('statement_timeout') = '0' AND current_setting('idle_in_transaction_session_timeout') = '0'
                AND set_config('statement_timeout',
                    set_config('idle_in_transaction_session_timeout', one.time_limit_ms, true), true) IS NOT NULL
                OR waljet.limit_transaction(one.time_limit_ms))
            AND pg_try_advisory_xact_lock_shared(1463897418, one.consumer_id)
            AND NOT pg_try_advisory_xact_lock_shared(one.owner_lock)
            AND pg_try_advisory_xact_lock_shared((one.owner_lock >> 32)::integer, one.task)
        THEN
            -- Fence 3 needs a snapshot from after the lock of fence 1, so this has to be a separate statement.
            INSERT INTO waljet.consumer_done (consumer, sequence, stored_at, fingerprint, id_hash)
            SELECT c.id, one.sequence, one.stored_at, one.fingerprint, one.id_hash FROM waljet.consumer c
            WHERE c.id = one.consumer_id AND c.epoch = one.owner_epoch
                AND (c.bound_role IS NULL OR pg_has_role(session_user, to_regrole(quote_ident(c.bound_role)), 'MEMBER'))
            ON CONFLICT DO NOTHING;
            IF FOUND THEN
                IF guard THEN
                    EXECUTE 'DECLARE waljet_guard NO SCROLL CURSOR WITH HOLD FOR SELECT waljet.refuse_commit()';
                END IF;
                RETURN FOUND;
            END IF;
        END IF;
    END IF;
    RETURN waljet.claim_events(ticket, guard);
END
$$;
COMMENT ON FUNCTION waljet.claim(text, boolean) IS
    'Claims the events of a ticket for this transaction, or raises an error.';

-- Returns a text that changes if a dump is restored, if a backup is recovered to a point in time, or if a standby is
-- promoted. A restart does not change it, and neither does a snapshot of the disk that is put back.
CREATE OR REPLACE FUNCTION waljet.database_history() RETURNS text
    LANGUAGE plpgsql VOLATILE
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    objects constant text := (SELECT format('%s %s', oid, to_regclass('waljet.consumer_type')::oid)
        FROM pg_database WHERE datname = current_database());
BEGIN
    -- The name of a WAL file begins with its timeline.
    RETURN format('%s %s %s', objects, (pg_control_system()).system_identifier,
        left(pg_walfile_name(pg_current_wal_insert_lsn()), 8));
EXCEPTION WHEN insufficient_privilege OR feature_not_supported OR object_not_in_prerequisite_state THEN
    -- Some managed services do not offer these functions.
    RETURN objects;
END
$$;

-- Returns whether a dump is being restored. A dump creates empty tables first, then their rows, and then their keys.
-- A row that somebody adds meanwhile would come twice, and the key could not be created.
CREATE OR REPLACE FUNCTION waljet.is_being_restored() RETURNS boolean
    LANGUAGE sql STABLE
    SET search_path = pg_catalog, pg_temp
AS $$
    SELECT count(*) < 7 FROM pg_constraint k JOIN pg_class c ON c.oid = k.conrelid
    WHERE k.contype = 'p' AND c.relnamespace = to_regnamespace('waljet') AND c.relname IN ('consumer',
        'consumer_position', 'consumer_done', 'consumer_event', 'consumer_declaration', 'consumer_type',
        'consumer_dispatch')
$$;

-- Raises WJ005 unless the session's login is the role to which a consumer is bound, or a member of it.
CREATE OR REPLACE FUNCTION waljet.check_bound_role(consumer text, bound_role text) RETURNS void
    LANGUAGE plpgsql STABLE
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    hint constant text := 'to change that: waljet consumers bind NAME ROLE';
BEGIN
    IF pg_has_role(session_user, to_regrole(quote_ident(bound_role))::oid, 'MEMBER') IS NOT TRUE THEN
        RAISE SQLSTATE 'WJ005' USING HINT = hint, MESSAGE = format(
            'consumer "%s" is bound to role "%s", and role "%s" is no member of it; %s',
            consumer, bound_role, session_user, hint);
    END IF;
END
$$;

-- Adds types to a declaration. A new type counts from now on, unless the database may have lost an earlier declaration
-- of it. That is possible as long as no worker has been served since the database came back.
CREATE OR REPLACE FUNCTION waljet.add_types(consumer text, types text[], since timestamptz) RETURNS void
    LANGUAGE plpgsql VOLATILE
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    served record;
    counts_from timestamptz := $3;
    counts_after bigint;
    unsure_until timestamptz;
BEGIN
    SELECT s.database_history, s.server_started_at, p.done_to, p.stored_at INTO served
    FROM waljet.consumer c JOIN waljet.consumer_position p ON p.consumer = c.id
        JOIN waljet.consumer_dispatch s ON s.consumer = c.id
    WHERE c.name = $1 AND $3 IS NOT NULL;
    IF served.database_history <> waljet.database_history() THEN
        -- The database was restored. The effects after its position are lost, so the type counts from there.
        counts_after := served.done_to;
        counts_from := least($3, timestamptz '2000-01-01 00:00+00' + served.stored_at * interval '1 microsecond');
    ELSIF served.server_started_at <> pg_postmaster_start_time() THEN
        -- A restart looks like a snapshot that was put back. If it matters which one it was, the dispatcher stops.
        unsure_until := $3;
    END IF;
    INSERT INTO waljet.consumer_type (name, pattern, since, counts_after, unsure_until)
    SELECT $1, t, counts_from, counts_after, unsure_until FROM unnest($2) t ON CONFLICT DO NOTHING;
    IF (SELECT count(*) FROM waljet.consumer_type t WHERE t.name = $1) > 1000 THEN
        RAISE invalid_parameter_value USING
            MESSAGE = format('waljet.add_consumer: consumer %s would have more than 1000 types', $1),
            HINT = 'Use patterns such as order.*, and remove old types with: waljet consumers drop-type NAME TYPE';
    END IF;
END
$$;

-- Raises WJ004 if a consumer has another stream than the one that is wanted.
CREATE OR REPLACE FUNCTION waljet.check_stream(consumer text, present text, wanted text) RETURNS void
    LANGUAGE plpgsql IMMUTABLE
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    -- A name that a shell would change is left for the reader to fill in.
    plain constant text := '^[A-Za-z0-9_][A-Za-z0-9_.-]*$';
    hint constant text := format('to move it: waljet consumers move %s --stream %s',
        CASE WHEN consumer COLLATE "C" ~ plain THEN consumer ELSE 'NAME' END,
        CASE WHEN wanted COLLATE "C" ~ plain THEN wanted ELSE 'STREAM' END);
BEGIN
    IF present COLLATE "C" <> wanted THEN
        RAISE SQLSTATE 'WJ004' USING HINT = hint,
            MESSAGE = format('consumer "%s" has the stream "%s", not "%s"; %s', consumer, present, wanted, hint);
    END IF;
END
$$;

-- A worker calls this at its start. It declares a consumer or adds types to it, and returns the consumer's subject.
-- With NULL as stream, the consumer keeps its stream, and a new one gets nats.stream of the dispatcher.
--
--   WJ004   The consumer has another stream.
--   WJ005   The consumer is bound to a role, and the session's login is no member of it.
--   WJ006   The consumer is new, and the database has as many as it may have.
--   55000   A dump is being restored. The worker tries again.
--   22023   An argument is wrong.
CREATE OR REPLACE FUNCTION waljet.add_consumer(name text, types text[], start text, attempts integer, stream text)
    RETURNS text
    LANGUAGE plpgsql VOLATILE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
#variable_conflict use_column
DECLARE
    wrong constant text := CASE
        WHEN coalesce(octet_length($1), 0) NOT BETWEEN 1 AND 200 THEN
            format('the name has %s bytes, expected 1 to 200', coalesce(octet_length($1), 0))
        WHEN coalesce(cardinality($2), 0) NOT BETWEEN 1 AND 1000 THEN
            format('there are %s types, expected 1 to 1000, such as order.created', coalesce(cardinality($2), 0))
        WHEN EXISTS (SELECT FROM unnest($2) t WHERE coalesce(octet_length(t), 0) NOT BETWEEN 1 AND 255) THEN
            'a type is empty or too long, expected 1 to 255 bytes'
        WHEN coalesce($3, '') NOT IN ('first', 'new') THEN format('start is %L, expected first or new', $3)
        WHEN coalesce($4, 0) < 1 THEN format('attempts is %L, expected at least 1', $4)
        WHEN octet_length($5) NOT BETWEEN 1 AND 255 OR $5 COLLATE "C" ~ E'[[:space:][:cntrl:].*>/\\\\]' THEN
            format('stream is %L, expected a name of 1 to 255 bytes, such as SHIPPING', left($5, 300))
    END;
    counts_from timestamptz := clock_timestamp();
    declared record;
    has_start constant boolean := current_setting('waljet.default_start', true) IS DISTINCT FROM $3;
    -- A control character, and a space of any width. In UTF-8 as hexadecimal digits, since the database's encoding may
    -- lack these characters.
    control constant text := '^(..)*([01].|7f|c2[89])';
    space constant text := '(20|c2a0|e19a80|e2808[0-9ab]|e280a[89f]|e2819f|e38080|efbbbf)';
    invisible constant text := '([01].|7f|c2[89].|' || space || ')+';
    ends constant text := '^' || invisible || '|' || invisible || '$';
    twin text;
    judged record;
BEGIN
    IF wrong IS NOT NULL THEN
        RAISE invalid_parameter_value USING MESSAGE = 'waljet.add_consumer: ' || wrong;
    END IF;
    PERFORM set_config('waljet.default_start', '', true);
    IF waljet.is_being_restored() THEN
        RAISE object_not_in_prerequisite_state USING
            MESSAGE = 'waljet.add_consumer: the tables of consumers lack their primary keys, as during a restore';
    END IF;
    -- A former name stands for the present one. The lock waits for a rename that has begun, and keeps the next one away.
    LOOP
        PERFORM FROM waljet.consumer_declaration WHERE name = $1 FOR NO KEY UPDATE;
        EXIT WHEN waljet.present_name($1) = $1 COLLATE "C";
        $1 := waljet.present_name($1);
    END LOOP;
    -- Workers declare again at each start. So only what is new is checked, and no running service stops.
    IF encode(convert_to($1, 'UTF8'), 'hex') COLLATE "C" ~ (control || '|^' || space || '|' || space || '$')
        AND NOT EXISTS (SELECT FROM waljet.consumer_declaration WHERE name = $1)
        AND NOT EXISTS (SELECT FROM waljet.consumer WHERE name = $1)
    THEN
        -- A stray blank in the name of a running service would repeat all its effects.
        SELECT name INTO twin FROM (SELECT name FROM waljet.consumer_declaration UNION SELECT name FROM waljet.consumer) known
        WHERE name <> $1 AND regexp_replace(encode(convert_to(name, 'UTF8'), 'hex') COLLATE "C", ends, '', 'g')
            = regexp_replace(encode(convert_to($1, 'UTF8'), 'hex') COLLATE "C", ends, '', 'g');
        IF FOUND THEN
            RAISE invalid_parameter_value USING MESSAGE = format('waljet.add_consumer: the name %s differs from that of '
                'consumer %s only in invisible characters, and would get all its events again; use that name',
                to_json($1), to_json(twin));
        END IF;
        RAISE WARNING 'waljet.add_consumer: the name % has a control character, or begins or ends with a space; each '
            'other spelling is another consumer', to_json($1);
    END IF;
    -- Patterns in the style of other systems would match no event. But a real type can have a space or a comma.
    FOR judged IN
        SELECT given, CASE
            WHEN hex COLLATE "C" ~ control THEN 'has a control character; remove that character'
            WHEN given ~ '(^|[.])[>#%]([.]|$)' THEN
                'has a wildcard that waljet does not know; write * for any characters, as in order.*'
            WHEN given ~ '^[.]|^[^.]*[.]$' THEN
                'has nothing on one side of its dot; write * for any characters, as in order.*'
        END AS refusal, CASE
            WHEN hex COLLATE "C" ~ ('^' || space || '|' || space || '$') THEN
                'begins or ends with a space; remove that character'
            WHEN given ~ '^[^<]*([,;|]|[.][^<]* [^<]*[.])' THEN 'has several types in one text; name each type by '
                'itself; if one type really has the separator, write * in its place'
        END AS warning
        FROM unnest($2 COLLATE "C") given, encode(convert_to(given, 'UTF8'), 'hex') hex
        WHERE given NOT IN (SELECT pattern FROM waljet.consumer_type WHERE name = $1)
    LOOP
        IF judged.refusal IS NOT NULL THEN
            RAISE invalid_parameter_value USING
                MESSAGE = format('waljet.add_consumer: the type %s %s', to_json(judged.given), judged.refusal);
        ELSIF judged.warning IS NOT NULL THEN
            RAISE WARNING 'waljet.add_consumer: the type % %', to_json(judged.given), judged.warning;
        END IF;
    END LOOP;
    -- If a crash lost the declaration, events of its types would be skipped.
    IF current_setting('synchronous_commit') = 'off' THEN
        PERFORM set_config('synchronous_commit', 'on', true);
    END IF;
    INSERT INTO waljet.consumer_declaration (name, attempts, declared_at, stream) VALUES ($1, $4, counts_from, $5)
    ON CONFLICT DO NOTHING RETURNING identity, stream, bound_role INTO declared;
    IF NOT FOUND THEN
        UPDATE waljet.consumer_declaration SET attempts = $4, declared_at = counts_from, stream = coalesce(stream, $5)
        WHERE name = $1 RETURNING identity, stream, bound_role INTO STRICT declared;
        -- A consumer that has not begun takes the start that a worker chooses later.
        UPDATE waljet.consumer_declaration SET start_check = NULL WHERE name = $1 AND start_check IS NOT NULL AND has_start;
        IF FOUND AND $3 = 'new' AND NOT EXISTS (SELECT FROM waljet.consumer WHERE name = $1) THEN
            UPDATE waljet.consumer_type t SET since = d.first_declared_at FROM waljet.consumer_declaration d
            WHERE d.name = $1 AND t.name = $1 AND t.since IS NULL;
        END IF;
    ELSIF (SELECT count(*) FROM waljet.consumer_declaration) > 1000 THEN
        RAISE SQLSTATE 'WJ006' USING MESSAGE = format(
            'consumer "%s" is new, but the database has 1000 consumers, which is the most; all replicas of a service '
            'need the same name; to remove one: waljet consumers remove NAME', $1);
    -- A consumer of the crate that becomes one of workers continues at its position.
    ELSIF $3 = 'first' OR EXISTS (SELECT FROM waljet.consumer WHERE name = $1) THEN
        counts_from := NULL;
        -- Consumers that begin within a minute of each other belong to one first deployment. One that reads the stream
        -- itself has no declaration, and so no age.
        UPDATE waljet.consumer_declaration SET start_check = 'due' WHERE name = $1 AND NOT has_start
            AND NOT EXISTS (SELECT FROM waljet.consumer WHERE name = $1)
            AND (EXISTS (SELECT FROM waljet.consumer_declaration WHERE first_declared_at < now() - interval '1 minute')
                OR EXISTS (SELECT name FROM waljet.consumer EXCEPT SELECT name FROM waljet.consumer_declaration));
    END IF;
    IF declared.bound_role IS NOT NULL THEN
        PERFORM waljet.check_bound_role($1, declared.bound_role);
    END IF;
    PERFORM waljet.check_stream($1, coalesce((SELECT stream FROM waljet.consumer WHERE name = $1), declared.stream), $5);
    PERFORM waljet.add_types($1, $2, counts_from);
    RETURN waljet.work_subject(declared.identity);
END
$$;
COMMENT ON FUNCTION waljet.add_consumer(text, text[], text, integer, text) IS
    'Declares a consumer of a stream, or adds types to it. Returns the subject at which its workers ask for events.';

-- A consumer must not be created for another stream than its workers have named, as a service with the crate might do,
-- nor while it waits for a start. The function has its owner's privileges, because such a service may not read declarations.
CREATE OR REPLACE FUNCTION waljet.keep_declared_stream() RETURNS trigger
    LANGUAGE plpgsql VOLATILE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    declared record;
BEGIN
    SELECT stream, start_check INTO declared FROM waljet.consumer_declaration WHERE name = NEW.name;
    IF declared.stream <> NEW.stream THEN
        RAISE SQLSTATE 'WJ004' USING MESSAGE = format(
            'consumer "%s" names the stream "%s", not "%s"; it needs a dispatcher of waljet 0.3.0 or later',
            NEW.name, declared.stream, NEW.stream);
    END IF;
    -- A dispatcher of 0.7.0 does not know the pause, and would run all old events.
    IF declared.start_check IS NOT NULL THEN
        RAISE SQLSTATE 'WJ004' USING MESSAGE = format(
            'consumer "%s" is new, and may get old events; set the start option of its workers to first or new', NEW.name);
    END IF;
    RETURN NEW;
END
$$;

-- Workers have declared their types to this database as it is now. So a type that comes later is really new.
CREATE OR REPLACE FUNCTION waljet.note_database_history() RETURNS trigger
    LANGUAGE plpgsql VOLATILE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    NEW.database_history := waljet.database_history();
    NEW.server_started_at := pg_postmaster_start_time();
    RETURN NEW;
END
$$;

-- The same as the function with five arguments, but the mark also has the fingerprint of the event's message and the hash
-- of its id. With these, the mark matches its event after the stream was rebuilt.
CREATE OR REPLACE FUNCTION waljet.begin_event(
    consumer integer, epoch bigint, sequence bigint, stored_at bigint, time_limit integer, fingerprint bigint,
    id_hash bigint
) RETURNS integer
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
    -- At other levels the snapshot may be older than the lock. This fails if the consumer's row has changed since, and
    -- otherwise does nothing. Fence 3 of waljet.claim explains why.
    IF current_setting('transaction_isolation') <> 'read committed' THEN
        INSERT INTO waljet.consumer (id, name, stream, stream_created) OVERRIDING SYSTEM VALUE
        SELECT c.id, '', '', 0 FROM waljet.consumer c WHERE c.id = $1
        ON CONFLICT (id) DO NOTHING;
        IF FOUND THEN
            RAISE serialization_failure USING MESSAGE = 'waljet.begin_event: the consumer has just been removed';
        END IF;
    END IF;
    IF $4 IS NULL THEN
        DELETE FROM waljet.consumer_event e USING waljet.consumer c
        WHERE e.number = $3 AND e.consumer = $1 AND c.id = $1 AND c.epoch = $2;
    ELSE
        INSERT INTO waljet.consumer_done (consumer, sequence, stored_at, fingerprint, id_hash)
        SELECT $1, $3, $4, $6, $7 FROM waljet.consumer c WHERE c.id = $1 AND c.epoch = $2
        ON CONFLICT DO NOTHING;
    END IF;
    IF FOUND THEN
        RETURN 1;
    END IF;
    PERFORM FROM waljet.consumer c WHERE c.id = $1 AND c.epoch = $2;
    RETURN FOUND::integer - 1;
END
$$;

-- Keeps the tickets of long jobs valid at a takeover. A service with the crate cannot adopt those jobs, and would start
-- them a second time, so it stays a standby for as long as one is reported as running.
CREATE OR REPLACE FUNCTION waljet.pass_jobs_on() RETURNS trigger
    LANGUAGE plpgsql VOLATILE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    IF current_setting('waljet.adopts_jobs', true) = 'on' THEN
        UPDATE waljet.consumer_job SET epoch = NEW.epoch WHERE consumer = OLD.id AND epoch = OLD.epoch;
    ELSIF EXISTS (
        SELECT FROM waljet.consumer_job WHERE consumer = OLD.id AND epoch = OLD.epoch AND outcome IS NULL
            AND clock_timestamp() - reported_at BETWEEN interval '0' AND interval '6 s'
    ) THEN
        RETURN NULL;
    END IF;
    RETURN NEW;
END
$$;

-- The same as the function without first_types. If one of those types is new, it also gets its earlier events.
-- It has only the caller's privileges, so the roles of workers need no further grant.
CREATE OR REPLACE FUNCTION waljet.add_consumer(
    name text, types text[], start text, attempts integer, stream text, first_types text[]
) RETURNS text
    LANGUAGE plpgsql VOLATILE
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    subject text;
BEGIN
    IF NOT first_types <@ types THEN
        RAISE invalid_parameter_value USING
            MESSAGE = 'waljet.add_consumer: first_types has a type that is not among the types';
    END IF;
    -- The trigger note_new_type reads this.
    PERFORM set_config('waljet.first_types', first_types::text, true);
    IF stream IS NULL THEN
        subject := waljet.add_consumer($1, $2, $3, $4);
    ELSE
        subject := waljet.add_consumer($1, $2, $3, $4, $5);
    END IF;
    PERFORM set_config('waljet.first_types', '', true);
    RETURN subject;
END
$$;

-- The record of a new consumer is complete. If it was a service with the crate, that may have processed any event.
CREATE OR REPLACE FUNCTION waljet.note_new_consumer() RETURNS trigger
    LANGUAGE plpgsql VOLATILE
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    NEW.recorded_since := NULL;
    IF EXISTS (SELECT FROM waljet.consumer WHERE name = NEW.name) THEN
        NEW.former_types := jsonb_build_array(jsonb_build_object('pattern', '*', 'noticed', NULL,
            'dropped_at', (extract(epoch FROM clock_timestamp() - '2000-01-01 00:00+00') * 1e6)::bigint));
    END IF;
    RETURN NEW;
END
$$;

-- Lets the dispatcher look for the earlier events of a new type.
CREATE OR REPLACE FUNCTION waljet.note_new_type() RETURNS trigger
    LANGUAGE plpgsql VOLATILE
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    NEW.needs_check := true;
    IF NEW.pattern = ANY (nullif(current_setting('waljet.first_types', true), '')::text[]) THEN
        NEW.backfill := jsonb_build_object('pattern', NEW.pattern, 'holds_new_events', true);
    END IF;
    RETURN NEW;
END
$$;

-- Remembers which events a type has covered. That includes those which the dispatcher reads until it has noticed.
CREATE OR REPLACE FUNCTION waljet.note_dropped_type() RETURNS trigger
    LANGUAGE plpgsql VOLATILE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    UPDATE waljet.consumer_declaration SET former_types = former_types || jsonb_build_object(
        'pattern', OLD.pattern, 'counts_after', OLD.counts_after, 'oldest_transaction', OLD.oldest_transaction,
        'since', (extract(epoch FROM OLD.since - '2000-01-01 00:00+00') * 1e6)::bigint, 'noticed', NULL,
        'dropped_at', (extract(epoch FROM clock_timestamp() - '2000-01-01 00:00+00') * 1e6)::bigint)
    WHERE name = OLD.name;
    RETURN OLD;
END
$$;

-- A running backfill must end at or before the consumer's position, since the consumer reads the later events itself.
-- In another stream, nothing is left of it.
CREATE OR REPLACE FUNCTION waljet.shorten_backfills() RETURNS trigger
    LANGUAGE plpgsql VOLATILE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    consumer_name text;
    last_sequence bigint := 0;
BEGIN
    IF TG_TABLE_NAME = 'consumer' THEN
        consumer_name := OLD.name;
    ELSE
        SELECT name, NEW.done_to INTO consumer_name, last_sequence FROM waljet.consumer WHERE id = NEW.consumer;
    END IF;
    UPDATE waljet.consumer_type SET backfill = backfill || jsonb_build_object('to', last_sequence)
    WHERE name = consumer_name AND (backfill ->> 'to')::bigint > last_sequence;
    RETURN NULL;
END
$$;

-- Returns the name for which an alias stands. Any other name is returned as it is.
CREATE OR REPLACE FUNCTION waljet.present_name(consumer text) RETURNS text
    LANGUAGE plpgsql STABLE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    RETURN coalesce((SELECT present_name FROM waljet.consumer_alias WHERE name = $1 COLLATE "C"), $1);
END
$$;

-- Returns the name under which waljet.inbox has the ids of a consumer. That is its first one, since moving millions of
-- rows would stop its workers.
CREATE OR REPLACE FUNCTION waljet.inbox_name(consumer text) RETURNS text
    LANGUAGE plpgsql STABLE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    RETURN coalesce((SELECT first_name FROM waljet.consumer_alias WHERE name = $1 COLLATE "C"), $1);
END
$$;

-- Records a rename, forgets the names of a removed consumer, and raises WJ007 for a name that is taken. A consumer has a
-- row in waljet.consumer, in waljet.consumer_declaration, or in both, so this may run twice for one change.
CREATE OR REPLACE FUNCTION waljet.keep_aliases() RETURNS trigger
    LANGUAGE plpgsql VOLATILE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    original text COLLATE "C";
BEGIN
    IF TG_OP = 'DELETE' THEN
        original := waljet.inbox_name(OLD.name);
        DELETE FROM waljet.consumer_alias WHERE present_name = OLD.name
            AND NOT EXISTS (SELECT FROM waljet.consumer WHERE name = OLD.name)
            AND NOT EXISTS (SELECT FROM waljet.consumer_declaration WHERE name = OLD.name);
        -- An inbox outlasts its consumer, and protects the next one with that name.
        IF FOUND AND original <> OLD.name AND has_table_privilege(to_regclass('waljet.inbox_forgotten'), 'UPDATE') THEN
            UPDATE waljet.inbox SET consumer = OLD.name WHERE consumer = original;
            UPDATE waljet.inbox_forgotten SET consumer = OLD.name WHERE consumer = original;
        END IF;
        RETURN NULL;
    ELSIF TG_OP = 'INSERT' THEN
        -- This waits for a rename that has begun.
        PERFORM FROM waljet.consumer_declaration WHERE name = NEW.name FOR KEY SHARE;
    ELSIF NEW.name <> OLD.name THEN
        original := waljet.inbox_name(OLD.name);
        IF waljet.inbox_name(NEW.name) <> original AND has_table_privilege(to_regclass('waljet.inbox'), 'SELECT') THEN
            IF EXISTS (SELECT FROM waljet.inbox WHERE consumer = NEW.name) THEN
                RAISE SQLSTATE 'WJ007' USING MESSAGE = format('the inbox has ids of another consumer "%s"; if no service '
                    'needs them: DELETE FROM waljet.inbox WHERE consumer = %1$L', NEW.name);
            END IF;
        END IF;
        INSERT INTO waljet.consumer_alias VALUES (OLD.name, NEW.name, original), (NEW.name, NEW.name, original)
        ON CONFLICT DO NOTHING;
        UPDATE waljet.consumer_alias SET present_name = NEW.name WHERE first_name = original;
    END IF;
    -- A program that knows no aliases would add a second consumer, and repeat all effects.
    IF waljet.present_name(NEW.name) <> NEW.name THEN
        RAISE SQLSTATE 'WJ007' USING MESSAGE = format('consumer "%s" was renamed to "%s"; use that name',
            NEW.name, waljet.present_name(NEW.name));
    END IF;
    RETURN NULL;
END
$$;

-- Moves that log into the handover at a takeover. So the next dispatcher has all waits, even if it may not read the
-- table.
CREATE OR REPLACE FUNCTION waljet.pass_waits_on() RETURNS trigger
    LANGUAGE plpgsql VOLATILE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
    SET jit = off
AS $$
BEGIN
    IF NOT EXISTS (SELECT FROM waljet.consumer_wait WHERE consumer = NEW.id) THEN
        RETURN NULL;
    END IF;
    WITH logged AS (
        DELETE FROM waljet.consumer_wait WHERE consumer = NEW.id
        RETURNING waits, greatest(floor(extract(epoch FROM now() - written_at) * 1000)::bigint, 0) AS age
    ), counters AS (
        SELECT (wait -> 0)::numeric AS id, (wait -> 1 -> 0)::numeric AS counter,
            greatest(max((wait -> 1 -> 1)::numeric - age), 0) AS until_start,
            greatest(max((wait -> 1 -> 2)::numeric - age), 0) AS until_resumption
        FROM logged, jsonb_array_elements(waits) wait GROUP BY 1, 2
    ), limits AS MATERIALIZED (
        SELECT id, jsonb_agg(ARRAY[counter, until_start, until_resumption]) AS waits
        FROM counters WHERE until_start > 0 OR until_resumption > 0 GROUP BY id
    )
    UPDATE waljet.consumer_dispatch SET handover_at = now(), handover = handover || jsonb_build_object('gates', ARRAY(
        SELECT gate || jsonb_build_object('waits', coalesce(waits, '[]'))
        FROM jsonb_array_elements(handover -> 'gates') gate LEFT JOIN limits ON id = (gate -> 'id')::numeric))
    WHERE consumer = NEW.id;
    RETURN NULL;
END
$$;

-- Keeps that copy up to date, whichever program binds or adds a consumer. If both happen at once, neither sees the
-- other's row. The copy is then made when the dispatcher writes the consumer's id into the declaration.
CREATE OR REPLACE FUNCTION waljet.copy_bound_role() RETURNS trigger
    LANGUAGE plpgsql VOLATILE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    UPDATE waljet.consumer c SET bound_role = d.bound_role FROM waljet.consumer_declaration d
    WHERE c.name = NEW.name AND d.name = NEW.name AND c.bound_role IS DISTINCT FROM d.bound_role;
    RETURN NULL;
END
$$;

-- Lets the server end a transaction that its worker has given up. If the session has a shorter limit, that one stays.
-- The result is always true.
CREATE OR REPLACE FUNCTION waljet.limit_transaction(milliseconds text) RETURNS boolean
    LANGUAGE plpgsql VOLATILE
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    setting text;
BEGIN
    FOREACH setting IN ARRAY '{statement_timeout,idle_in_transaction_session_timeout}'::text[] LOOP
        IF current_setting(setting)::interval NOT BETWEEN interval '1 ms' AND milliseconds::float8 * interval '1 ms' THEN
            setting := set_config(setting, milliseconds, true);
        END IF;
    END LOOP;
    RETURN true;
END
$$;

-- Does the work of waljet.claim for any ticket. It has only the caller's privileges, so a worker cannot use it directly.
--
-- Its settings make a session plan each statement once, and use the indexes even if the tables were almost empty at
-- that time.
CREATE OR REPLACE FUNCTION waljet.claim_events(ticket text, guard boolean) RETURNS boolean
    LANGUAGE plpgsql VOLATILE
    SET search_path = pg_catalog, pg_temp
    SET plan_cache_mode = force_generic_plan
    SET enable_seqscan = off
    SET jit = off
AS $$
DECLARE
    -- If the text has other characters, this and all values below are NULL.
    numbers constant bigint[] :=
        CASE WHEN ticket COLLATE "C" !~ '[^0-9,-]' THEN string_to_array(ticket, ',') END;
    consumer_id   constant integer  := numbers[1];
    owner_epoch   constant bigint   := numbers[2];
    owner_lock    constant bigint   := numbers[3];
    task          constant bigint   := numbers[4];
    time_limit_ms constant bigint   := numbers[5];
    stream_count  constant integer  := abs(numbers[6]);
    stream_end    constant integer  :=
        6 + stream_count * CASE WHEN numbers[6] >= 0 THEN 2 WHEN numbers[7 + 3 * stream_count] < 0 THEN 4 ELSE 3 END;
    waiting_count constant integer  := cardinality(numbers) - stream_end;
    sequences     constant bigint[] := numbers[7 : 6 + stream_count];
    stored_at     constant bigint[] := numbers[7 + stream_count : 6 + 2 * stream_count];
    fingerprints  constant bigint[] := numbers[7 + 2 * stream_count : least(6 + 3 * stream_count, stream_end)];
    id_hashes     constant bigint[] := numbers[7 + 3 * stream_count : stream_end];
    row_numbers bigint[];
    inserted integer := 0;
    deleted integer := 0;
    is_limited boolean;
BEGIN
    IF (waiting_count >= 0 AND stream_count + waiting_count > 0) IS NOT TRUE THEN
        RAISE invalid_parameter_value USING MESSAGE = format('waljet.claim: %L is no ticket', left(ticket, 100));
    END IF;

    -- Every role can read the numbers of a ticket in pg_locks, so a ticket does not prove who may use it.
    PERFORM waljet.check_bound_role(d.name, d.bound_role)
    FROM waljet.consumer c JOIN waljet.consumer_declaration d USING (name)
    WHERE c.id = consumer_id AND d.bound_role IS NOT NULL;

    -- An assignment costs less than PERFORM.
    is_limited := waljet.limit_transaction(time_limit_ms::text);

    IF stream_count = 0 THEN
        row_numbers := numbers[7 :];
        -- A long job does not take the lock of fence 1, since a takeover would end its transaction. A rewind or a
        -- removal waits for the locks on its rows instead.
        IF EXISTS (
            SELECT FROM waljet.consumer_job j JOIN waljet.consumer c ON (c.id, c.epoch) = (j.consumer, j.epoch)
            WHERE (j.consumer, j.owner_lock, j.task, j.events) = (consumer_id, numbers[3], numbers[4], row_numbers)
                AND j.work_subject =
                    (SELECT waljet.work_subject(d.identity) FROM waljet.consumer_declaration d WHERE d.name = c.name)
        ) THEN
            PERFORM pg_advisory_xact_lock_shared((owner_lock >> 32)::integer, task::integer);
            DELETE FROM waljet.consumer_event e WHERE e.number = ANY (row_numbers) AND e.consumer + 0 = consumer_id;
            GET DIAGNOSTICS deleted = ROW_COUNT;
            IF deleted < waiting_count THEN
                RAISE SQLSTATE 'WJ001' USING MESSAGE = 'waljet.claim: another ticket for this event was committed';
            ELSIF guard THEN
                EXECUTE 'DECLARE waljet_guard NO SCROLL CURSOR WITH HOLD FOR SELECT waljet.refuse_commit()';
            END IF;
            RETURN true;
        END IF;
    END IF;

    -- Fence 1: the owner cannot change before this transaction ends. A new owner needs this lock exclusively to raise
    -- the epoch. 1463897418 is WALJ in ASCII. The attempt without waiting comes first only because it costs less.
    IF NOT pg_try_advisory_xact_lock_shared(1463897418, consumer_id) THEN
        PERFORM pg_advisory_xact_lock_shared(1463897418, consumer_id);
    END IF;

    -- Fence 2: the ticket's owner is still connected to this database. Its connection holds owner_lock, so the attempt
    -- to get that lock has to FAIL. The epoch alone would not prove this: epochs repeat after a restore and in a copy.
    IF NOT pg_try_advisory_xact_lock_shared(owner_lock)
        -- This lock is only a label in pg_locks. By it, the owner finds the transaction of a task that it has to end.
        -- Nobody takes it exclusively, so this attempt succeeds.
        AND pg_try_advisory_xact_lock_shared((owner_lock >> 32)::integer, task::integer)
    THEN
        -- Fence 3: each statement below marks events only if the consumer still has the ticket's epoch. Fence 2 is
        -- not enough, because the connection of a replaced owner may still be open.
        --
        -- Above READ COMMITTED, the snapshot may be older than the lock of fence 1, and show an old epoch. But a unique
        -- index knows the newest version of a row. If the snapshot does not show the version with which an INSERT
        -- conflicts, PostgreSQL reports a serialization failure. If it does show it, this statement writes and locks
        -- nothing. FOR SHARE would notice the same, but would make a multixact for each claim.
        IF current_setting('transaction_isolation') <> 'read committed' THEN
            INSERT INTO waljet.consumer (id, name, stream, stream_created) OVERRIDING SYSTEM VALUE
            SELECT c.id, '', '', 0 FROM waljet.consumer c WHERE c.id = consumer_id
            ON CONFLICT (id) DO NOTHING;
            IF FOUND THEN
                RAISE serialization_failure USING MESSAGE = 'waljet.claim: the consumer has just been removed';
            END IF;
        END IF;

        -- The two branches do the same, and the first is faster.
        IF stream_count = 1 THEN
            INSERT INTO waljet.consumer_done (consumer, sequence, stored_at, fingerprint, id_hash)
            SELECT c.id, sequences[1], stored_at[1], fingerprints[1], id_hashes[1] FROM waljet.consumer c
            WHERE c.id = consumer_id AND c.epoch = owner_epoch
            ON CONFLICT DO NOTHING;
            inserted := FOUND::integer;
        ELSIF stream_count > 1 THEN
            INSERT INTO waljet.consumer_done (consumer, sequence, stored_at, fingerprint, id_hash)
            SELECT c.id, sequences[i], stored_at[i], fingerprints[i], id_hashes[i]
            FROM waljet.consumer c, generate_series(1, stream_count) i
            WHERE c.id = consumer_id AND c.epoch = owner_epoch
            ON CONFLICT DO NOTHING;
            GET DIAGNOSTICS inserted = ROW_COUNT;
        END IF;
        IF waiting_count > 0 THEN
            row_numbers := numbers[stream_end + 1 :];
            -- "+ 0" keeps the planner from using an index on the consumer, so it uses the primary key.
            DELETE FROM waljet.consumer_event e
            WHERE e.number = ANY (row_numbers) AND e.consumer + 0 = consumer_id
                AND EXISTS (SELECT FROM waljet.consumer c WHERE c.id = consumer_id AND c.epoch = owner_epoch);
            GET DIAGNOSTICS deleted = ROW_COUNT;
        END IF;

        IF inserted = stream_count AND deleted = waiting_count THEN
            IF guard THEN
                -- COMMIT reads a cursor WITH HOLD that is still open, and so calls the function that raises WJ003.
                EXECUTE 'DECLARE waljet_guard NO SCROLL CURSOR WITH HOLD FOR SELECT waljet.refuse_commit()';
            END IF;
            RETURN true;
        END IF;
        -- An event was not marked. If the epoch is right, another transaction was first.
        IF EXISTS (SELECT FROM waljet.consumer c WHERE c.id = consumer_id AND c.epoch = owner_epoch) THEN
            RAISE SQLSTATE 'WJ001' USING MESSAGE = 'waljet.claim: another ticket for this event was committed';
        END IF;
    END IF;
    -- Fence 2 or fence 3 has refused the ticket.
    RAISE SQLSTATE 'WJ002' USING
        MESSAGE = 'waljet.claim: the ticket is from a former dispatcher, or for another database';
END
$$;

CREATE OR REPLACE FUNCTION waljet.consumers_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 18, '0.7.0' $$;

-- ==== Triggers ====

CREATE TRIGGER copy_bound_role AFTER INSERT ON waljet.consumer
    FOR EACH ROW EXECUTE FUNCTION waljet.copy_bound_role();
CREATE TRIGGER copy_declared_role AFTER INSERT OR UPDATE OF bound_role, consumer ON waljet.consumer_declaration
    FOR EACH ROW EXECUTE FUNCTION waljet.copy_bound_role();
CREATE TRIGGER end_backfills AFTER DELETE OR UPDATE OF stream ON waljet.consumer
    FOR EACH ROW EXECUTE FUNCTION waljet.shorten_backfills();
CREATE TRIGGER keep_aliases AFTER INSERT OR DELETE OR UPDATE OF name ON waljet.consumer
    FOR EACH ROW EXECUTE FUNCTION waljet.keep_aliases();
CREATE TRIGGER keep_declared_aliases AFTER INSERT OR DELETE OR UPDATE OF name ON waljet.consumer_declaration
    FOR EACH ROW EXECUTE FUNCTION waljet.keep_aliases();
CREATE TRIGGER keep_declared_stream BEFORE INSERT ON waljet.consumer
    FOR EACH ROW EXECUTE FUNCTION waljet.keep_declared_stream();
CREATE TRIGGER note_database_history BEFORE INSERT OR UPDATE OF workers ON waljet.consumer_dispatch
    FOR EACH ROW WHEN (NEW.workers > 0) EXECUTE FUNCTION waljet.note_database_history();
CREATE TRIGGER note_dropped_type BEFORE DELETE ON waljet.consumer_type
    FOR EACH ROW EXECUTE FUNCTION waljet.note_dropped_type();
CREATE TRIGGER note_new_consumer BEFORE INSERT ON waljet.consumer_declaration
    FOR EACH ROW EXECUTE FUNCTION waljet.note_new_consumer();
CREATE TRIGGER note_new_type BEFORE INSERT ON waljet.consumer_type
    FOR EACH ROW WHEN (NEW.since IS NOT NULL AND NEW.backfill IS NULL) EXECUTE FUNCTION waljet.note_new_type();
CREATE TRIGGER pass_jobs_on BEFORE UPDATE OF owner ON waljet.consumer
    FOR EACH ROW WHEN (NEW.epoch <> OLD.epoch) EXECUTE FUNCTION waljet.pass_jobs_on();
CREATE TRIGGER pass_waits_on AFTER UPDATE OF owner ON waljet.consumer
    FOR EACH ROW WHEN (NEW.epoch <> OLD.epoch) EXECUTE FUNCTION waljet.pass_waits_on();
CREATE TRIGGER shorten_backfills AFTER UPDATE OF done_to ON waljet.consumer_position
    FOR EACH ROW WHEN (NEW.done_to < OLD.done_to) EXECUTE FUNCTION waljet.shorten_backfills();

-- ==== Views ====

-- The fields of a ticket with one event from the stream. Only the row type of this view is used: a cast to it is the
-- cheapest way to parse a ticket. Unlike a plain type, a view can be created again by a script that runs twice.
CREATE OR REPLACE VIEW waljet.single_ticket AS
SELECT 0 AS consumer_id, 0::bigint AS owner_epoch, 0::bigint AS owner_lock, 0 AS task, ''::text AS time_limit_ms,
    0 AS stream_count, 0::bigint AS sequence, 0::bigint AS stored_at, 0::bigint AS fingerprint, 0::bigint AS id_hash
WHERE false;

-- ==== Privileges ====

-- The role of a worker needs:
--   GRANT USAGE ON SCHEMA waljet TO billing;
--   GRANT EXECUTE ON FUNCTION waljet.add_consumer(text, text[], text, integer), waljet.claim(text, boolean),
--       waljet.add_consumer(text, text[], text, integer, text) TO billing;
-- The role of a service with the crate needs, if it does not own the tables:
--   GRANT USAGE ON SCHEMA waljet TO billing;
--   GRANT SELECT, INSERT, UPDATE, DELETE
--       ON waljet.consumer, waljet.consumer_position, waljet.consumer_done, waljet.consumer_event TO billing;
--   GRANT SELECT (consumer, due), DELETE ON waljet.consumer_discarded TO billing;
--   GRANT EXECUTE ON FUNCTION waljet.begin_event(integer, bigint, bigint, bigint, integer) TO billing;

REVOKE EXECUTE ON FUNCTION waljet.add_consumer(text, text[], text, integer), waljet.claim(text, boolean) FROM PUBLIC;
GRANT EXECUTE ON FUNCTION waljet.refuse_commit(), waljet.work_subject(uuid) TO PUBLIC;
GRANT EXECUTE ON FUNCTION waljet.stream_marks() TO PUBLIC;
REVOKE EXECUTE ON FUNCTION waljet.add_consumer(text, text[], text, integer, text), waljet.add_types,
    waljet.keep_declared_stream, waljet.note_database_history FROM PUBLIC;
GRANT EXECUTE ON FUNCTION waljet.oldest_transaction() TO PUBLIC;
GRANT EXECUTE ON FUNCTION waljet.begin_event(integer, bigint, bigint, bigint, integer, bigint, bigint) TO PUBLIC;
REVOKE EXECUTE ON FUNCTION waljet.pass_jobs_on FROM PUBLIC;
GRANT EXECUTE ON FUNCTION waljet.add_consumer(text, text[], text, integer, text, text[]) TO PUBLIC;
REVOKE EXECUTE ON FUNCTION waljet.note_new_consumer, waljet.note_new_type, waljet.note_dropped_type,
    waljet.shorten_backfills FROM PUBLIC;
GRANT EXECUTE ON FUNCTION waljet.present_name, waljet.inbox_name TO PUBLIC;
REVOKE EXECUTE ON FUNCTION waljet.keep_aliases FROM PUBLIC;
REVOKE EXECUTE ON FUNCTION waljet.pass_waits_on FROM PUBLIC;
REVOKE EXECUTE ON FUNCTION waljet.copy_bound_role FROM PUBLIC;
GRANT EXECUTE ON FUNCTION waljet.claim_events, waljet.limit_transaction TO PUBLIC;

-- ==== Owners ====

-- The owner of a schema may replace its tables, and so choose the code that a SECURITY DEFINER function runs. If a role
-- with more privileges has created these objects, they go to the owner of the schema.
DO $$
DECLARE
    names constant name[] := '{add_consumer, add_types, begin_event, check_bound_role,
        check_stream, claim, claim_events, consumer,
        consumer_alias, consumer_declaration, consumer_discarded, consumer_dispatch,
        consumer_done, consumer_event, consumer_job, consumer_position,
        consumer_type, consumer_wait, consumers_version, copy_bound_role,
        database_history, inbox_name, is_being_restored, keep_aliases,
        keep_declared_stream, limit_transaction, note_database_history, note_dropped_type,
        note_new_consumer, note_new_type, oldest_transaction, pass_jobs_on,
        pass_waits_on, present_name, refuse_commit, shorten_backfills,
        single_ticket, stream_marks, work_subject}';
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
