//! Dead letters with two relays, of which one has lost the slot to the other.

use anyhow::{Context, Result};
use waljet_integration::{LIMIT, end_walsender, insert, newest, sql_on};
use waljet_testbed::wait_for;

use super::{REFUSED, does, stored, wait_for_dead_letters};

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_that_stands_by_leaves_decisions_in_the_table_to_the_active_relay() -> Result<()> {
    discard_after_a_takeover("postgres").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_that_stands_by_leaves_decisions_in_the_bucket_to_the_active_relay() -> Result<()> {
    discard_after_a_takeover("nats").await
}

async fn discard_after_a_takeover(store: &str) -> Result<()> {
    let mut rig = newest().await?;
    rig.set("dead_letter.store", store)?;
    rig.up().await?;
    insert(&rig, 1..=1).await?;
    sql_on(&rig, REFUSED).await?;
    insert(&rig, 3..=3).await?;
    wait_for_dead_letters(&rig, 1, 1).await?;

    let second = rig.second_relay()?;
    rig.relay()?.signal(libc::SIGSTOP)?;
    end_walsender(&rig).await?;
    wait_for("the second relay to take over", LIMIT, async || second.log().contains("stream open")).await?;

    // The first relay sees the decision first.
    second.signal(libc::SIGSTOP)?;
    does(&rig, &["discard", "1", "--yes", "--reason", "a test"]).await?;
    rig.relay()?.signal(libc::SIGCONT)?;
    wait_for_dead_letters(&rig, 0, 0).await?;
    second.signal(libc::SIGCONT)?;

    insert(&rig, 4..=4).await?;
    stored(&rig, 3).await.with_context(|| second.log())
}
