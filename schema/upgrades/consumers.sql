-- Generated from migrations/. Do not edit: see schema/README.md.

-- Each step is a migration without its functions and views, because today's definitions have replaced those already.

IF installed < 2 THEN EXECUTE $sql$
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
$sql$; END IF;

IF installed < 3 THEN EXECUTE $sql$
-- A dispatcher adds the row of waljet.consumer, because only it knows the stream.
CREATE TABLE IF NOT EXISTS waljet.consumer_declaration (
    name          text COLLATE "C" PRIMARY KEY,
    identity      uuid             NOT NULL DEFAULT gen_random_uuid(),
    consumer      integer          UNIQUE REFERENCES waljet.consumer ON DELETE CASCADE,
    attempts      integer          NOT NULL,
    declared_at   timestamptz      NOT NULL, -- the last time; workers repeat it while no dispatcher answers
    accepted_gaps text[]           NOT NULL DEFAULT '{}',
    replays       text[]           NOT NULL DEFAULT '{}'
);
CREATE TABLE IF NOT EXISTS waljet.consumer_type (
    name    text COLLATE "C" NOT NULL REFERENCES waljet.consumer_declaration ON DELETE CASCADE,
    pattern text COLLATE "C" NOT NULL,
    since   timestamptz, -- NULL: from the first event of the stream
    PRIMARY KEY (name, pattern)
);
-- Apart from the declaration, so that a dispatcher never waits for a worker that is declaring.
CREATE TABLE IF NOT EXISTS waljet.consumer_dispatch (
    consumer integer PRIMARY KEY REFERENCES waljet.consumer ON DELETE CASCADE,
    workers  integer NOT NULL DEFAULT 0,
    unserved text[]  NOT NULL DEFAULT '{}', -- declared types for which no worker has a handler
    gap      text                           -- the id of the gap at which the consumer has stopped
);
ALTER TABLE waljet.consumer_declaration DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.consumer_type DISABLE ROW LEVEL SECURITY;
ALTER TABLE waljet.consumer_dispatch DISABLE ROW LEVEL SECURITY;
COMMENT ON TABLE waljet.consumer_declaration IS 'The consumers that workers have declared with waljet.add_consumer.';
COMMENT ON TABLE waljet.consumer_type IS 'The types of events that each of them gets, and since when.';
COMMENT ON TABLE waljet.consumer_dispatch IS 'What the dispatcher last knew about each of them.';
REVOKE EXECUTE ON FUNCTION waljet.add_consumer(text, text[], text, integer), waljet.claim(text, boolean) FROM PUBLIC;
GRANT EXECUTE ON FUNCTION waljet.refuse_commit(), waljet.work_subject(uuid) TO PUBLIC;
-- The owner of a schema may replace its tables, and so choose the code that a SECURITY DEFINER function runs. If these
-- objects were created by a role with more privileges, they now go to the owner of the schema.
DO $$
DECLARE
    names constant text := '^(consumer(_[a-z]+)?|consumers_version|begin_event|add_consumer|claim|refuse_commit|'
        'work_subject)$';
    statement text;
BEGIN
    FOR statement IN
        SELECT format('ALTER %s %s OWNER TO %I', o.kind, o.name, heir.rolname)
        FROM (SELECT 'TABLE', oid::regclass::text, relowner, relnamespace FROM pg_class
              WHERE relname ~ names AND relkind = 'r'
              UNION ALL
              SELECT 'FUNCTION', oid::regprocedure::text, proowner, pronamespace FROM pg_proc WHERE proname ~ names
        ) AS o (kind, name, owner, namespace)
        JOIN pg_namespace n ON n.oid = o.namespace AND n.nspname = 'waljet' AND n.nspowner <> o.owner
        JOIN pg_roles heir ON heir.oid = n.nspowner AND NOT heir.rolsuper
        WHERE pg_has_role(o.owner, 'USAGE') AND pg_has_role(o.owner, heir.oid, 'USAGE')
    LOOP
        EXECUTE statement;
    END LOOP;
