-- What the journal needs to explain an empty sequence, and to make a lost stream again as it was.

-- This is repeated, also by roles that may not alter the table.
DO $$
BEGIN
    IF NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = to_regclass('waljet.journal') AND attname = 'holes')
        AND to_regclass('waljet.journal') IS NOT NULL
    THEN
        ALTER TABLE waljet.journal ADD COLUMN servers text;
        ALTER TABLE waljet.journal ADD COLUMN holes int8multirange NOT NULL DEFAULT '{}';
        ALTER TABLE waljet.journal ADD COLUMN copies jsonb NOT NULL DEFAULT '{}';
        ALTER TABLE waljet.journal ADD COLUMN stream_settings jsonb NOT NULL DEFAULT '{}';
        ALTER TABLE waljet.journal ADD COLUMN id_rules jsonb NOT NULL DEFAULT '[]';
        ALTER TABLE waljet.journal ADD COLUMN settled_to bigint NOT NULL DEFAULT 0;
        ALTER TABLE waljet.journal ADD COLUMN boundary jsonb;
        COMMENT ON COLUMN waljet.journal.servers IS 'The run of the NATS server in which the relay has last looked for holes.';
        COMMENT ON COLUMN waljet.journal.holes IS 'The sequences whose events the stream lacks without a known reason.';
        COMMENT ON COLUMN waljet.journal.copies IS 'The sequences of the copies of each replay, by its name.';
        COMMENT ON COLUMN waljet.journal.stream_settings IS 'The settings of the stream that waljet init would not have chosen.';
        COMMENT ON COLUMN waljet.journal.id_rules IS 'The prefix of the event ids of each table, from a sequence on.';
        COMMENT ON COLUMN waljet.journal.settled_to IS 'The rows of the events up to this sequence are gone, or below the boundary. Later pages stay, also below the floor.';
        COMMENT ON COLUMN waljet.journal.boundary IS 'Which rows of the outbox need no catch-up, in terms that survive a dump.';
    END IF;
END
$$;

-- Tells dispatcher and deliverer why sequences of a stream are empty. It returns nothing of an event.
CREATE OR REPLACE FUNCTION waljet.absences(of_stream text, created text)
    RETURNS TABLE (floor bigint, deleted int8multirange, holes int8multirange, copies jsonb)
    LANGUAGE plpgsql STABLE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    -- The owners of table and schema choose the code that a read runs, so they must have this function's privileges.
    IF EXISTS (
        SELECT FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
        WHERE c.oid = to_regclass('waljet.journal') AND has_table_privilege(c.oid, 'SELECT')
            AND pg_has_role(relowner, current_user, 'USAGE') AND pg_has_role(nspowner, current_user, 'USAGE')
    ) THEN
        -- Each relay of a stream notes the same. One that has stopped is behind the others.
        RETURN QUERY SELECT j.floor, j.deleted, j.holes, j.copies FROM waljet.journal j
            WHERE j.stream = of_stream AND created IN (j.history, j.stream_created)
            ORDER BY j.floor DESC, (SELECT sum(upper(run) - lower(run)) FROM unnest(j.deleted) run) DESC NULLS LAST
            LIMIT 1;
    END IF;
END
$$;

GRANT EXECUTE ON FUNCTION waljet.absences(text, text) TO PUBLIC;

CREATE OR REPLACE FUNCTION waljet.relay_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 5, '0.1.0' $$;
