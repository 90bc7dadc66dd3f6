-- waljet.claim treats all tickets alike again.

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

DROP TRIGGER copy_bound_role ON waljet.consumer;
DROP TRIGGER copy_declared_role ON waljet.consumer_declaration;
DROP FUNCTION waljet.claim_events, waljet.limit_transaction, waljet.copy_bound_role;
DROP VIEW waljet.single_ticket;
ALTER TABLE waljet.consumer DROP COLUMN bound_role;

CREATE OR REPLACE FUNCTION waljet.consumers_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 16, '0.1.0' $$;
