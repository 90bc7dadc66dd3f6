-- Lets a consumer's first dispatcher find out whether the stream has lost events since the declaration.

-- Up to where the relays of this database have filled their streams. A consumer's database need not have a relay.
CREATE OR REPLACE FUNCTION waljet.stream_marks() RETURNS jsonb
    LANGUAGE plpgsql STABLE
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    -- The owner of a table chooses the code that reading it runs, so it must have the caller's privileges already.
    IF EXISTS (
        SELECT FROM pg_class WHERE oid = to_regclass('waljet.checkpoint')
            AND pg_has_role(relowner, current_user, 'USAGE') AND has_table_privilege(oid, 'SELECT')
    ) THEN
        RETURN (
            SELECT jsonb_agg(jsonb_build_object('stream', stream, 'created', stream_created, 'sequence', stream_sequence))
            FROM waljet.checkpoint WHERE (stream, stream_created, stream_sequence) IS NOT NULL
        );
    END IF;
    RETURN NULL;
END
$$;

GRANT EXECUTE ON FUNCTION waljet.stream_marks() TO PUBLIC;

ALTER TABLE waljet.consumer_declaration
    ADD COLUMN IF NOT EXISTS first_declared_at timestamptz NOT NULL DEFAULT statement_timestamp(),
    ADD COLUMN IF NOT EXISTS stream_marks jsonb DEFAULT waljet.stream_marks();

COMMENT ON COLUMN waljet.consumer_declaration.stream_marks IS 'What the checkpoints said at the first declaration.';

CREATE OR REPLACE FUNCTION waljet.consumers_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 4, '0.1.0' $$;

-- All objects of this part have one owner, also if a role with more privileges runs this.
DO $$
BEGIN
    EXECUTE format('ALTER FUNCTION waljet.stream_marks() OWNER TO %s',
        (SELECT relowner::regrole FROM pg_class WHERE oid = 'waljet.consumer_declaration'::regclass));
END
$$;
