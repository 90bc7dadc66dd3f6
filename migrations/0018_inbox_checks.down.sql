-- Consumers that call the checks fail from then on. With synchronous_commit = off, a crash can lose events again.

DROP FUNCTION waljet.check_marked(text, text), waljet.check_start(text);
DROP TABLE waljet.inbox_forgotten;

CREATE OR REPLACE FUNCTION waljet.first_time(consumer text, event_id text, replay text DEFAULT NULL) RETURNS boolean
    LANGUAGE plpgsql VOLATILE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    -- What stands between the id of an event and the run of waljet replay that made a copy of it.
    mark constant text := ':replay:';
    id text := event_id;
BEGIN
    IF coalesce(consumer, '') = '' COLLATE "C" THEN
        RAISE EXCEPTION 'waljet.first_time: the name of the consumer is empty'
            USING ERRCODE = 'invalid_parameter_value',
            HINT = 'Each service that has effects of its own needs a name, such as billing.';
    ELSIF coalesce(event_id, '') = '' COLLATE "C" THEN
        RAISE EXCEPTION 'waljet.first_time: the id of the event is empty'
            USING ERRCODE = 'invalid_parameter_value',
            HINT = 'It is the header Nats-Msg-Id of the message.';
    ELSIF octet_length(consumer) + octet_length(event_id) > 2500 THEN
        RAISE EXCEPTION 'waljet.first_time: the name of the consumer and the id of the event have % bytes, '
            'at most 2500 are possible',
            octet_length(consumer) + octet_length(event_id) USING ERRCODE = 'invalid_parameter_value';
    END IF;
    IF strpos(event_id COLLATE "C", mark COLLATE "C") > 1 THEN
        id := split_part(event_id COLLATE "C", mark COLLATE "C", 1);
        IF right(event_id, length(mark || replay)) = mark || replay COLLATE "C" THEN
            id := id || mark || replay;
        END IF;
    END IF;
    -- Waits for a transaction that has inserted the same id, and inserts if that one is rolled back.
    INSERT INTO waljet.inbox (consumer, event_id) VALUES ($1, id) ON CONFLICT DO NOTHING;
    RETURN FOUND;
END
$$;

CREATE OR REPLACE FUNCTION waljet.first_time_exact(consumer text, event_id text) RETURNS boolean
    LANGUAGE plpgsql VOLATILE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    bytes constant integer := octet_length(consumer) + octet_length(event_id);
BEGIN
    IF coalesce(consumer, '') = '' COLLATE "C" THEN
        RAISE invalid_parameter_value USING MESSAGE = 'waljet.first_time_exact: the name of the consumer is empty',
            HINT = 'Each service that has effects of its own needs a name, such as billing.';
    ELSIF coalesce(event_id, '') = '' COLLATE "C" THEN
        RAISE invalid_parameter_value USING MESSAGE = 'waljet.first_time_exact: the id of the event is empty',
            HINT = 'It is the header Waljet-Replay-Id if the message has it, and Nats-Msg-Id otherwise.';
    ELSIF bytes > 2500 THEN
        RAISE invalid_parameter_value USING MESSAGE = format('waljet.first_time_exact: the name of the consumer and '
            'the id of the event have %s bytes, at most 2500 are possible', bytes);
    END IF;
    -- Waits for a transaction that has inserted the same id, and inserts if that one is rolled back.
    INSERT INTO waljet.inbox (consumer, event_id) VALUES ($1, $2) ON CONFLICT DO NOTHING;
    RETURN FOUND;
END
$$;

CREATE OR REPLACE FUNCTION waljet.forget(consumer text, older_than interval, at_most integer DEFAULT 5000)
    RETURNS integer
    LANGUAGE plpgsql VOLATILE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    removed integer;
BEGIN
    IF coalesce(consumer, '') = '' COLLATE "C" THEN
        RAISE invalid_parameter_value USING MESSAGE = 'waljet.forget: the name of the consumer is empty';
    ELSIF older_than IS NULL OR older_than < interval '0' THEN
        RAISE invalid_parameter_value USING MESSAGE = format(
            'waljet.forget: older_than is %s, expected an interval such as 7 days', coalesce(older_than::text, 'NULL'));
    ELSIF at_most IS NULL OR at_most < 1 THEN
        RAISE invalid_parameter_value USING MESSAGE = format(
            'waljet.forget: at_most is %s, expected a number from 1', coalesce(at_most::text, 'NULL'));
    END IF;
    -- Two that clean up at once take different rows.
    DELETE FROM waljet.inbox old WHERE old.ctid = ANY (ARRAY(
        SELECT i.ctid FROM waljet.inbox i
        WHERE i.consumer = $1 COLLATE "C"
            AND i.at < (SELECT max(newest.at) FROM waljet.inbox newest WHERE newest.consumer = $1 COLLATE "C") - $2
        ORDER BY i.at LIMIT $3 FOR UPDATE SKIP LOCKED));
    GET DIAGNOSTICS removed = ROW_COUNT;
    RETURN removed;
END
$$;

CREATE OR REPLACE FUNCTION waljet.inbox_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 2, '0.1.0' $$;