END
$$;
$sql$; END IF;

IF installed < 4 THEN EXECUTE $sql$
GRANT EXECUTE ON FUNCTION waljet.stream_marks() TO PUBLIC;
ALTER TABLE waljet.consumer_declaration
    ADD COLUMN IF NOT EXISTS first_declared_at timestamptz NOT NULL DEFAULT statement_timestamp(),
    ADD COLUMN IF NOT EXISTS stream_marks jsonb DEFAULT waljet.stream_marks();
COMMENT ON COLUMN waljet.consumer_declaration.stream_marks IS 'What the checkpoints said at the first declaration.';
-- All objects of this part have one owner, also if a role with more privileges runs this.
DO $$
BEGIN
    EXECUTE format('ALTER FUNCTION waljet.stream_marks() OWNER TO %s',
        (SELECT relowner::regrole FROM pg_class WHERE oid = 'waljet.consumer_declaration'::regclass));
END
$$;
$sql$; END IF;

IF installed < 6 THEN EXECUTE $sql$
ALTER TABLE waljet.consumer_event
    ADD COLUMN IF NOT EXISTS event_type bytea,
    ADD COLUMN IF NOT EXISTS published_at timestamptz,
    ADD COLUMN IF NOT EXISTS retried_for float8 NOT NULL DEFAULT 0,
    ADD COLUMN IF NOT EXISTS is_postponed boolean NOT NULL DEFAULT false,
    ADD COLUMN IF NOT EXISTS is_early boolean NOT NULL DEFAULT false,
    ADD COLUMN IF NOT EXISTS was_early_after_outage boolean NOT NULL DEFAULT false;
-- This table has the columns of waljet.consumer_event in the same order, because programs read both with one UNION.
-- The constraints have the names that LIKE gives them in PostgreSQL 18. Older programs add rows without these columns.
ALTER TABLE waljet.consumer_discarded
    ADD COLUMN IF NOT EXISTS event_type bytea,
    ADD COLUMN IF NOT EXISTS published_at timestamptz,
    ADD COLUMN IF NOT EXISTS retried_for float8
        CONSTRAINT consumer_event_retried_for_not_null NOT NULL DEFAULT 0,
    ADD COLUMN IF NOT EXISTS is_postponed boolean
        CONSTRAINT consumer_event_is_postponed_not_null NOT NULL DEFAULT false,
    ADD COLUMN IF NOT EXISTS is_early boolean
        CONSTRAINT consumer_event_is_early_not_null NOT NULL DEFAULT false,
    ADD COLUMN IF NOT EXISTS was_early_after_outage boolean
        CONSTRAINT consumer_event_was_early_after_outage_not_null NOT NULL DEFAULT false;
COMMENT ON COLUMN waljet.consumer_event.event_type IS 'Such as order.created, in UTF-8. NULL if an older program has stored the row.';
COMMENT ON COLUMN waljet.consumer_event.published_at IS 'When the stream stored the event. NULL if an older program has stored the row.';
COMMENT ON COLUMN waljet.consumer_event.retried_for IS 'How many seconds of retry_for the event has used.';
COMMENT ON COLUMN waljet.consumer_event.is_postponed IS 'The handler has chosen the time in due, with RetryLater.';
COMMENT ON COLUMN waljet.consumer_event.is_early IS 'The next try was brought forward, so it is no attempt.';
COMMENT ON COLUMN waljet.consumer_event.was_early_after_outage IS 'The end of an outage has brought a try forward, which it does only once.';
-- Monitoring reads the number and the age of the waiting events from this index, since there can be a million.
CREATE INDEX IF NOT EXISTS consumer_event_age ON waljet.consumer_event (consumer, coalesce(published_at, stored_at))
    WHERE NOT dead;
-- Finds the few events that have failed among the many that only wait for their turn.
CREATE INDEX IF NOT EXISTS consumer_event_failed ON waljet.consumer_event (consumer, key)
    WHERE dead OR attempts > 0 OR is_postponed OR reason IS NOT NULL;
