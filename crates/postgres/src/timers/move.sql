-- Moves due timers into the outbox. This is a template: statement.rs fills in the names in braces.
--
-- It takes the timers in portions, each in a subtransaction. A portion is four times as large as the one before. After
-- an error, the next portion is a single timer, and an error of a single timer is its refusal. So a refused timer
-- stops no other, and the transaction stays short even if the rows are large or a trigger is slow.
--
-- If refusals are many or slow, the timers of their type and tenant are put aside, and those of other aggregates go
-- first. Timers that were refused before come last.
DECLARE
    deadline timestamptz := clock_timestamp() + interval '100 ms';
    most constant integer := 1000;
    portion integer := 1;
    moved integer := 0;
    refused integer := 0;
    is_full boolean := false;
    aside text[] := ARRAY[]::text[];
    -- False once no due timer is left beside those that were put aside.
    has_others boolean := true;
    ids uuid[];
    misfit text;
    kind text;
    next_try timestamptz;
BEGIN
    -- A locked outbox is no fault of a timer, so it must fail here.
    LOCK TABLE {table} IN ROW EXCLUSIVE MODE;
    WHILE NOT is_full LOOP
        ids := NULL;
        BEGIN
            IF has_others AND cardinality(aside) > 0 THEN
                ids := {others};
                has_others := cardinality(ids) > 0;
            END IF;
            IF coalesce(cardinality(ids), 0) = 0 THEN
                ids := {untried};
            END IF;
            IF cardinality(ids) = 0 THEN
                has_others := false;
                ids := {refused};
            END IF;
            EXIT WHEN cardinality(ids) = 0;
            -- A timer that was set for a time before the floor has to fire before the later ones of its aggregate. With
            -- least(), the server looks it up by that aggregate, and does not pass all deleted timers before the floor.
            IF {floor} > '-infinity' THEN
                PERFORM set_config('waljet.timer_floor', '-Infinity', true)
                FROM (SELECT DISTINCT aggregate_type, aggregate_id FROM waljet.timer WHERE id = ANY (ids)) t
                WHERE EXISTS (SELECT FROM waljet.timer earlier
                    WHERE (earlier.aggregate_type, earlier.aggregate_id) = (t.aggregate_type, t.aggregate_id)
                        AND earlier.refusal IS NULL AND earlier.retry_at IS DISTINCT FROM {paused}
                        AND least(earlier.due_at, {floor}) <> {floor} OFFSET 0)
                LIMIT 1;
                CONTINUE WHEN FOUND;
            END IF;
            misfit := (SELECT min({misfit}) FROM waljet.timer t WHERE id = ANY (ids));
            IF misfit IS NOT NULL THEN
                RAISE USING MESSAGE = misfit;
            END IF;
            WITH t AS (SELECT * FROM waljet.take_timers(ids, now()))
            INSERT INTO {table} ({columns}) SELECT {values} FROM t ORDER BY t.due_at, t.set_at;
            moved := moved + cardinality(ids);
            portion := least(portion * 4, most - moved);
        EXCEPTION WHEN OTHERS OR query_canceled THEN
            IF ids IS NULL THEN
                RAISE;
            ELSIF cardinality(ids) = 1 THEN
                -- The error has released the row's lock. The pause is as long as the timer is late, so it doubles.
                SELECT {kind}, clock_timestamp()
                    + greatest(interval '1 s', now() - greatest(due_at, set_at, now() - interval '1 min'))
                INTO kind, next_try
                FROM waljet.timer t WHERE id = ids[1] AND due_at <= now() FOR UPDATE SKIP LOCKED;
                UPDATE waljet.timer SET refusal = left(SQLERRM, 1000),
                    retry_at = CASE WHEN every IS NULL THEN next_try ELSE retry_at END,
                    repeat_at = CASE WHEN every IS NOT NULL THEN next_try END
                WHERE id = ids[1] AND kind IS NOT NULL;
                refused := refused + 1;
                IF has_others AND (refused >= 10 OR clock_timestamp() > deadline) AND kind <> ALL (aside) THEN
                    aside := aside || kind;
                    IF cardinality(aside) <= 3 THEN
                        deadline := greatest(deadline, clock_timestamp() + interval '50 ms');
                    END IF;
                END IF;
            END IF;
            portion := 1;
        END;
        is_full := moved = most OR clock_timestamp() > deadline;
    END LOOP;
    PERFORM set_config('waljet.batch', concat_ws(' ', moved, refused, is_full), true);
END
