//! Another session holds a snapshot, so VACUUM removes no marks of finished events.

use anyhow::Result;
use serde_json::json;
use waljet_integration::{newest, sql_on};
use waljet_testbed::connect;

use super::puppet::Puppet;
use super::shop::Shop;

/// Leaves many dead rows and two live ones. They belong to no consumer that runs.
const DEAD_ROWS: &str = "
    INSERT INTO waljet.consumer (id, name, stream, stream_created) OVERRIDING SYSTEM VALUE VALUES (0, 'former', '', 0);
    INSERT INTO waljet.consumer_done (consumer, sequence, stored_at) SELECT 0, n, 0 FROM generate_series(1, 20000) n;
    DELETE FROM waljet.consumer_done WHERE sequence > 2";

/// Notes for each deleted mark how often its session has lately read the whole table.
const COUNT_SCANS: &str = "
    CREATE TABLE deletion (scans bigint);
    CREATE FUNCTION note_scans() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS $$ BEGIN
        INSERT INTO public.deletion VALUES (pg_stat_get_xact_numscans(TG_RELID));
        RETURN NULL;
    END $$;
    CREATE TRIGGER note_scans AFTER DELETE ON waljet.consumer_done FOR EACH ROW EXECUTE FUNCTION note_scans()";

#[tokio::test(flavor = "multi_thread")]
async fn a_heartbeat_does_not_read_the_dead_marks_of_all_earlier_events() -> Result<()> {
    let shop = Shop::open(newest().await?).await?;
    let reader = connect(&shop.rig.postgres.url()).await?;
    reader.batch_execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1").await?;
    for statements in [DEAD_ROWS, "ANALYZE waljet.consumer_done", COUNT_SCANS] {
        sql_on(&shop.rig, statements).await?;
    }

    let mut billing = Puppet::new(&shop, "billing", json!({ "types": ["order.*"] })).await?;
    shop.publish("created", "generate_series(1, 1)", 1).await?;
    billing.work().await?;
    billing.asking(shop.until("EXISTS (SELECT FROM deletion)")).await?;

    reader.batch_execute("COMMIT").await?;
    let scans: i64 = reader.query_one("SELECT max(scans) FROM deletion", &[]).await?.get(0);
    assert_eq!(scans, 0);
    shop.check().await
}
