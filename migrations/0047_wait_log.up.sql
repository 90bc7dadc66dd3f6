-- A call that uses a tenant's quota writes only that tenant's wait, and not the waits of all tenants.

-- While a consumer has rows here, its waljet.consumer_dispatch.handover has no waits. Each row has a list of
-- [limit, [counter, milliseconds until the rate allows a start, milliseconds until the pause ends]]. A counter is the
-- hash of a tenant. Of several waits with one counter, the longest counts.
CREATE TABLE IF NOT EXISTS waljet.consumer_wait (
    consumer   integer     NOT NULL REFERENCES waljet.consumer ON DELETE CASCADE,
    number     bigint      NOT NULL,
    written_at timestamptz NOT NULL DEFAULT now(),
    waits      jsonb       NOT NULL,
    PRIMARY KEY (consumer, number)
);
COMMENT ON TABLE waljet.consumer_wait IS 'A log of the quotas that tenants have used, and of their pauses, for the next dispatcher.';
ALTER TABLE waljet.consumer_wait DISABLE ROW LEVEL SECURITY;

-- Moves that log into the handover at a takeover. So the next dispatcher has all waits, also if it is older than
-- release 0.5.0, or may not read the table.
CREATE OR REPLACE FUNCTION waljet.pass_waits_on() RETURNS trigger
    LANGUAGE plpgsql VOLATILE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
    SET jit = off
AS $$
BEGIN
    IF NOT EXISTS (SELECT FROM waljet.consumer_wait WHERE consumer = NEW.id) THEN
        RETURN NULL;
    END IF;
    WITH logged AS (
        DELETE FROM waljet.consumer_wait WHERE consumer = NEW.id
        RETURNING waits, greatest(floor(extract(epoch FROM now() - written_at) * 1000)::bigint, 0) AS age
    ), counters AS (
        SELECT (wait -> 0)::numeric AS id, (wait -> 1 -> 0)::numeric AS counter,
            greatest(max((wait -> 1 -> 1)::numeric - age), 0) AS until_start,
            greatest(max((wait -> 1 -> 2)::numeric - age), 0) AS until_resumption
        FROM logged, jsonb_array_elements(waits) wait GROUP BY 1, 2
    ), limits AS MATERIALIZED (
        SELECT id, jsonb_agg(ARRAY[counter, until_start, until_resumption]) AS waits
        FROM counters WHERE until_start > 0 OR until_resumption > 0 GROUP BY id
    )
    UPDATE waljet.consumer_dispatch SET handover_at = now(), handover = handover || jsonb_build_object('gates', ARRAY(
        SELECT gate || jsonb_build_object('waits', coalesce(waits, '[]'))
        FROM jsonb_array_elements(handover -> 'gates') gate LEFT JOIN limits ON id = (gate -> 'id')::numeric))
    WHERE consumer = NEW.id;
    RETURN NULL;
END
$$;
REVOKE EXECUTE ON FUNCTION waljet.pass_waits_on FROM PUBLIC;

CREATE OR REPLACE TRIGGER pass_waits_on AFTER UPDATE OF owner ON waljet.consumer
    FOR EACH ROW WHEN (NEW.epoch <> OLD.epoch) EXECUTE FUNCTION waljet.pass_waits_on();

CREATE OR REPLACE FUNCTION waljet.consumers_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 16, '0.1.0' $$;

-- The new objects get the owner of the others, and the roles of today's dispatchers may use the table.
DO $$
DECLARE
    owner constant regrole := (SELECT relowner FROM pg_class WHERE oid = 'waljet.consumer_dispatch'::regclass);
    grantee text;
BEGIN
    EXECUTE format('ALTER TABLE waljet.consumer_wait OWNER TO %s', owner);
    EXECUTE format('ALTER FUNCTION waljet.pass_waits_on OWNER TO %s', owner);
    FOR grantee IN
        SELECT CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END
        FROM pg_class c, aclexplode(c.relacl) a
        WHERE c.oid = 'waljet.consumer_dispatch'::regclass AND a.privilege_type = 'UPDATE' AND a.grantee <> c.relowner
    LOOP
        EXECUTE format('GRANT SELECT, INSERT, DELETE ON waljet.consumer_wait TO %s', grantee);
    END LOOP;
END
$$;
