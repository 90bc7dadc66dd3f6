//! The settings that the journal has noted must not make the next stream useless.

use anyhow::{Result, ensure};
use async_nats::jetstream::stream::{Config, DiscardPolicy};
use waljet_integration::{LIMIT, broker, edit_stream, insert, newest, not_ready, run_cli, sql_on, until_true};
use waljet_testbed::STREAM;

use super::losses::until_journaled;

#[tokio::test(flavor = "multi_thread")]
async fn settings_are_not_noted_while_the_stream_takes_no_events() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    insert(&rig, 1..=3).await?;
    until_journaled(&rig, 3).await?;
    edit_stream(&rig.nats.url(), |config| config.subjects = vec!["no.>".into()]).await?;
    // The second floor shows that a whole look at the edited stream has ended.
    for floor in [2, 3] {
        broker(&rig).await?.get_stream(STREAM).await?.purge().sequence(floor).await?;
        until_true(&rig, &format!("SELECT floor = {floor} FROM waljet.journal")).await?;
    }
    sql_on(&rig, "DO $$ BEGIN ASSERT (SELECT NOT stream_settings ? 'subjects' FROM waljet.journal); END $$").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_stream_has_our_subjects_and_a_limit_that_is_out_of_date_can_be_raised() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    insert(&rig, 1..=3).await?;
    until_journaled(&rig, 3).await?;
    rig.relay()?.terminate(LIMIT)?;
    let stale = r#"{"subjects": {"planned": ["outbox.>"], "actual": ["no.>"]},
        "max_msgs": {"planned": -1, "actual": 2}, "discard": {"planned": "old", "actual": "new"}}"#;
    sql_on(&rig, &format!("UPDATE waljet.journal SET stream_settings = '{stale}'")).await?;
    broker(&rig).await?.delete_stream(STREAM).await?;
    let init = run_cli(&rig, &["init"]).await?;
    let Config { subjects, discard, .. } = broker(&rig).await?.get_stream(STREAM).await?.cached_info().config.clone();
    assert_eq!((subjects, discard), (vec!["outbox.>".to_owned()], DiscardPolicy::New));
    ensure!(init.code == 0 && init.err.contains("max_msgs = 2"), "{}", init.err);
    rig.start_relay_with(&["run", "--catch-up"])?;
    not_ready(&rig, "maximum messages", LIMIT).await?;
    edit_stream(&rig.nats.url(), |config| config.max_messages = -1).await?;
    until_journaled(&rig, 3).await?;
    assert_eq!(rig.stored().await?, 3);
    Ok(())
}
