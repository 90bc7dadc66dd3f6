-- Moves the mark of a new outbox from its comment into a row, so that each run of the migrations gives the same schema.
-- The comment stays if there is no schema waljet, or if the role lacks a privilege.
DO $move$
DECLARE
    numbers regclass;
    note text;
    heir regrole;
BEGIN
    SELECT pg_get_serial_sequence('public.outbox', attname) INTO numbers
    FROM pg_attribute WHERE attrelid = to_regclass('public.outbox') AND attname = 'seq';
    IF to_regnamespace('waljet') IS NULL THEN RETURN; END IF;

    IF to_regclass('waljet.outbox_mark') IS NULL THEN
        -- It has no key, with which the row of a loaded dump could collide.
        CREATE TABLE waljet.outbox_mark (mark text NOT NULL);
        ALTER TABLE waljet.outbox_mark REPLICA IDENTITY FULL, DISABLE ROW LEVEL SECURITY;
        COMMENT ON TABLE waljet.outbox_mark IS 'When and where the outbox was created, until a relay has begun to read it.';
        -- Every role can read a comment, too. A relay that did not see the mark would leave the first events unsent.
        GRANT SELECT ON waljet.outbox_mark TO PUBLIC;
        SELECT nspowner INTO heir FROM pg_namespace WHERE nspname = 'waljet' AND pg_has_role(nspowner, 'USAGE');
        IF FOUND THEN EXECUTE format('ALTER TABLE waljet.outbox_mark OWNER TO %s', heir); END IF;
    END IF;

    note := obj_description(numbers, 'pg_class');
    IF starts_with(note, '[waljet.created: ') THEN
        EXECUTE format('COMMENT ON SEQUENCE %s IS NULL', numbers);
        -- An outbox keeps its first mark.
        INSERT INTO waljet.outbox_mark SELECT note
        WHERE NOT EXISTS (SELECT FROM waljet.outbox_mark WHERE split_part(mark, ' ', 3) = split_part(note, ' ', 3));
    END IF;
EXCEPTION WHEN insufficient_privilege THEN NULL;
END
$move$;