-- The roles that watch consumers may read some columns. They get those from which the lag follows.
DO $$
DECLARE
    watcher text;
BEGIN
    FOR watcher IN
        SELECT DISTINCT CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END
        FROM pg_attribute c, aclexplode(c.attacl) a
        WHERE c.attrelid = 'waljet.consumer_event'::regclass AND c.attname IN ('dead', 'attempts')
            AND a.privilege_type = 'SELECT'
    LOOP
        EXECUTE format('GRANT SELECT (attempts, stored_at, published_at, is_postponed) ON waljet.consumer_event TO %s',
            watcher);
    END LOOP;
END
$$;
ALTER TABLE waljet.consumer_declaration
    ADD COLUMN IF NOT EXISTS paused_types text[] NOT NULL DEFAULT '{}',
    ADD COLUMN IF NOT EXISTS resumes integer NOT NULL DEFAULT 0,
    ADD COLUMN IF NOT EXISTS resumed_type text NOT NULL DEFAULT '*';
COMMENT ON COLUMN waljet.consumer_declaration.paused_types IS 'The types and patterns of waljet consumers pause. * is the whole consumer.';
COMMENT ON COLUMN waljet.consumer_declaration.resumes IS 'How often waljet consumers resume was run. The dispatcher acts when this changes.';
COMMENT ON COLUMN waljet.consumer_declaration.resumed_type IS 'The type or pattern of the last of those commands.';
ALTER TABLE waljet.consumer_dispatch
    ADD COLUMN IF NOT EXISTS report jsonb,
    ADD COLUMN IF NOT EXISTS handover jsonb,
    ADD COLUMN IF NOT EXISTS handover_at timestamptz;
COMMENT ON COLUMN waljet.consumer_dispatch.report IS 'The limits of the handlers, and why events wait, for waljet status.';
COMMENT ON COLUMN waljet.consumer_dispatch.handover IS 'The pauses and outages of the handlers, for the next dispatcher.';
COMMENT ON COLUMN waljet.consumer_dispatch.handover_at IS 'The time from which the pauses in handover count.';
$sql$; END IF;

IF installed < 7 THEN EXECUTE $sql$
ALTER TABLE waljet.consumer_declaration
    ADD COLUMN IF NOT EXISTS stream text,
    ADD COLUMN IF NOT EXISTS bound_role text;
COMMENT ON COLUMN waljet.consumer_declaration.stream IS 'The stream that its workers have named. NULL: nats.stream of the dispatcher.';
COMMENT ON COLUMN waljet.consumer_declaration.bound_role IS 'Only this role and its members may work for the consumer. NULL: every role of a worker.';
ALTER TABLE waljet.consumer_type
    ADD COLUMN IF NOT EXISTS counts_after bigint,
    ADD COLUMN IF NOT EXISTS unsure_until timestamptz;
COMMENT ON COLUMN waljet.consumer_type.counts_after IS 'All events after this sequence count, whenever they were committed. A restore or a rewind sets it.';
COMMENT ON COLUMN waljet.consumer_type.unsure_until IS 'While this equals since, the type may be older, because the database may have been restored.';
ALTER TABLE waljet.consumer_dispatch
    ADD COLUMN IF NOT EXISTS database_history text,
    ADD COLUMN IF NOT EXISTS server_started_at timestamptz,
    ADD COLUMN IF NOT EXISTS rival_stream text,
    ADD COLUMN IF NOT EXISTS rival_seen_at timestamptz;
COMMENT ON COLUMN waljet.consumer_dispatch.database_history IS 'What waljet.database_history returned when the consumer last had workers.';
COMMENT ON COLUMN waljet.consumer_dispatch.server_started_at IS 'When the server of that time had started.';
COMMENT ON COLUMN waljet.consumer_dispatch.rival_stream IS 'The stream that another dispatcher would have given the consumer, since its workers name none.';
COMMENT ON COLUMN waljet.consumer_dispatch.rival_seen_at IS 'When that dispatcher last said so.';
CREATE OR REPLACE TRIGGER keep_declared_stream BEFORE INSERT ON waljet.consumer
    FOR EACH ROW EXECUTE FUNCTION waljet.keep_declared_stream();
