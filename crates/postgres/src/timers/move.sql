-- Moves due timers into the outbox. This is a template: statement.rs fills in the names in braces.
--
-- It takes the timers in portions, each in a subtransaction. A portion is four times as large as the one before. After
-- an error, the next portion is a single timer, and an error of a single timer is its refusal. So a refused timer
-- stops no other, and the transaction stays short even if the rows are large or a trigger is slow.
DECLARE
    deadline constant timestamptz := clock_timestamp() + interval '100 ms';
    most constant integer := 1000;
    portion integer := 1;
    moved integer := 0;
    refused integer := 0;
    is_full boolean := false;
    ids uuid[];
    misfit text;
BEGIN
    -- A locked outbox is no fault of a timer, so it must fail here.
    LOCK TABLE {table} IN ROW EXCLUSIVE MODE;
    WHILE NOT is_full LOOP
        ids := NULL;
        BEGIN
            ids := ARRAY(SELECT id FROM waljet.timer WHERE retry_at IS NULL AND due_at <= now()
                ORDER BY due_at, set_at LIMIT portion FOR UPDATE SKIP LOCKED);
            IF cardinality(ids) = 0 THEN
                ids := ARRAY(SELECT id FROM waljet.timer WHERE retry_at <= now() AND due_at <= now()
                    ORDER BY retry_at LIMIT portion FOR UPDATE SKIP LOCKED);
            END IF;
            EXIT WHEN cardinality(ids) = 0;
            misfit := (SELECT min({misfit}) FROM waljet.timer t WHERE id = ANY (ids));
            IF misfit IS NOT NULL THEN
                RAISE USING MESSAGE = misfit;
            END IF;
            WITH t AS (DELETE FROM waljet.timer WHERE id = ANY (ids) RETURNING *)
            INSERT INTO {table} ({columns}) SELECT {values} FROM t ORDER BY t.due_at, t.set_at;
            moved := moved + cardinality(ids);
            portion := least(portion * 4, most - moved);
        EXCEPTION WHEN OTHERS OR query_canceled THEN
            IF ids IS NULL THEN
                RAISE;
            ELSIF cardinality(ids) = 1 THEN
                -- The error has released the row's lock. The pause is as long as the timer is late, so it doubles.
                UPDATE waljet.timer SET refusal = left(SQLERRM, 1000), retry_at = clock_timestamp()
                    + greatest(interval '1 s', now() - greatest(due_at, set_at, now() - interval '1 min'))
                WHERE id = (SELECT id FROM waljet.timer WHERE id = ids[1] AND due_at <= now() FOR UPDATE SKIP LOCKED);
                refused := refused + 1;
            END IF;
            portion := 1;
        END;
        is_full := moved = most OR clock_timestamp() > deadline;
    END LOOP;
    PERFORM set_config('waljet.batch', concat_ws(' ', moved, refused, is_full), true);
END
