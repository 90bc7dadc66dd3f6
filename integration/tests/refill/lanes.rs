//! `lanes` mode has the same journal as the other modes, although its events overtake each other.

use anyhow::{Result, ensure};
use waljet_integration::{LIMIT, broker, edit_stream, run_cli, status};
use waljet_testbed::{Rig, STREAM, connect};

use super::team_stream::{Mode, content, team_stream, until_confirmed};

/// Publishes a transaction in which the events of one order are overtaken by those of others. Returns the ids in the
/// order of the commit.
async fn publish_out_of_order(rig: &mut Rig) -> Result<Vec<String>> {
    let insert = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload) \
                  SELECT 'order', greatest(n, 30), 'changed', '{}' FROM generate_series(1, 40) n RETURNING id::text";
    let rows = connect(&rig.postgres.url()).await?.query(insert, &[]).await?;
    let committed: Vec<String> = rows.iter().map(|row| row.get(0)).collect();
    rig.start_relay()?;
    until_confirmed(rig).await?;
    ensure!(content(rig).await?.events != committed, "no event has overtaken another");
    Ok(committed)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_stream_is_refilled_in_the_order_that_it_had() -> Result<()> {
    for mode in ["auto", "lanes"] {
        let mut rig = team_stream(Mode::Lanes, |_| {}).await?;
        rig.set("publisher.mode", mode)?;
        publish_out_of_order(&mut rig).await?;
        let journal = status(&rig).await?["journal"].clone();
        rig.relay()?.terminate(LIMIT)?;
        let (before, jetstream) = (content(&rig).await?.events, broker(&rig).await?);
        let declared = jetstream.get_stream(STREAM).await?.cached_info().config.clone();
        jetstream.delete_stream(STREAM).await?;
        jetstream.create_stream(declared).await?;
        let repaired = run_cli(&rig, &["repair", "--yes"]).await?;
        assert_eq!(content(&rig).await?.events, before, "{}{}", repaired.out, repaired.err);
        // The three payments came before the events.
        assert_eq!(jetstream.get_stream(STREAM).await?.cached_info().state.last_sequence, 43);
        assert_eq!(journal, "refill");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replay_from_the_journal_has_the_order_of_the_commits() -> Result<()> {
    let mut rig = team_stream(Mode::Lanes, |_| {}).await?;
    let committed = publish_out_of_order(&mut rig).await?;
    // On a stream with other subjects, the copies would overtake each other, too.
    rig.relay()?.terminate(LIMIT)?;
    edit_stream(&rig.nats.url(), |config| config.subjects.truncate(1)).await?;
    let replay = run_cli(&rig, &["replay", "--from", "journal", "--from-lsn", "0/1", "--yes"]).await?;
    assert_eq!(content(&rig).await?.copies, committed, "{}{}", replay.out, replay.err);
    Ok(())
}
