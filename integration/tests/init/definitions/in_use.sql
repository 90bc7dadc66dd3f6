-- Gives each part that the database has some rows, and the grants and settings that an operator may have made.
DO $$
BEGIN
    IF to_regclass('waljet.inbox') IS NOT NULL THEN
        PERFORM waljet.first_time('billing', 'first event');
        GRANT EXECUTE ON FUNCTION waljet.first_time(text, text, text) TO billing;
        GRANT EXECUTE ON FUNCTION waljet.forget TO PUBLIC;
    END IF;
    IF to_regclass('waljet.consumer') IS NOT NULL THEN
        INSERT INTO waljet.consumer (name, stream, stream_created) VALUES ('billing', 'OUTBOX', 0);
        INSERT INTO waljet.consumer_position VALUES (1, 7, 0, now());
        INSERT INTO waljet.consumer_done VALUES (1, 9, 0);
        INSERT INTO waljet.consumer_event (consumer, key, event_id, head, payload) VALUES (1, 'a', 'b', '', '');
        GRANT DELETE, SELECT (consumer, dead, attempts) ON waljet.consumer_event TO billing;
    END IF;
    IF to_regclass('waljet.consumer_declaration') IS NOT NULL THEN
        PERFORM waljet.add_consumer('billing', '{order.*}');
        GRANT EXECUTE ON FUNCTION waljet.claim TO billing;
    END IF;
    IF to_regclass('waljet.target') IS NOT NULL THEN
        INSERT INTO waljet.delivery DEFAULT VALUES;
        INSERT INTO waljet.target (name, url, tenant_id) VALUES ('acme', 'http://127.0.0.1/', 'acme');
        INSERT INTO waljet.target_event (target, sequence, stored_at, key, event_id, event_type, state, attempts,
            counted, crashes, was_dead) VALUES (1, 7, now(), 'a', 'b', 'order.created', 'retry', 1, 1, 0, false);
        GRANT UPDATE (secret_version) ON waljet.target TO billing;
        GRANT SELECT ON waljet.target_status TO billing;
        ALTER TABLE waljet.target ENABLE ROW LEVEL SECURITY;
        CREATE POLICY own ON waljet.target USING (tenant_id = current_user);
    END IF;
END
$$;
-- A table whose deferred triggers have not run yet cannot be altered.
SET CONSTRAINTS ALL IMMEDIATE
