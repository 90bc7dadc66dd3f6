-- Generated from migrations/. Do not edit: see schema/README.md.

-- Each step is a migration without its functions and views, because today's definitions have replaced those already.

IF installed < 2 THEN EXECUTE $sql$
CREATE OR REPLACE TRIGGER hide_refused_values BEFORE UPDATE OF refusal ON waljet.timer
    FOR EACH ROW WHEN (NEW.refusal IS NOT NULL) EXECUTE FUNCTION waljet.hide_refused_values();
GRANT EXECUTE ON FUNCTION waljet.id_text,
    waljet.schedule(text, bigint, timestamptz, jsonb, text, boolean, uuid, text, integer, jsonb),
    waljet.cancel(text, bigint, text),
    waljet.schedule(text, uuid, timestamptz, jsonb, text, boolean, uuid, text, integer, jsonb),
    waljet.cancel(text, uuid, text),
    waljet.schedule(text, float8, timestamptz, jsonb, text, boolean, uuid, text, integer, jsonb),
    waljet.cancel(text, float8, text)
    TO PUBLIC;
$sql$; END IF;
