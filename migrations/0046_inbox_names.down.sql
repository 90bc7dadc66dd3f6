-- A renamed consumer no longer finds its ids.

CREATE OR REPLACE FUNCTION waljet.first_time_exact(consumer text, event_id text) RETURNS boolean
    LANGUAGE plpgsql VOLATILE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    bytes constant integer := octet_length(consumer) + octet_length(event_id);
BEGIN
    IF coalesce(consumer, '') = '' COLLATE "C" THEN
        RAISE invalid_parameter_value USING MESSAGE = 'waljet.first_time: the name of the consumer is empty',
            HINT = 'Each service that has effects of its own needs a name, such as billing.';
    ELSIF coalesce(event_id, '') = '' COLLATE "C" THEN
        RAISE invalid_parameter_value USING MESSAGE = 'waljet.first_time: the id of the event is empty',
            HINT = 'It is the header Waljet-Replay-Id if the message has it, and Nats-Msg-Id otherwise.';
    ELSIF bytes > 2500 THEN
        RAISE invalid_parameter_value USING MESSAGE = format('waljet.first_time: the name of the consumer and '
            'the id of the event have %s bytes, at most 2500 are possible', bytes);
    END IF;
    -- The message is acknowledged after the commit. If a crash then undid the commit, the event would not come again.
    IF current_setting('synchronous_commit') = 'off' THEN
        SET LOCAL synchronous_commit = on;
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
    INSERT INTO waljet.inbox_forgotten (consumer) SELECT $1
    WHERE removed > 0 AND NOT EXISTS (SELECT FROM waljet.inbox_forgotten f WHERE f.consumer = $1 COLLATE "C");
    RETURN removed;
END
$$;

CREATE OR REPLACE FUNCTION waljet.check_marked(consumer text, event_id text) RETURNS boolean
    LANGUAGE plpgsql VOLATILE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    PERFORM FROM waljet.inbox i WHERE i.consumer = $1 COLLATE "C" AND i.event_id = $2 COLLATE "C";
    IF NOT FOUND THEN
        RAISE invalid_transaction_termination USING
            MESSAGE = format('event "%s" of consumer "%s" is not marked: its transaction was rolled back', $2, $1),
            HINT = 'Do not acknowledge the message. Let the handler raise its errors, and not end the transaction.';
    END IF;
    RETURN true;
END
$$;

CREATE OR REPLACE FUNCTION waljet.check_start(consumer text) RETURNS boolean
    LANGUAGE plpgsql VOLATILE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    middle text;
BEGIN
    PERFORM FROM waljet.inbox_forgotten f WHERE f.consumer = $1 COLLATE "C";
    IF NOT FOUND THEN
        RETURN true;
    END IF;
    -- Partitions and a catch-up change the order a little. That is harmless far from the oldest id and from the newest.
    SELECT i.event_id INTO middle FROM waljet.inbox i
    WHERE i.consumer = $1 COLLATE "C" AND i.at <= (
        SELECT min(a.at) + (max(a.at) - min(a.at)) / 2 FROM waljet.inbox a WHERE a.consumer = $1 COLLATE "C")
    ORDER BY i.at DESC LIMIT 1;
    -- Somebody has removed all ids, in order to process everything again. waljet.forget always leaves one.
    IF NOT FOUND THEN
        RETURN true;
    END IF;
    -- Some drivers show only the message.
    RAISE object_not_in_prerequisite_state USING MESSAGE = format('consumer "%s" has forgotten old events, which would '
        'take effect again from the beginning of the stream; let it begin at one that it knows: '
        'waljet seek --event %L --consumer %1$L', $1, middle);
END
$$;

CREATE OR REPLACE FUNCTION waljet.inbox_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 3, '0.1.0' $$;