CREATE OR REPLACE TRIGGER note_database_history BEFORE INSERT OR UPDATE OF workers ON waljet.consumer_dispatch
    FOR EACH ROW WHEN (NEW.workers > 0) EXECUTE FUNCTION waljet.note_database_history();
REVOKE EXECUTE ON FUNCTION waljet.add_consumer(text, text[], text, integer, text), waljet.add_types,
    waljet.keep_declared_stream, waljet.note_database_history FROM PUBLIC;
-- The roles of today's workers may name a stream, and the roles that watch consumers may see it.
DO $$
DECLARE
    grantee text;
BEGIN
    FOR grantee IN
        SELECT CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END
        FROM pg_proc p, aclexplode(p.proacl) a
        WHERE p.oid = 'waljet.add_consumer(text, text[], text, integer)'::regprocedure AND a.grantee <> p.proowner
    LOOP
        EXECUTE format('GRANT EXECUTE ON FUNCTION waljet.add_consumer(text, text[], text, integer, text) TO %s', grantee);
    END LOOP;
    FOR grantee IN
        SELECT CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END
        FROM pg_attribute c, aclexplode(c.attacl) a
        WHERE c.attrelid = 'waljet.consumer_declaration'::regclass AND c.attname = 'declared_at'
            AND a.privilege_type = 'SELECT'
    LOOP
        EXECUTE format('GRANT SELECT (stream, bound_role) ON waljet.consumer_declaration TO %s', grantee);
    END LOOP;
END
$$;
-- All objects of this part have one owner, also if a role with more privileges runs this.
DO $$
DECLARE
    name text;
BEGIN
    FOREACH name IN ARRAY ARRAY['add_consumer(text, text[], text, integer, text)', 'add_types', 'check_bound_role',
        'check_stream', 'database_history', 'is_being_restored', 'keep_declared_stream', 'note_database_history']
    LOOP
        EXECUTE format('ALTER FUNCTION waljet.%s OWNER TO %s', name,
            (SELECT relowner::regrole FROM pg_class WHERE oid = 'waljet.consumer_declaration'::regclass));
    END LOOP;
END
$$;
$sql$; END IF;

IF installed < 10 THEN EXECUTE $sql$
ALTER TABLE waljet.consumer_position ADD COLUMN IF NOT EXISTS fingerprint bigint;
COMMENT ON COLUMN waljet.consumer_position.fingerprint IS 'Identifies the event at done_to after a refill of the stream, which changes stored_at.';
ALTER TABLE waljet.consumer_done ADD COLUMN IF NOT EXISTS fingerprint bigint;
GRANT EXECUTE ON FUNCTION waljet.oldest_transaction() TO PUBLIC;
-- The default comes later, since it is not true for the rows that exist.
ALTER TABLE waljet.consumer_type ADD COLUMN IF NOT EXISTS oldest_transaction text;
ALTER TABLE waljet.consumer_type ALTER COLUMN oldest_transaction SET DEFAULT waljet.oldest_transaction();
COMMENT ON COLUMN waljet.consumer_type.oldest_transaction IS 'What waljet.oldest_transaction returned when the type was declared.';
-- All objects of this part have one owner, also if a role with more privileges runs this.
DO $$
DECLARE
    heir constant regrole := (SELECT relowner FROM pg_class WHERE oid = 'waljet.consumer_type'::regclass);
BEGIN
    EXECUTE format('ALTER FUNCTION waljet.oldest_transaction() OWNER TO %s', heir);
END
$$;
$sql$; END IF;

