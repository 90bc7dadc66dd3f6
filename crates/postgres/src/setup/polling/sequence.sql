-- The relay orders the rows of a round by their sequence column. A value that the session has not just drawn, such as the 0 of an
-- ORM or a number from a block, says nothing about the order. This function draws a new one for such a row, and returns whether it did.
CREATE OR REPLACE FUNCTION waljet.draw_again(given bigint, source regclass) RETURNS boolean
LANGUAGE plpgsql SET search_path = pg_catalog AS $$
BEGIN
    -- A role needs no privilege for the default of an identity column. Its inserts must not begin to fail.
    IF given > 0 AND NOT has_sequence_privilege(source, 'USAGE') THEN
        RETURN false;
    END IF;
    BEGIN
        IF given = currval(source) THEN
            RETURN false;
        END IF;
    EXCEPTION WHEN object_not_in_prerequisite_state THEN
        NULL;
    END;
    PERFORM nextval(source);
    RETURN true;
END
$$;

-- The condition of a trigger runs with the privileges of the producer.
GRANT EXECUTE ON FUNCTION waljet.draw_again(bigint, regclass) TO PUBLIC;

CREATE OR REPLACE FUNCTION waljet.correct_sequence() RETURNS trigger LANGUAGE plpgsql SET search_path = pg_catalog AS $$
BEGIN
    RETURN jsonb_populate_record(NEW, jsonb_build_object(TG_ARGV[0], lastval()));
END
$$;

-- Whoever creates a partition needs this, since the partition gets the trigger.
GRANT EXECUTE ON FUNCTION waljet.correct_sequence() TO PUBLIC;
