-- A consumer can get the events that it has passed over, and no others. Triggers record what its types have covered,
-- so the record is also complete if an older program changes them. Times in JSON are microseconds since 2000.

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

-- The same as the function without first_types. If one of those types is new, it also gets its earlier events.
-- It has only the caller's privileges, so the roles of workers need no further grant.
CREATE OR REPLACE FUNCTION waljet.add_consumer(
    name text, types text[], start text, attempts integer, stream text, first_types text[]
) RETURNS text
    LANGUAGE plpgsql VOLATILE
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    subject text;
BEGIN
    IF NOT first_types <@ types THEN
        RAISE invalid_parameter_value USING
            MESSAGE = 'waljet.add_consumer: first_types has a type that is not among the types';
    END IF;
    -- The trigger note_new_type reads this.
    PERFORM set_config('waljet.first_types', first_types::text, true);
    IF stream IS NULL THEN
        subject := waljet.add_consumer($1, $2, $3, $4);
    ELSE
        subject := waljet.add_consumer($1, $2, $3, $4, $5);
    END IF;
    PERFORM set_config('waljet.first_types', '', true);
    RETURN subject;
END
$$;
GRANT EXECUTE ON FUNCTION waljet.add_consumer(text, text[], text, integer, text, text[]) TO PUBLIC;

-- The record of a new consumer is complete. If it was a service with the crate, that may have processed any event.
CREATE OR REPLACE FUNCTION waljet.note_new_consumer() RETURNS trigger
    LANGUAGE plpgsql VOLATILE
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    NEW.recorded_since := NULL;
    IF EXISTS (SELECT FROM waljet.consumer WHERE name = NEW.name) THEN
        NEW.former_types := jsonb_build_array(jsonb_build_object('pattern', '*', 'noticed', NULL,
            'dropped_at', (extract(epoch FROM clock_timestamp() - '2000-01-01 00:00+00') * 1e6)::bigint));
    END IF;
    RETURN NEW;
END
$$;
CREATE OR REPLACE TRIGGER note_new_consumer BEFORE INSERT ON waljet.consumer_declaration
    FOR EACH ROW EXECUTE FUNCTION waljet.note_new_consumer();

-- Lets the dispatcher look for the earlier events of a new type.
CREATE OR REPLACE FUNCTION waljet.note_new_type() RETURNS trigger
    LANGUAGE plpgsql VOLATILE
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    NEW.needs_check := true;
    IF NEW.pattern = ANY (nullif(current_setting('waljet.first_types', true), '')::text[]) THEN
        NEW.backfill := jsonb_build_object('pattern', NEW.pattern, 'holds_new_events', true);
    END IF;
    RETURN NEW;
END
$$;
CREATE OR REPLACE TRIGGER note_new_type BEFORE INSERT ON waljet.consumer_type
    FOR EACH ROW WHEN (NEW.since IS NOT NULL AND NEW.backfill IS NULL) EXECUTE FUNCTION waljet.note_new_type();

-- Remembers which events a type has covered. That includes those which the dispatcher reads until it has noticed.
CREATE OR REPLACE FUNCTION waljet.note_dropped_type() RETURNS trigger
    LANGUAGE plpgsql VOLATILE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    UPDATE waljet.consumer_declaration SET former_types = former_types || jsonb_build_object(
        'pattern', OLD.pattern, 'counts_after', OLD.counts_after, 'oldest_transaction', OLD.oldest_transaction,
        'since', (extract(epoch FROM OLD.since - '2000-01-01 00:00+00') * 1e6)::bigint, 'noticed', NULL,
        'dropped_at', (extract(epoch FROM clock_timestamp() - '2000-01-01 00:00+00') * 1e6)::bigint)
    WHERE name = OLD.name;
    RETURN OLD;
END
$$;
CREATE OR REPLACE TRIGGER note_dropped_type BEFORE DELETE ON waljet.consumer_type
    FOR EACH ROW EXECUTE FUNCTION waljet.note_dropped_type();

-- A running backfill must end at or before the consumer's position, since the consumer reads the later events itself.
-- In another stream, nothing is left of it.
CREATE OR REPLACE FUNCTION waljet.shorten_backfills() RETURNS trigger
    LANGUAGE plpgsql VOLATILE SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    consumer_name text;
    last_sequence bigint := 0;
BEGIN
    IF TG_TABLE_NAME = 'consumer' THEN
        consumer_name := OLD.name;
    ELSE
        SELECT name, NEW.done_to INTO consumer_name, last_sequence FROM waljet.consumer WHERE id = NEW.consumer;
    END IF;
    UPDATE waljet.consumer_type SET backfill = backfill || jsonb_build_object('to', last_sequence)
    WHERE name = consumer_name AND (backfill ->> 'to')::bigint > last_sequence;
    RETURN NULL;
END
$$;
CREATE OR REPLACE TRIGGER shorten_backfills AFTER UPDATE OF done_to ON waljet.consumer_position
    FOR EACH ROW WHEN (NEW.done_to < OLD.done_to) EXECUTE FUNCTION waljet.shorten_backfills();
CREATE OR REPLACE TRIGGER end_backfills AFTER DELETE OR UPDATE OF stream ON waljet.consumer
    FOR EACH ROW EXECUTE FUNCTION waljet.shorten_backfills();

REVOKE EXECUTE ON FUNCTION waljet.note_new_consumer, waljet.note_new_type, waljet.note_dropped_type,
    waljet.shorten_backfills FROM PUBLIC;

CREATE OR REPLACE FUNCTION waljet.consumers_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 14, '0.1.0' $$;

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