IF installed < 12 THEN EXECUTE $sql$
ALTER TABLE waljet.consumer_done ADD COLUMN IF NOT EXISTS id_hash bigint;
COMMENT ON COLUMN waljet.consumer_done.id_hash IS 'Identifies the event at any sequence. NULL if an older program has stored the row.';
-- It has the privileges of its caller, so the grants on the tables decide who may use it.
GRANT EXECUTE ON FUNCTION waljet.begin_event(integer, bigint, bigint, bigint, integer, bigint, bigint) TO PUBLIC;
-- All objects of this part have one owner, also if a role with more privileges runs this.
DO $$
BEGIN
    EXECUTE format('ALTER FUNCTION waljet.begin_event(integer, bigint, bigint, bigint, integer, bigint, bigint) OWNER TO %s',
        (SELECT relowner::regrole FROM pg_class WHERE oid = 'waljet.consumer_type'::regclass));
END
$$;
$sql$; END IF;

IF installed < 13 THEN EXECUTE $sql$
-- A dispatcher writes these rows only when it stops. A ticket is valid while its row has the consumer's present epoch
-- and subject. A rewind changes the epoch. A restart, a restore and a copy of the database change the subject.
CREATE TABLE IF NOT EXISTS waljet.consumer_job (
    consumer     integer     NOT NULL REFERENCES waljet.consumer ON DELETE CASCADE,
    owner_lock   bigint      NOT NULL,
    task         bigint      NOT NULL,
    events       bigint[]    NOT NULL,  -- the numbers of its rows in waljet.consumer_event
    epoch        bigint,  -- NULL if the ticket is revoked
    work_subject text,
    terms        text        NOT NULL,  -- its limits and its rules for retries, as JSON
    reported_at  timestamptz NOT NULL DEFAULT clock_timestamp(),
    outcome      bytea,  -- its worker's answer, as JSON in UTF-8
    PRIMARY KEY (consumer, owner_lock, task)
);
COMMENT ON TABLE waljet.consumer_job IS 'The long jobs that have outlived their dispatcher, and what that has last heard of them.';
ALTER TABLE waljet.consumer_job DISABLE ROW LEVEL SECURITY;
REVOKE EXECUTE ON FUNCTION waljet.pass_jobs_on FROM PUBLIC;
CREATE OR REPLACE TRIGGER pass_jobs_on BEFORE UPDATE OF owner ON waljet.consumer
    FOR EACH ROW WHEN (NEW.epoch <> OLD.epoch) EXECUTE FUNCTION waljet.pass_jobs_on();
-- The new objects get the owner of the others, and the roles of today's dispatchers may use the table.
DO $$
DECLARE
    owner constant regrole := (SELECT relowner FROM pg_class WHERE oid = 'waljet.consumer_dispatch'::regclass);
    grantee text;
BEGIN
    EXECUTE format('ALTER TABLE waljet.consumer_job OWNER TO %s', owner);
    EXECUTE format('ALTER FUNCTION waljet.pass_jobs_on OWNER TO %s', owner);
    FOR grantee IN
        SELECT CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END
        FROM pg_class c, aclexplode(c.relacl) a
        WHERE c.oid = 'waljet.consumer_dispatch'::regclass AND a.privilege_type = 'UPDATE' AND a.grantee <> c.relowner
    LOOP
        EXECUTE format('GRANT SELECT, INSERT, UPDATE, DELETE ON waljet.consumer_job TO %s', grantee);
    END LOOP;
END
$$;
$sql$; END IF;

IF installed < 14 THEN EXECUTE $sql$
ALTER TABLE waljet.consumer_declaration
    ADD COLUMN IF NOT EXISTS former_types jsonb NOT NULL DEFAULT '[]',
    ADD COLUMN IF NOT EXISTS recorded_since timestamptz DEFAULT now();
COMMENT ON COLUMN waljet.consumer_declaration.former_types IS 'The types that were dropped, each with the events that it has covered.';
COMMENT ON COLUMN waljet.consumer_declaration.recorded_since IS 'Types that were dropped before this time are unknown. NULL: all are known.';
ALTER TABLE waljet.consumer_type
    ADD COLUMN IF NOT EXISTS backfill jsonb,
    ADD COLUMN IF NOT EXISTS original_since timestamptz,
    ADD COLUMN IF NOT EXISTS needs_check boolean NOT NULL DEFAULT false,
    ADD COLUMN IF NOT EXISTS skipped jsonb;
