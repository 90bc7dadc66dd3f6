//! `waljet check` says in advance what a refill could not do.

use anyhow::{Result, ensure};
use async_nats::jetstream::stream::{Config, Source};
use waljet_integration::{
    LIMIT, broker, edit_stream, follow_hint, found_warning, good, insert, newest, run_cli, sql_on, until_true,
};
use waljet_testbed::STREAM;

use super::losses::until_journaled;
use super::messages::refill_new_stream;

#[tokio::test(flavor = "multi_thread")]
async fn check_warns_of_missing_rows_and_of_a_missing_index() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    insert(&rig, 1..=5).await?;
    until_journaled(&rig, 5).await?;
    ensure!(!good(&rig).await?.contains("has no rows"));
    sql_on(&rig, "DELETE FROM outbox WHERE payload ->> 'version' > '2'").await?;
    found_warning(&rig, "no rows for 3 of the newest 5 events", "keep each row").await?;
    sql_on(&rig, "ALTER TABLE outbox DROP CONSTRAINT outbox_pkey").await?;
    follow_hint(&rig, "no index finds the rows").await?;
    ensure!(!good(&rig).await?.contains("no index finds the rows"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn check_warns_of_a_stream_that_denies_purges_and_its_advice_works() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    insert(&rig, 1..=5).await?;
    until_journaled(&rig, 5).await?;
    broker(&rig).await?.get_stream(STREAM).await?.purge().sequence(3).await?;
    until_true(&rig, "SELECT floor = 3 FROM waljet.journal").await?;
    let deny = |config: &mut Config| (config.deny_purge, config.deny_delete) = (true, true);
    edit_stream(&rig.nats.url(), deny).await?;
    found_warning(&rig, "has deny_purge and deny_delete", "let waljet init create the stream").await?;
    refill_new_stream(&mut rig, 5).await?;
    assert_eq!(rig.stored().await?, 3);
    edit_stream(&rig.nats.url(), deny).await
}

#[tokio::test(flavor = "multi_thread")]
async fn check_and_init_name_a_stream_that_would_copy_the_events_again() -> Result<()> {
    const WARNING: &str = "stream \"BILLING\" has \"OUTBOX\" as a source";
    let mut rig = newest().await?;
    rig.up().await?;
    let (broker, source) = (broker(&rig).await?, Source { name: STREAM.into(), ..Source::default() });
    broker.create_stream(Config { name: "BILLING".into(), sources: Some(vec![source]), ..Config::default() }).await?;
    insert(&rig, 1..=1).await?;
    until_journaled(&rig, 1).await?;
    found_warning(&rig, WARNING, "mirror").await?;
    rig.relay()?.terminate(LIMIT)?;
    broker.delete_stream(STREAM).await?;
    let init = run_cli(&rig, &["init"]).await?;
    ensure!(init.code == 0 && init.err.contains(WARNING), "{}", init.err);
    Ok(())
}
