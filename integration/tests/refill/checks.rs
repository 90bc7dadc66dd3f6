//! `waljet check` says in advance what a refill could not do.

use anyhow::{Result, ensure};
use async_nats::jetstream::stream::{Config, Republish, Source};
use waljet_integration::{
    LIMIT, broker, edit_stream, follow_hint, found_warning, good, insert, newest, not_ready, run_cli, sql_on,
    until_true,
};
use waljet_testbed::STREAM;

use super::losses::{cut_power, until_journaled};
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
    // Then the rows are gone as planned.
    rig.set("retention.mode", "delete")?;
    rig.set("retention.keep", "0s")?;
    let checked = good(&rig).await?;
    ensure!(!checked.contains("no index finds the rows") && !checked.contains("has no rows"), "{checked}");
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
    until_true(&rig, "SELECT stream_settings ? 'deny_purge' FROM waljet.journal").await?;
    found_warning(&rig, "has deny_purge and deny_delete", "let waljet init create the stream").await?;
    refill_new_stream(&mut rig, 5).await?;
    assert_eq!(rig.stored().await?, 3);
    found_warning(&rig, "has deny_purge and deny_delete", "only after the refill").await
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

#[tokio::test(flavor = "multi_thread")]
async fn a_new_stream_gets_the_settings_of_the_lost_one_unless_the_configuration_has_changed() -> Result<()> {
    let mut rig = newest().await?;
    rig.init().await?;
    let edit = |config: &mut Config| {
        (config.max_messages, config.max_bytes, config.description) = (500, 1 << 20, Some("Orders".to_owned()));
        config.subjects.push("audit.>".to_owned());
    };
    edit_stream(&rig.nats.url(), edit).await?;
    rig.start_relay()?;
    insert(&rig, 1..=1).await?;
    until_journaled(&rig, 1).await?;
    until_true(&rig, "SELECT stream_settings <> '{}' FROM waljet.journal").await?;
    rig.set("nats.max_bytes", "2MiB")?;
    refill_new_stream(&mut rig, 1).await?;
    let config = broker(&rig).await?.get_stream(STREAM).await?.cached_info().config.clone();
    assert_eq!((config.max_messages, config.max_bytes, config.description.as_deref()), (500, 2 << 20, Some("Orders")));
    assert_eq!(config.subjects, ["outbox.>", "audit.>"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn check_warns_of_a_message_that_no_longer_fits_and_a_refill_waits_for_the_limit() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("postgres.on_gap", "catch-up")?;
    rig.up().await?;
    waljet_testbed::large_transaction(&rig.postgres.url(), 3, 5000).await?;
    until_journaled(&rig, 3).await?;
    edit_stream(&rig.nats.url(), |config| config.max_message_size = 4000).await?;
    found_warning(&rig, "now accepts only 4000", "max_msg_size").await?;
    cut_power(&rig.nats, 0.5).await?;
    not_ready(&rig, "does not fit into the stream", LIMIT).await?;
    edit_stream(&rig.nats.url(), |config| config.max_message_size = -1).await?;
    until_journaled(&rig, 3).await?;
    assert_eq!(rig.stored().await?, 3);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn check_and_a_replay_name_all_that_get_the_copies() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    let (broker, all) = (broker(&rig).await?, Source { name: STREAM.into(), ..Source::default() });
    let audit = Source { filter_subject: Some("audit.>".into()), ..all.clone() };
    for (name, source) in [("BILLING", all.clone()), ("AUDIT", audit)] {
        broker.create_stream(Config { name: name.into(), sources: Some(vec![source]), ..Config::default() }).await?;
    }
    broker.create_stream(Config { name: "BACKUP".into(), mirror: Some(all), ..Config::default() }).await?;
    let live = Republish { source: "outbox.>".into(), destination: "live.>".into(), headers_only: false };
    edit_stream(&rig.nats.url(), |config| config.republish = Some(live.clone())).await?;
    insert(&rig, 1..=1).await?;
    until_journaled(&rig, 1).await?;

    let names_all = |out: &str| ["\"BILLING\"", "\"BACKUP\"", "\"live.>\""].iter().all(|name| out.contains(name));
    let checked = good(&rig).await?;
    ensure!(names_all(&checked), "{checked}");
    for arguments in [&["replay", "--since", "1h"][..], &["replay", "--from-lsn", "0/0", "--yes"]] {
        let out = run_cli(&rig, arguments).await?.out;
        ensure!(names_all(&out) && !out.contains("AUDIT") && !out.contains("possibly"), "{out}");
    }
    Ok(())
}