COMMENT ON COLUMN waljet.consumer_type.backfill IS 'The backfill that is requested or running, and how far it has come.';
COMMENT ON COLUMN waljet.consumer_type.original_since IS 'What since was before a backfill lowered it.';
COMMENT ON COLUMN waljet.consumer_type.needs_check IS 'The dispatcher has yet to look for events from shortly before the declaration.';
COMMENT ON COLUMN waljet.consumer_type.skipped IS 'What it has found, for waljet status.';
GRANT EXECUTE ON FUNCTION waljet.add_consumer(text, text[], text, integer, text, text[]) TO PUBLIC;
CREATE OR REPLACE TRIGGER note_new_consumer BEFORE INSERT ON waljet.consumer_declaration
    FOR EACH ROW EXECUTE FUNCTION waljet.note_new_consumer();
CREATE OR REPLACE TRIGGER note_new_type BEFORE INSERT ON waljet.consumer_type
    FOR EACH ROW WHEN (NEW.since IS NOT NULL AND NEW.backfill IS NULL) EXECUTE FUNCTION waljet.note_new_type();
CREATE OR REPLACE TRIGGER note_dropped_type BEFORE DELETE ON waljet.consumer_type
    FOR EACH ROW EXECUTE FUNCTION waljet.note_dropped_type();
CREATE OR REPLACE TRIGGER shorten_backfills AFTER UPDATE OF done_to ON waljet.consumer_position
    FOR EACH ROW WHEN (NEW.done_to < OLD.done_to) EXECUTE FUNCTION waljet.shorten_backfills();
CREATE OR REPLACE TRIGGER end_backfills AFTER DELETE OR UPDATE OF stream ON waljet.consumer
    FOR EACH ROW EXECUTE FUNCTION waljet.shorten_backfills();
REVOKE EXECUTE ON FUNCTION waljet.note_new_consumer, waljet.note_new_type, waljet.note_dropped_type,
    waljet.shorten_backfills FROM PUBLIC;
-- The new functions get the owner of the tables.
DO $$
DECLARE
    owner constant regrole := (SELECT relowner FROM pg_class WHERE oid = 'waljet.consumer_type'::regclass);
    name text;
BEGIN
    FOREACH name IN ARRAY ARRAY['add_consumer(text, text[], text, integer, text, text[])', 'note_new_consumer',
        'note_new_type', 'note_dropped_type', 'shorten_backfills']
    LOOP
        EXECUTE format('ALTER FUNCTION waljet.%s OWNER TO %s', name, owner);
    END LOOP;
END
$$;
$sql$; END IF;

IF installed < 15 THEN EXECUTE $sql$
-- A row for each name that a renamed consumer has or had. Only triggers write it, and only functions read it, so no role
-- needs a privilege for it.
CREATE TABLE IF NOT EXISTS waljet.consumer_alias (
    name         text COLLATE "C" PRIMARY KEY,
    present_name text COLLATE "C" NOT NULL,
    first_name   text COLLATE "C" NOT NULL
);
COMMENT ON TABLE waljet.consumer_alias IS 'All names of the consumers that were renamed.';
ALTER TABLE waljet.consumer_alias DISABLE ROW LEVEL SECURITY;
GRANT EXECUTE ON FUNCTION waljet.present_name, waljet.inbox_name TO PUBLIC;
REVOKE EXECUTE ON FUNCTION waljet.keep_aliases FROM PUBLIC;
CREATE OR REPLACE TRIGGER keep_aliases AFTER INSERT OR DELETE OR UPDATE OF name ON waljet.consumer
    FOR EACH ROW EXECUTE FUNCTION waljet.keep_aliases();
CREATE OR REPLACE TRIGGER keep_declared_aliases AFTER INSERT OR DELETE OR UPDATE OF name ON waljet.consumer_declaration
    FOR EACH ROW EXECUTE FUNCTION waljet.keep_aliases();
