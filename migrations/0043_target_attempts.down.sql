-- The log of attempts then ends with each process of waljet serve.

DROP TABLE waljet.target_attempt;

CREATE OR REPLACE FUNCTION waljet.webhooks_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 9, '0.1.0' $$;
