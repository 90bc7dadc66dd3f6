-- waljet runs this, too, as soon as a relay has a position. So an installation that is removed and made again repeats no event.
DO $$
DECLARE
    numbers regclass;
BEGIN
    FOR numbers IN SELECT seqrelid FROM pg_sequence WHERE starts_with(obj_description(seqrelid, 'pg_class'), '[waljet.created: ') LOOP
        EXECUTE format('COMMENT ON SEQUENCE %s IS NULL', numbers);
    END LOOP;
EXCEPTION WHEN insufficient_privilege OR read_only_sql_transaction THEN NULL;
END
$$;
