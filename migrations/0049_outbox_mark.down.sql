-- waljet runs this, too, as soon as a relay has a position. So an installation that is removed and made again repeats no event.
DO $$
DECLARE
    described constant text := obj_description(to_regclass('public.outbox'), 'pg_class');
BEGIN
    IF strpos(described, '[waljet.created: ') > 0 THEN
        EXECUTE format('COMMENT ON TABLE public.outbox IS %L', regexp_replace(described, ' ?[[]waljet.created: [^]]*]', ''));
    END IF;
EXCEPTION WHEN insufficient_privilege OR read_only_sql_transaction THEN NULL;
END
$$;
