//! What PostgreSQL 19 has changed. `./test --postgres 19` and `./test --long matrix` run these tests with that version.

use anyhow::Result;
use waljet_integration::{LIMIT, found, found_warning, good, insert, newest, not_ready, rig, settings, sql_on};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL 19"]
async fn the_default_wal_level_is_enough() -> Result<()> {
    let mut rig = rig(|options| settings(options, &[("wal_level", "replica")])).await?;
    rig.up().await?;
    good(&rig).await?;
    insert(&rig, 1..=2).await?;
    rig.postgres.restart().await?;
    insert(&rig, 3..=4).await?;
    rig.settle(LIMIT).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL 19"]
async fn a_publication_that_excepts_the_outbox_is_reported_and_its_events_follow() -> Result<()> {
    let mut rig = newest().await?;
    let publication =
        "CREATE TABLE secret (); CREATE PUBLICATION waljet FOR ALL TABLES EXCEPT (TABLE secret), ALL SEQUENCES";
    sql_on(&rig, publication).await?;
    rig.up().await?;
    found_warning(&rig, "without a trace", "waljet verify").await?;
    insert(&rig, 1..=2).await?;
    rig.settle(LIMIT).await?;

    sql_on(&rig, "ALTER PUBLICATION waljet SET ALL TABLES EXCEPT (TABLE secret, outbox), ALL SEQUENCES").await?;
    insert(&rig, 3..=4).await?;
    not_ready(&rig, "with EXCEPT", LIMIT).await?;
    found(&rig, "publication-table").await?.fix(&rig).await?;
    insert(&rig, 5..=6).await?;
    rig.settle(LIMIT).await?;
    let rest =
        "SELECT string_agg(prrelid::regclass::text, ' ') FROM pg_publication_rel, pg_publication WHERE puballsequences";
    let rest: String = waljet_testbed::connect(&rig.postgres.url()).await?.query_one(rest, &[]).await?.try_get(0)?;
    assert_eq!(rest, "secret");
    Ok(())
}
