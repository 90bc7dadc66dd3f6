ALTER TABLE waljet.consumer_declaration DROP COLUMN first_declared_at, DROP COLUMN stream_marks;
DROP FUNCTION waljet.stream_marks();

CREATE OR REPLACE FUNCTION waljet.consumers_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 3, '0.1.0' $$;
