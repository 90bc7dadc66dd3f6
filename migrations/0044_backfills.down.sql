-- Forgets the dropped types. An unfinished backfill gives no further events.

DROP FUNCTION waljet.add_consumer(text, text[], text, integer, text, text[]);
DROP FUNCTION waljet.note_new_consumer, waljet.note_new_type, waljet.note_dropped_type, waljet.shorten_backfills CASCADE;
ALTER TABLE waljet.consumer_type
    DROP COLUMN backfill, DROP COLUMN original_since, DROP COLUMN needs_check, DROP COLUMN skipped;
ALTER TABLE waljet.consumer_declaration DROP COLUMN former_types, DROP COLUMN recorded_since;

CREATE OR REPLACE FUNCTION waljet.consumers_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 13, '0.1.0' $$;