-- The new objects get the owner of the others.
DO $$
DECLARE
    owner constant regrole := (SELECT relowner FROM pg_class WHERE oid = 'waljet.consumer_declaration'::regclass);
BEGIN
    EXECUTE format('ALTER TABLE waljet.consumer_alias OWNER TO %s', owner);
    EXECUTE format('ALTER FUNCTION waljet.present_name OWNER TO %s', owner);
    EXECUTE format('ALTER FUNCTION waljet.inbox_name OWNER TO %s', owner);
    EXECUTE format('ALTER FUNCTION waljet.keep_aliases OWNER TO %s', owner);
END
$$;
$sql$; END IF;

IF installed < 16 THEN EXECUTE $sql$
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
REVOKE EXECUTE ON FUNCTION waljet.pass_waits_on FROM PUBLIC;
CREATE OR REPLACE TRIGGER pass_waits_on AFTER UPDATE OF owner ON waljet.consumer
    FOR EACH ROW WHEN (NEW.epoch <> OLD.epoch) EXECUTE FUNCTION waljet.pass_waits_on();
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
$sql$; END IF;

IF installed < 17 THEN EXECUTE $sql$
ALTER TABLE waljet.consumer ADD COLUMN IF NOT EXISTS bound_role text;
COMMENT ON COLUMN waljet.consumer.bound_role IS 'A copy from waljet.consumer_declaration, so that a claim reads only one table.';
REVOKE EXECUTE ON FUNCTION waljet.copy_bound_role FROM PUBLIC;
CREATE OR REPLACE TRIGGER copy_bound_role AFTER INSERT ON waljet.consumer
    FOR EACH ROW EXECUTE FUNCTION waljet.copy_bound_role();
CREATE OR REPLACE TRIGGER copy_declared_role AFTER INSERT OR UPDATE OF bound_role, consumer ON waljet.consumer_declaration
    FOR EACH ROW EXECUTE FUNCTION waljet.copy_bound_role();
GRANT EXECUTE ON FUNCTION waljet.claim_events, waljet.limit_transaction TO PUBLIC;
-- The new objects get the owner of the others, and today's bindings are copied.
DO $$
DECLARE
    owner constant regrole := (SELECT relowner FROM pg_class WHERE oid = 'waljet.consumer_declaration'::regclass);
BEGIN
    EXECUTE format('ALTER VIEW waljet.single_ticket OWNER TO %s', owner);
    EXECUTE format('ALTER FUNCTION waljet.copy_bound_role OWNER TO %s', owner);
    EXECUTE format('ALTER FUNCTION waljet.limit_transaction OWNER TO %s', owner);
    EXECUTE format('ALTER FUNCTION waljet.claim_events OWNER TO %s', owner);
    UPDATE waljet.consumer c SET bound_role = d.bound_role FROM waljet.consumer_declaration d
    WHERE c.name = d.name AND c.bound_role IS DISTINCT FROM d.bound_role;
END
$$;
$sql$; END IF;

IF installed < 18 THEN EXECUTE $sql$
ALTER TABLE waljet.consumer_declaration ADD COLUMN IF NOT EXISTS pause_notes jsonb NOT NULL DEFAULT '{}';
ALTER TABLE waljet.consumer_declaration ADD COLUMN IF NOT EXISTS start_check text;
COMMENT ON COLUMN waljet.consumer_declaration.pause_notes IS 'For each of paused_types that was paused on the status page: by whom, when and why.';
COMMENT ON COLUMN waljet.consumer_declaration.start_check IS 'For a new consumer without a start: due until a dispatcher has looked for old events, and paused if it has found some.';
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
        EXECUTE format('GRANT SELECT (pause_notes, start_check) ON waljet.consumer_declaration TO %s', watcher);
    END LOOP;
END
$$;
-- No program calls this form once the tables have the hashes of ids.
DROP FUNCTION IF EXISTS waljet.begin_event(integer, bigint, bigint, bigint, integer, bigint);
$sql$; END IF;
