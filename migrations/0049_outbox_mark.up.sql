-- Marks a new outbox with the time, the cluster, the database and the table. The first waljet serve publishes the rows from
-- that time on, unless the mark has come with a copy. The mark is in the table's comment, so it needs no schema waljet.
DO $$
DECLARE
    outbox constant regclass := to_regclass('public.outbox');
    described constant text := coalesce(obj_description(outbox, 'pg_class'), '');
BEGIN
    IF EXISTS (SELECT FROM pg_constraint WHERE conrelid = outbox AND conname = 'event_has_at_most_64_mib')
        AND 0 = ALL (SELECT pg_relation_size(relid) FROM pg_partition_tree(outbox) UNION SELECT pg_relation_size(outbox))
        AND strpos(described, '[waljet.created: ') = 0
    THEN
        EXECUTE format('COMMENT ON TABLE %s IS %L', outbox, ltrim(format('%s [waljet.created: %s %s/%s/%s]',
            described, to_json(now()) #>> '{}', (pg_control_system()).system_identifier,
            (SELECT oid FROM pg_database WHERE datname = current_database()), outbox::oid)));
    END IF;
EXCEPTION WHEN insufficient_privilege THEN
    RAISE WARNING 'the first waljet serve will not publish earlier events, because the outbox was not marked: %', SQLERRM;
END
$$;
