-- A line for each fact about schema waljet. No line has an OID, so two databases can be compared.
WITH relation AS (SELECT *, oid::regclass::text AS name FROM pg_class WHERE relnamespace = 'waljet'::regnamespace)

SELECT format('schema: %s', (nspowner::regrole, nspacl)) FROM pg_namespace WHERE nspname = 'waljet'
UNION ALL
SELECT format('relation %s: %s', name, (relkind, relpersistence, relowner::regrole, reloptions, relreplident,
    relrowsecurity, relforcerowsecurity, ARRAY(SELECT unnest(relacl)::text ORDER BY 1), obj_description(oid, 'pg_class')))
FROM relation
UNION ALL
SELECT format('column %s of %s: %s', attnum, name, (attname, format_type(atttypid, atttypmod), attnotnull,
    attcollation::regcollation, attidentity, attgenerated, attstorage, attcompression, attstattarget,
    -- Some releases of PostgreSQL, such as 15.20, add the option pg_attver, whose value differs in each run.
    ARRAY(SELECT setting FROM unnest(attoptions) setting WHERE NOT starts_with(setting, 'pg_attver=')),
    pg_get_expr(adbin, adrelid), ARRAY(SELECT unnest(attacl)::text ORDER BY 1), col_description(attrelid, attnum)))
FROM relation r JOIN pg_attribute ON attrelid = r.oid AND attnum > 0
    LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum)
UNION ALL
SELECT format('constraint %s of %s: %s', conname, name, pg_get_constraintdef(c.oid))
FROM relation r JOIN pg_constraint c ON conrelid = r.oid
UNION ALL
SELECT pg_get_indexdef(oid) FROM relation WHERE relkind = 'i'
UNION ALL
SELECT format('view %s: %s', name, pg_get_viewdef(oid)) FROM relation WHERE relkind IN ('v', 'm')
UNION ALL
SELECT format('sequence: %s', s) FROM pg_sequences s WHERE schemaname = 'waljet'
UNION ALL
SELECT format('%s, enabled: %s', pg_get_triggerdef(t.oid), tgenabled)
FROM relation r JOIN pg_trigger t ON tgrelid = r.oid AND NOT tgisinternal
UNION ALL
SELECT format('policy: %s', p) FROM pg_policies p WHERE schemaname = 'waljet'
UNION ALL
SELECT format('%s %s', pg_get_functiondef(oid), (proowner::regrole, obj_description(oid, 'pg_proc'),
    ARRAY(SELECT unnest(coalesce(proacl, acldefault('f', proowner)))::text ORDER BY 1)))
FROM pg_proc WHERE pronamespace = 'waljet'::regnamespace
UNION ALL
-- This also finds the kinds of objects that have no line above, such as types.
SELECT pg_describe_object(classid, objid, objsubid) FROM pg_depend
WHERE refclassid = 'pg_namespace'::regclass AND refobjid = 'waljet'::regnamespace
UNION ALL
-- The mark of the outbox consists of OIDs.
SELECT format('row of %s: %s', name, pg_temp.rows_of(oid)) FROM relation WHERE relkind = 'r' AND relname <> 'outbox_mark'
