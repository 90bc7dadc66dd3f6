//! waljet removes no message outside its own subjects, and no command proposes that.

use anyhow::{Result, ensure};
use async_nats::jetstream::stream::RetentionPolicy;
use waljet_integration::{LIMIT, broker, edit_stream, repair, run_cli, until_true};
use waljet_testbed::{Rig, STREAM};

use super::team_stream::{Mode, commit, content, pay, publish, team_stream, until_without_events};

pub(super) fn expire_at_once(rig: &mut Rig) -> Result<()> {
    rig.set("retention.mode", "delete")?;
    rig.set("retention.keep", "1s")?;
    rig.set("retention.interval", "1s")?;
    rig.set_raw("retention.stream", "true")
}

async fn retention_spares_the_payments(limit_per_subject: i64) -> Result<()> {
    let mut rig = team_stream(Mode::Lanes, |config| config.max_messages_per_subject = limit_per_subject).await?;
    expire_at_once(&mut rig)?;
    rig.start_relay()?;
    publish(&rig, 6).await?;
    until_without_events(&rig).await?;
    assert_eq!(content(&rig).await?.payments, 5);

    // The stream no longer takes payments, but still has the old ones.
    edit_stream(&rig.nats.url(), |config| config.subjects.truncate(1)).await?;
    let last = broker(&rig).await?.get_stream(STREAM).await?.cached_info().state.last_sequence;
    commit(&rig, 2).await?;
    until_true(&rig, &format!("SELECT stream_sequence >= {} FROM waljet.checkpoint", last + 2)).await?;
    until_without_events(&rig).await?;
    assert_eq!(content(&rig).await?.payments, 5);
    assert_eq!(run_cli(&rig, &["status"]).await?.code, 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn retention_removes_only_the_relays_events_with_a_journal_that_can_refill() -> Result<()> {
    retention_spares_the_payments(-1).await
}

#[tokio::test(flavor = "multi_thread")]
async fn retention_removes_only_the_relays_events_with_a_record_only_journal() -> Result<()> {
    retention_spares_the_payments(100).await
}

#[tokio::test(flavor = "multi_thread")]
async fn retention_removes_nothing_from_a_work_queue() -> Result<()> {
    let mut rig = team_stream(Mode::Lanes, |config| config.retention = RetentionPolicy::WorkQueue).await?;
    expire_at_once(&mut rig)?;
    rig.start_relay()?;
    publish(&rig, 6).await?;
    // Events expire before their rows are deleted.
    until_true(&rig, "NOT EXISTS (SELECT FROM outbox)").await?;
    let content = content(&rig).await?;
    assert_eq!((content.events.len(), content.payments), (6, 5));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_purge_of_other_subjects_is_no_hole_and_a_stream_with_a_hole_is_not_deleted() -> Result<()> {
    let mut rig = team_stream(Mode::Serial, |_| {}).await?;
    rig.start_relay()?;
    publish(&rig, 6).await?;
    rig.relay()?.terminate(LIMIT)?;
    pay(&rig, 2).await?;
    broker(&rig).await?.get_stream(STREAM).await?.purge().filter("payments.>").await?;
    pay(&rig, 1).await?;
    rig.nats.restart().await?;
    let plan = run_cli(&rig, &["repair"]).await?;
    ensure!(plan.code == 0 && plan.out.contains("nothing to repair"), "{}{}", plan.out, plan.err);

    let stream = broker(&rig).await?.get_stream(STREAM).await?;
    stream.delete_message(stream.cached_info().state.first_sequence).await?;
    rig.nats.restart().await?;
    for command in [&["status"][..], &["check"], &["repair"], &["repair", "--yes", "--replace-stream"]] {
        let output = run_cli(&rig, command).await?;
        let text = output.out + &output.err;
        ensure!(text.contains("lacks 1 of the events") && text.contains("--accept-gap"), "{command:?}: {text}");
        ensure!(!text.contains("--replace-stream") && !text.contains("delete stream"), "{command:?}: {text}");
    }
    repair(&rig, &["--accept-gap"]).await?;
    let content = content(&rig).await?;
    assert_eq!((content.events.len(), content.payments), (5, 1));
    Ok(())
}
