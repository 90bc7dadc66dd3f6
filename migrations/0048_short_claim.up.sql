-- waljet.claim gets a short path for the usual ticket, which has one event from the stream.

ALTER TABLE waljet.consumer ADD COLUMN IF NOT EXISTS bound_role text;
COMMENT ON COLUMN waljet.consumer.bound_role IS 'A copy from waljet.consumer_declaration, so that a claim reads only one table.';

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
REVOKE EXECUTE ON FUNCTION waljet.copy_bound_role FROM PUBLIC;

CREATE OR REPLACE TRIGGER copy_bound_role AFTER INSERT ON waljet.consumer
    FOR EACH ROW EXECUTE FUNCTION waljet.copy_bound_role();
CREATE OR REPLACE TRIGGER copy_declared_role AFTER INSERT OR UPDATE OF bound_role, consumer ON waljet.consumer_declaration
    FOR EACH ROW EXECUTE FUNCTION waljet.copy_bound_role();

-- The fields of a ticket with one event from the stream. Only the row type of this view is used: a cast to it is the
-- cheapest way to parse a ticket. Unlike a plain type, a view can be created again by a script that runs twice.
CREATE OR REPLACE VIEW waljet.single_ticket AS
SELECT 0 AS consumer_id, 0::bigint AS owner_epoch, 0::bigint AS owner_lock, 0 AS task, ''::text AS time_limit_ms,
    0 AS stream_count, 0::bigint AS sequence, 0::bigint AS stored_at, 0::bigint AS fingerprint, 0::bigint AS id_hash
WHERE false;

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
GRANT EXECUTE ON FUNCTION waljet.claim_events, waljet.limit_transaction TO PUBLIC;

CREATE OR REPLACE FUNCTION waljet.consumers_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 17, '0.1.0' $$;

-- The new objects get the owner of the others, and today's bindings are copied.
DO $$
DECLARE
    owner constant regrole := (SELECT relowner FROM pg_class WHERE oid = 'waljet.consumer_declaration'::regclass);
BEGIN
    EXECUTE format('ALTER VIEW waljet.single_ticket OWNER TO %s', owner);
    EXECUTE format('ALTER FUNCTION waljet.copy_bound_role OWNER TO %s', owner);
    EXECUTE format('ALTER FUNCTION waljet.limit_transaction OWNER TO %s', owner);
    EXECUTE format('ALTER FUNCTION waljet.claim_events OWNER TO %s', owner);
    UPDATE waljet.consumer c SET bound_role = d.bound_role FROM waljet.consumer_declaration d
    WHERE c.name = d.name AND c.bound_role IS DISTINCT FROM d.bound_role;
END
$$;
