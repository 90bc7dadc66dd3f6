-- The functions waljet.claim and waljet.begin_event stay: they accept and refuse the same as those of version 7.

CREATE OR REPLACE FUNCTION waljet.consumers_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 7, '0.1.0' $$;
