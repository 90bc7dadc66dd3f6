-- Who has paused a consumer, and why.

ALTER TABLE waljet.consumer_declaration ADD COLUMN IF NOT EXISTS pause_notes jsonb NOT NULL DEFAULT '{}';

COMMENT ON COLUMN waljet.consumer_declaration.pause_notes IS 'For each of paused_types that was paused on the status page: by whom, when and why.';

-- The roles that watch consumers may read some columns.
DO $$
DECLARE
    watcher text;
BEGIN
    FOR watcher IN
        SELECT DISTINCT CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END
        FROM pg_attribute c, aclexplode(c.attacl) a
        WHERE c.attrelid = 'waljet.consumer_declaration'::regclass AND c.attname = 'paused_types'
            AND a.privilege_type = 'SELECT'
    LOOP
        EXECUTE format('GRANT SELECT (pause_notes) ON waljet.consumer_declaration TO %s', watcher);
    END LOOP;
END
$$;

CREATE OR REPLACE FUNCTION waljet.consumers_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 18, '0.7.0' $$;
