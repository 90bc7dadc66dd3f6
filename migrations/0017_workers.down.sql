-- Drops what workers have declared. The positions and the waiting events of their consumers stay.

DROP FUNCTION waljet.claim(text, boolean), waljet.refuse_commit(), waljet.add_consumer(text, text[], text, integer),
    waljet.work_subject(uuid);
DROP TABLE waljet.consumer_dispatch, waljet.consumer_type, waljet.consumer_declaration;

CREATE OR REPLACE FUNCTION waljet.consumers_version(OUT version integer, OUT oldest_program text)
    LANGUAGE sql IMMUTABLE AS $$ SELECT 2, '0.1.0' $$;
