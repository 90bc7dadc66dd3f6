-- The shop's own record of events and effects. It outlives the outbox's rows, and goes back with the database.

CREATE TABLE aggregate (type text, id int, version int NOT NULL, PRIMARY KEY (type, id));

CREATE TABLE event (
    id        uuid PRIMARY KEY,
    number    bigint GENERATED ALWAYS AS IDENTITY,
    type      text,
    aggregate int,
    version   int,
    consumers text[],  -- those that had declared its type; a later one may get the event, too
    at        timestamptz DEFAULT clock_timestamp()
);

-- It has no constraint, since one would prevent the faults that the test looks for.
CREATE TABLE effect (
    number   bigint GENERATED ALWAYS AS IDENTITY,
    consumer text,
    event    uuid,
    at       timestamptz DEFAULT clock_timestamp()
);

-- Billing rejects the events of these orders.
CREATE TABLE disputed AS SELECT 0 AS aggregate;

-- Locks the aggregate, and publishes its next version. With a delay, it sets a timer.
CREATE FUNCTION publish(text, int, delay interval DEFAULT NULL) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    new_id constant uuid := gen_random_uuid();
    new_version int;
    data jsonb;
BEGIN
    INSERT INTO aggregate VALUES ($1, $2, 1)
    ON CONFLICT (type, id) DO UPDATE SET version = aggregate.version + 1 RETURNING version INTO new_version;
    INSERT INTO event (id, type, aggregate, version, consumers)
    VALUES (new_id, $1, $2, new_version, ARRAY(SELECT name FROM waljet.consumer_type WHERE pattern = $1));
    data := jsonb_build_object('id', new_id, 'version', new_version);
    IF delay IS NULL THEN
        INSERT INTO outbox (id, aggregate_type, event_type, aggregate_id, payload)
        VALUES (new_id, split_part($1, '.', 1), split_part($1, '.', 2), $2, data);
    ELSE
        PERFORM waljet.schedule($1, $2::text, clock_timestamp() + delay, data, key => new_id::text, id => new_id);
    END IF;
END
$$;

-- The effects that are still to come.
CREATE VIEW pending AS
SELECT number, name AS consumer, type, aggregate, version, id,
       name = 'billing' AND type = 'order.changed' AND aggregate IN (TABLE disputed) AS is_disputed
FROM event, unnest(consumers) name
WHERE NOT EXISTS (SELECT FROM effect WHERE effect.event = event.id AND consumer = name);

-- The effects without an event, and those that do not follow the effect of the version before.
CREATE VIEW wrong AS
SELECT format('%s at %s, event %s: ', consumer, at, event) || CASE
    WHEN version IS NULL THEN 'the database has no such event'
    ELSE format('%s of %s has version %s after version %s', type, aggregate, version, previous) END AS finding,
    version IS NOT NULL AS has_event
FROM (
    SELECT consumer, effect.at, effect.event, type, aggregate, version,
           lag(version) OVER (PARTITION BY consumer, type, aggregate ORDER BY effect.number) AS previous
    FROM effect LEFT JOIN event ON event.id = effect.event
) effects
WHERE version IS NULL OR version <> previous + 1
ORDER BY at;
