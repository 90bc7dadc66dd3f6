-- The function waljet.claim stays: it behaves as that of version 4 does.

CREATE OR REPLACE FUNCTION waljet.consumers_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 4, '0.1.0' $$;
