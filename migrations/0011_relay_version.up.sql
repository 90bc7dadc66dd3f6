-- Gives the relay's tables and functions a version.
--
-- Each part of schema waljet states its version in a function like this one. Unlike a row, it is part of a dump of the
-- schema alone, logical replication does not copy it, and every role can read it in the catalogue without running it.

CREATE OR REPLACE FUNCTION waljet.relay_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 2, '0.1.0' $$;
