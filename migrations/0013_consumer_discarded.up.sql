-- Lets a consumer delete its discarded events when dead_letter.keep is over. For this its role needs, too:
--   GRANT SELECT (consumer, due), DELETE ON waljet.consumer_discarded TO billing;

CREATE INDEX IF NOT EXISTS consumer_discarded_due ON waljet.consumer_discarded (consumer, due);

COMMENT ON COLUMN waljet.consumer_discarded.due IS 'When the row is deleted: dead_letter.keep after the discard.';

-- The roles of today's consumers get this privilege.
DO $$
DECLARE
    service regrole;
BEGIN
    FOR service IN
        SELECT a.grantee FROM pg_class c, aclexplode(c.relacl) a
        WHERE c.oid = 'waljet.consumer_event'::regclass AND a.privilege_type = 'DELETE'
            AND a.grantee NOT IN (0, c.relowner)
    LOOP
        EXECUTE format('GRANT SELECT (consumer, due), DELETE ON waljet.consumer_discarded TO %s', service);
    END LOOP;
END
$$;

CREATE OR REPLACE FUNCTION waljet.consumers_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 2, '0.1.0' $$;
