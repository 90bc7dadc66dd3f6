//! The order holds in a stream that has other publishers, too.

mod sharing;
mod takeover;

use anyhow::{Result, ensure};
use async_nats::jetstream;
use waljet_integration::{LIMIT, edit_stream, newest, next_phase};
use waljet_testbed::{Comparison, wait_for};

use crate::common::modes::{mode, moderate_load};

#[tokio::test(flavor = "multi_thread")]
async fn fast_mode_keeps_its_order_beside_another_publisher() -> Result<()> {
    let mut rig = newest().await?;
    rig.init().await?;
    edit_stream(&rig.nats.url(), |config| config.subjects.push("other.>".into())).await?;
    rig.start_relay()?;
    rig.ready().await?;
    assert_eq!(mode(&rig).await?, "fast");
    let workload = moderate_load(&rig).await?;
    let other = jetstream::new(async_nats::connect(rig.nats.url()).await?);
    for n in 0..400 {
        // Inside of the relay's subjects, too.
        let subject = if n % 2 == 0 { "other.x" } else { "outbox.other.x" };
        // The server may have been killed a moment ago.
        let taken = async || Ok::<_, anyhow::Error>(other.publish(subject, "".into()).await?.await?.sequence > 0);
        wait_for("another publisher's message to be taken", LIMIT, taken).await?;
        if n % 100 == 0 {
            next_phase(&rig, &workload, 200).await?;
            rig.nats.kill().await?;
            rig.nats.start_again().await?;
        }
    }
    workload.stop().await;
    let all = |comparison: &Comparison| {
        comparison.committed + comparison.unexpected == comparison.stored && comparison.lost == 0
    };
    wait_for("every event to be stored", LIMIT, async || Ok::<_, anyhow::Error>(all(&rig.compare().await?))).await?;
    let comparison = rig.compare().await?;
    println!("{comparison}");
    assert_eq!(mode(&rig).await?, "fast");
    ensure!(comparison.unexpected >= 400 && (comparison.duplicated, comparison.reordered) == (0, 0), "{comparison}");
    Ok(())
}
