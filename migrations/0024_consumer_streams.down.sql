DROP TRIGGER keep_declared_stream ON waljet.consumer;
DROP TRIGGER note_database_history ON waljet.consumer_dispatch;
DROP FUNCTION waljet.add_consumer(text, text[], text, integer, text), waljet.add_types, waljet.check_stream,
    waljet.check_bound_role, waljet.is_being_restored, waljet.database_history, waljet.keep_declared_stream,
    waljet.note_database_history;

ALTER TABLE waljet.consumer_declaration DROP COLUMN stream, DROP COLUMN bound_role;
ALTER TABLE waljet.consumer_type DROP COLUMN counts_after, DROP COLUMN unsure_until;
ALTER TABLE waljet.consumer_dispatch
    DROP COLUMN database_history, DROP COLUMN server_started_at, DROP COLUMN rival_stream, DROP COLUMN rival_seen_at;

CREATE OR REPLACE FUNCTION waljet.work_subject(identity uuid) RETURNS text
    LANGUAGE sql STABLE
    SET search_path = pg_catalog, pg_temp
AS $$
    SELECT format('_WALJET_WORK.%s.%s', replace($1::text, '-', ''), oid)
    FROM pg_database WHERE datname = current_database()
$$;

CREATE OR REPLACE FUNCTION waljet.add_consumer(
    name text, types text[], start text DEFAULT 'first', attempts integer DEFAULT 15
) RETURNS text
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
    END;
    counts_from timestamptz := clock_timestamp();
    declared uuid;
BEGIN
    IF wrong IS NOT NULL THEN
        RAISE invalid_parameter_value USING MESSAGE = 'waljet.add_consumer: ' || wrong;
    END IF;
    -- If a crash lost the declaration, events of its types would be skipped.
    IF current_setting('synchronous_commit') = 'off' THEN
        PERFORM set_config('synchronous_commit', 'on', true);
    END IF;
    INSERT INTO waljet.consumer_declaration (name, attempts, declared_at) VALUES ($1, $4, counts_from)
    ON CONFLICT DO NOTHING RETURNING identity INTO declared;
    IF NOT FOUND THEN
        UPDATE waljet.consumer_declaration SET attempts = $4, declared_at = counts_from WHERE name = $1
        RETURNING identity INTO STRICT declared;
    -- A consumer of the crate that becomes one of workers continues at its position.
    ELSIF $3 = 'first' OR EXISTS (SELECT FROM waljet.consumer WHERE name = $1) THEN
        counts_from := NULL;
    END IF;
    INSERT INTO waljet.consumer_type (name, pattern, since) SELECT $1, t, counts_from FROM unnest($2) t
    ON CONFLICT DO NOTHING;
    IF (SELECT count(*) FROM waljet.consumer_type WHERE name = $1) > 1000 THEN
        RAISE invalid_parameter_value USING
            MESSAGE = format('waljet.add_consumer: consumer %s would have more than 1000 types', $1),
            HINT = 'Use patterns such as order.*, and remove old types with: waljet consumers drop-type NAME TYPE';
    END IF;
    RETURN waljet.work_subject(declared);
END
$$;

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
    stream_count  constant integer  := numbers[6];
    waiting_count constant integer  := cardinality(numbers) - 6 - 2 * stream_count;
    sequences     constant bigint[] := numbers[7 : 6 + stream_count];
    stored_at     constant bigint[] := numbers[7 + stream_count : 6 + 2 * stream_count];
    row_numbers bigint[];
    inserted integer := 0;
    deleted integer := 0;
    setting text;
BEGIN
    IF (stream_count >= 0 AND waiting_count >= 0 AND stream_count + waiting_count > 0) IS NOT TRUE THEN
        RAISE invalid_parameter_value USING MESSAGE = format('waljet.claim: %L is no ticket', left(ticket, 100));
    END IF;

    -- The server ends a transaction that its worker has given up. If the session has a shorter limit, that one stays.
    FOREACH setting IN ARRAY '{statement_timeout,idle_in_transaction_session_timeout}'::text[] LOOP
        IF current_setting(setting)::interval NOT BETWEEN interval '1 ms' AND time_limit_ms * interval '1 ms' THEN
            -- An assignment costs less than PERFORM.
            setting := set_config(setting, time_limit_ms::text, true);
        END IF;
    END LOOP;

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
        -- not enough, because the connection of a replaced owner may still be open. Above READ COMMITTED, the snapshot
        -- may be older than the lock of fence 1, and show an old epoch. Then locking the row fails.
        IF current_setting('transaction_isolation') <> 'read committed' THEN
            PERFORM FROM waljet.consumer c WHERE c.id = consumer_id FOR SHARE;
        END IF;

        -- The two branches do the same. The first is faster, and most tickets have one event.
        IF stream_count = 1 THEN
            INSERT INTO waljet.consumer_done (consumer, sequence, stored_at)
            SELECT c.id, sequences[1], stored_at[1] FROM waljet.consumer c
            WHERE c.id = consumer_id AND c.epoch = owner_epoch
            ON CONFLICT DO NOTHING;
            inserted := FOUND::integer;
        ELSIF stream_count > 1 THEN
            INSERT INTO waljet.consumer_done (consumer, sequence, stored_at)
            SELECT c.id, sequences[i], stored_at[i] FROM waljet.consumer c, generate_series(1, stream_count) i
            WHERE c.id = consumer_id AND c.epoch = owner_epoch
            ON CONFLICT DO NOTHING;
            GET DIAGNOSTICS inserted = ROW_COUNT;
        END IF;
        IF waiting_count > 0 THEN
            row_numbers := numbers[7 + 2 * stream_count :];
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
    LANGUAGE sql IMMUTABLE AS $$ SELECT 6, '0.1.0' $$;
