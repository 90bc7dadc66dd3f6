-- The log of attempts survives a deployment of waljet serve, whose built-in NATS server does not.

-- Each target has one ring of rows for its successes and one for its failures, so that no success displaces a failure.
CREATE TABLE IF NOT EXISTS waljet.target_attempt (
    target     bigint           NOT NULL,
    number     bigint           NOT NULL,  -- counts the attempts of its ring
    at         timestamptz      NOT NULL,
    sequence   bigint,
    latency_ms double precision NOT NULL,
    attempt    integer          NOT NULL,
    place      smallint         NOT NULL,
    status     smallint,
    has_failed boolean          NOT NULL,
    reason     text,
    event_id   text             NOT NULL,
    event_type text             NOT NULL,
    key        text             NOT NULL,  -- as in waljet.target_event
    response   bytea,  -- the beginning of the answer, in UTF-8
    PRIMARY KEY (target, has_failed, place)
);
COMMENT ON TABLE waljet.target_attempt IS 'The last requests to each target, if waljet serve uses its built-in NATS server.';
ALTER TABLE waljet.target_attempt DISABLE ROW LEVEL SECURITY;

CREATE OR REPLACE FUNCTION waljet.webhooks_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 10, '0.1.0' $$;

-- The table gets the owner of the others, and the roles of today's deliverers may use it.
DO $$
DECLARE
    owner constant regrole := (SELECT relowner FROM pg_class WHERE oid = 'waljet.target_recent'::regclass);
    grantee text;
BEGIN
    EXECUTE format('ALTER TABLE waljet.target_attempt OWNER TO %s', owner);
    FOR grantee IN
        SELECT a.grantee::regrole::text FROM pg_class c, aclexplode(c.relacl) a
        WHERE c.oid = 'waljet.target_recent'::regclass AND a.privilege_type = 'UPDATE' AND a.grantee NOT IN (0, c.relowner)
    LOOP
        EXECUTE format('GRANT SELECT, INSERT, UPDATE, DELETE ON waljet.target_attempt TO %s', grantee);
    END LOOP;
END
$$;
