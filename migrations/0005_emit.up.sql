-- Events without a table: functions that write an event into the WAL, as a logical message of the transaction that calls them. It leaves
-- no row, needs no clean-up, and is relayed if that transaction commits, in order with the rows of outbox tables.
--
-- What could not be published is refused here, so that the producer's transaction fails, not the relay. A producer needs
-- GRANT USAGE ON SCHEMA waljet.
--
-- The functions behave the same in every session and database. Texts are compared byte by byte, whatever the locale of the
-- database. Lengths and control characters are checked in UTF-8, in which texts are sent. No plain literal has a backslash,
-- because its meaning would depend on standard_conforming_strings.

CREATE SCHEMA IF NOT EXISTS waljet;

-- The prefix that identifies these messages: outbox.message_prefix.
CREATE OR REPLACE FUNCTION waljet.message_prefix() RETURNS text
    LANGUAGE sql IMMUTABLE PARALLEL SAFE
    RETURN 'outbox'::text;

CREATE OR REPLACE FUNCTION waljet.check_event(
    aggregate_type text, aggregate_id text, event_type text, headers jsonb, tenant_id text
) RETURNS void
    LANGUAGE plpgsql IMMUTABLE PARALLEL SAFE
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    field record;
    -- Finds a control character in the hexadecimal digits of UTF-8: below 20, 7f, or c2 before 80 to 9f.
    control constant text := '^(..)*([01].|7f|c2[89])';
BEGIN
    FOR field IN
        SELECT * FROM (VALUES ('aggregate_type', aggregate_type), ('aggregate_id', aggregate_id), ('event_type', event_type),
                              ('tenant_id', tenant_id)) AS given (name, value)
    LOOP
        IF field.name <> 'tenant_id' AND btrim(coalesce(field.value, '')) = '' THEN
            RAISE EXCEPTION 'an event needs %, which is empty', field.name USING ERRCODE = 'not_null_violation';
        END IF;
        -- Most are short and printable ASCII, which is always good.
        CONTINUE WHEN field.value IS NULL OR octet_length(field.value) <= 100 AND field.value COLLATE "C" ~ '^[ -~]*$';
        IF encode(convert_to(field.value, 'UTF8'), 'hex') COLLATE "C" ~ control THEN
            RAISE EXCEPTION '% has a control character', field.name USING ERRCODE = 'check_violation';
        END IF;
        -- Two of them have to fit in a subject, where such characters take three bytes.
        IF octet_length(convert_to(regexp_replace(field.value COLLATE "C", '[[:space:].*>%]', '%00', 'g'), 'UTF8')) > 400 THEN
            RAISE EXCEPTION '% is too long for a part of a subject', field.name
                USING ERRCODE = 'check_violation', HINT = 'at most 400 bytes, of which a dot, a blank, *, > and % take three';
        END IF;
    END LOOP;
    IF headers IS NULL THEN
        RETURN;
    END IF;
    IF jsonb_typeof(headers) <> 'object' THEN
        RAISE EXCEPTION 'the headers are not a JSON object' USING ERRCODE = 'check_violation';
    END IF;
    FOR field IN SELECT key AS name, value FROM jsonb_each(headers) LOOP
        IF field.name COLLATE "C" !~ '^[!-9;-~]+$' THEN
            RAISE EXCEPTION 'header name % is empty or has characters other than visible ASCII without a colon', to_json(field.name)
                USING ERRCODE = 'check_violation';
        END IF;
        IF lower(field.name COLLATE "C") ~ '^(nats-|waljet-|(status|description|kv-operation)$)' THEN
            RAISE EXCEPTION 'header % is reserved', field.name USING ERRCODE = 'check_violation',
                HINT = 'Nats-, Waljet-, Status, Description and KV-Operation are not for events';
        END IF;
        IF jsonb_typeof(field.value) IN ('object', 'array') THEN
            RAISE EXCEPTION 'the value of header % is an object or an array, expected a string', field.name
                USING ERRCODE = 'check_violation';
        END IF;
        IF (field.value #>> '{}') COLLATE "C" !~ '^[ -~]*$' AND encode(convert_to(field.value #>> '{}', 'UTF8'), 'hex') COLLATE "C" ~ control THEN
            RAISE EXCEPTION 'the value of header % has a control character', field.name USING ERRCODE = 'check_violation';
        END IF;
    END LOOP;
END
$$;

-- Writes an event whose payload is JSON, and returns its id. NULL is an empty message.
CREATE OR REPLACE FUNCTION waljet.emit(
    aggregate_type text, aggregate_id text, event_type text, payload jsonb,
    headers jsonb DEFAULT NULL, id uuid DEFAULT gen_random_uuid(), tenant_id text DEFAULT NULL, schema_version integer DEFAULT NULL
) RETURNS uuid
    LANGUAGE plpgsql VOLATILE
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    event jsonb := jsonb_strip_nulls(jsonb_build_object('id', id, 'aggregate_type', aggregate_type, 'aggregate_id', aggregate_id,
        'event_type', event_type, 'tenant_id', tenant_id, 'schema_version', schema_version));
BEGIN
    IF id IS NULL THEN
        RAISE EXCEPTION 'an event needs id, which is empty' USING ERRCODE = 'not_null_violation';
    END IF;
    PERFORM waljet.check_event(aggregate_type, aggregate_id, event_type, headers, tenant_id);
    IF headers IS NOT NULL THEN
        event := event || jsonb_build_object('headers', headers);
    END IF;
    IF payload IS NOT NULL THEN
        event := event || jsonb_build_object('payload', payload);
    END IF;
    -- As bytes, so that it is UTF-8 whatever the encoding of the database.
    PERFORM pg_logical_emit_message(true, waljet.message_prefix(), convert_to(event::text, 'UTF8'));
    RETURN id;
END
$$;

-- Writes an event whose payload is any bytes, and returns its id. NULL is an empty message.
CREATE OR REPLACE FUNCTION waljet.emit_bytes(
    aggregate_type text, aggregate_id text, event_type text, payload bytea,
    headers jsonb DEFAULT NULL, id uuid DEFAULT gen_random_uuid(), tenant_id text DEFAULT NULL, schema_version integer DEFAULT NULL
) RETURNS uuid
    LANGUAGE plpgsql VOLATILE
    SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    block text := concat(E'waljet/1\nid: ', id, E'\naggregate_type: ', aggregate_type, E'\naggregate_id: ', aggregate_id,
        E'\nevent_type: ', event_type, E'\ntenant_id: ' || tenant_id, E'\nschema_version: ' || schema_version,
        E'\nheaders: ' || headers::text, CASE WHEN payload IS NULL THEN E'\npayload: null' END, E'\n\n');
BEGIN
    IF id IS NULL THEN
        RAISE EXCEPTION 'an event needs id, which is empty' USING ERRCODE = 'not_null_violation';
    END IF;
    PERFORM waljet.check_event(aggregate_type, aggregate_id, event_type, headers, tenant_id);
    PERFORM pg_logical_emit_message(true, waljet.message_prefix(), convert_to(block, 'UTF8') || coalesce(payload, ''));
    RETURN id;
END
$$;

COMMENT ON FUNCTION waljet.emit IS 'Writes an event with a JSON payload into the WAL, in this transaction.';
COMMENT ON FUNCTION waljet.emit_bytes IS 'Writes an event with a payload of any bytes into the WAL, in this transaction.';
COMMENT ON FUNCTION waljet.check_event IS 'Refuses what could not be published.';
COMMENT ON FUNCTION waljet.message_prefix IS 'The prefix of these messages, as outbox.message_prefix has it.';
