-- A long job keeps its ticket when its dispatcher stops, so that a deployment need not wait for it.

-- A dispatcher writes these rows only when it stops. A ticket is valid while its row has the consumer's present epoch
-- and subject. A rewind changes the epoch. A restart, a restore and a copy of the database change the subject.
CREATE TABLE IF NOT EXISTS waljet.consumer_job (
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
ALTER TABLE waljet.consumer_job DISABLE ROW LEVEL SECURITY;

-- Keeps the tickets of long jobs valid at a takeover. A program before release 0.5.0 would start those jobs a second
-- time, so it stays a standby for as long as one is reported as running.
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
REVOKE EXECUTE ON FUNCTION waljet.pass_jobs_on FROM PUBLIC;

CREATE OR REPLACE TRIGGER pass_jobs_on BEFORE UPDATE OF owner ON waljet.consumer
    FOR EACH ROW WHEN (NEW.epoch <> OLD.epoch) EXECUTE FUNCTION waljet.pass_jobs_on();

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
-- later events of the same aggregate. The fence has three parts, which are numbered below.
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
-- The function runs for every task. Its settings make a session plan each statement once, and use the indexes even if
-- the tables were almost empty at that time.
CREATE OR REPLACE FUNCTION waljet.claim(ticket text, guard boolean DEFAULT false) RETURNS boolean
    LANGUAGE plpgsql VOLATILE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
    SET plan_cache_mode = force_generic_plan
    SET enable_seqscan = off
    SET jit = off
AS $$
DECLARE
    -- If the text has other characters, this and all values below are NULL.
    numbers constant bigint[] :=
        CASE WHEN translate(ticket, '0123456789,-', '') = '' THEN string_to_array(ticket, ',') END;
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
    setting text;
BEGIN
    IF (waiting_count >= 0 AND stream_count + waiting_count > 0) IS NOT TRUE THEN
        RAISE invalid_parameter_value USING MESSAGE = format('waljet.claim: %L is no ticket', left(ticket, 100));
    END IF;

    -- Every role can read the numbers of a ticket in pg_locks, so a ticket does not prove who may use it.
    PERFORM waljet.check_bound_role(d.name, d.bound_role)
    FROM waljet.consumer c JOIN waljet.consumer_declaration d USING (name)
    WHERE c.id = consumer_id AND d.bound_role IS NOT NULL;

    -- The server ends a transaction that its worker has given up. If the session has a shorter limit, that one stays.
    FOREACH setting IN ARRAY '{statement_timeout,idle_in_transaction_session_timeout}'::text[] LOOP
        IF current_setting(setting)::interval NOT BETWEEN interval '1 ms' AND time_limit_ms * interval '1 ms' THEN
            -- An assignment costs less than PERFORM.
            setting := set_config(setting, time_limit_ms::text, true);
        END IF;
    END LOOP;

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

        -- The two branches do the same. The first is faster, and most tickets have one event.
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
    LANGUAGE sql IMMUTABLE AS $$ SELECT 13, '0.1.0' $$;

-- The new objects get the owner of the others, and the roles of today's dispatchers may use the table.
DO $$
DECLARE
    owner constant regrole := (SELECT relowner FROM pg_class WHERE oid = 'waljet.consumer_dispatch'::regclass);
    grantee text;
BEGIN
    EXECUTE format('ALTER TABLE waljet.consumer_job OWNER TO %s', owner);
    EXECUTE format('ALTER FUNCTION waljet.pass_jobs_on OWNER TO %s', owner);
    FOR grantee IN
        SELECT CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END
        FROM pg_class c, aclexplode(c.relacl) a
        WHERE c.oid = 'waljet.consumer_dispatch'::regclass AND a.privilege_type = 'UPDATE' AND a.grantee <> c.relowner
    LOOP
        EXECUTE format('GRANT SELECT, INSERT, UPDATE, DELETE ON waljet.consumer_job TO %s', grantee);
    END LOOP;
END
$$;
