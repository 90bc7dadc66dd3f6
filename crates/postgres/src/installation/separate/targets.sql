-- The targets of a copy are paused, and forget the original's stream and its events.

-- The column start_after is a sequence of the original's stream. This trigger would keep it.
ALTER TABLE waljet.target DISABLE TRIGGER complete;
UPDATE waljet.target SET paused = true, start_after = 0;
ALTER TABLE waljet.target ENABLE ALWAYS TRIGGER complete;

-- The next deliverer makes a new row of waljet.delivery. So it has its own log of attempts, also on the same NATS.
TRUNCATE waljet.delivery, waljet.target_state, waljet.target_event, waljet.target_recent, waljet.target_attempt,
    waljet.target_change;

-- The service has the customers' URLs in its own tables, too, and the configuration may be the original's. So each
-- target that is added later, or gets another URL, is paused as well.
CREATE OR REPLACE FUNCTION waljet.pause_in_copy() RETURNS trigger
    LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    IF NOT NEW.paused AND (TG_OP = 'INSERT' OR NEW.url <> OLD.url) THEN
        RAISE WARNING 'target "%" is paused, because this database is a copy', NEW.name
            USING HINT = 'If its URL is not that of a customer: waljet targets resume NAME';
        NEW.paused := true;
    END IF;
    RETURN NEW;
END $$;

-- Triggers run in the order of their names, so this one has the last word.
CREATE OR REPLACE TRIGGER pause_in_copy BEFORE INSERT OR UPDATE ON waljet.target
    FOR EACH ROW EXECUTE FUNCTION waljet.pause_in_copy();
ALTER TABLE waljet.target ENABLE ALWAYS TRIGGER pause_in_copy;
