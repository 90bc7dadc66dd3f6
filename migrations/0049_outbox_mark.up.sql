-- Marks a new outbox with the time, the cluster and the database. The first waljet serve publishes the rows from that time
-- on, unless the mark has come with a copy. It is the comment of the table's sequence, which needs no schema waljet, and
-- which ORMs do not compare with their models.
DO $mark$
DECLARE
    numbers regclass;
BEGIN
    SELECT pg_get_serial_sequence('public.outbox', attname) INTO numbers
    FROM pg_attribute WHERE attrelid = to_regclass('public.outbox') AND attname = 'seq';
    IF numbers IS NOT NULL AND obj_description(numbers, 'pg_class') IS NULL AND pg_sequence_last_value(numbers) IS NULL THEN
        EXECUTE format('COMMENT ON SEQUENCE %s IS ''[waljet.created: %s %s/%s/%s]''', numbers, to_json(now()) #>> '{}',
            (pg_control_system()).system_identifier, (SELECT oid FROM pg_database WHERE datname = current_database()), numbers::oid);
    END IF;
EXCEPTION WHEN insufficient_privilege THEN
    RAISE NOTICE 'the outbox was not marked as new: %', SQLERRM;
END
$mark$;
