//! A user whose credentials expire, on a server that trusts an operator's signatures.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use waljet_integration::{CONFIRMED, END, LIMIT, insert, not_ready, position, rig, status};
use waljet_testbed::{Operator, Rig, wait_for};

/// Waits until this many events are stored and the relay is ready.
pub(super) async fn events(rig: &Rig, stored: u64) -> Result<()> {
    wait_for("events to be stored", LIMIT, async || {
        let status = status(rig).await?;
        ensure!(status["events"]["stored"] == stored && status["ready"] == true, "{status}");
        Ok::<_, anyhow::Error>(true)
    })
    .await
    .with_context(|| rig.log())
}

#[tokio::test(flavor = "multi_thread")]
async fn credentials_that_expired_are_read_again_until_they_are_good() -> Result<()> {
    let operator = Operator::create()?;
    let mut rig = rig(|options| options.nats.extra = operator.config().to_owned()).await?;
    let path = rig.config().with_file_name("relay.creds");
    rig.set("nats.credentials", &path.to_string_lossy())?;
    operator.credentials(&path, Duration::from_secs(3600))?;
    rig.init().await?;
    rig.start_relay()?;
    insert(&rig, 1..=3).await?;
    events(&rig, 3).await?;
    // Read again for the next connection.
    operator.credentials(&path, Duration::from_secs(4))?;
    rig.nats.restart().await?;

    not_ready(&rig, "[nats-authentication]", LIMIT).await?;
    insert(&rig, 4..=4).await?;
    let pending = position(&rig, END).await?;
    insert(&rig, 5..=6).await?;
    // It keeps trying although it is refused each time.
    wait_for("further attempts", LIMIT, async || {
        let fault = status(&rig).await?["sink"]["fault"].clone();
        ensure!(fault["attempts"].as_u64() > Some(5), "{fault}");
        Ok::<_, anyhow::Error>(true)
    })
    .await?;
    ensure!(position(&rig, CONFIRMED).await? < pending, "something was confirmed");
    operator.credentials(&path, Duration::from_secs(3600))?;
    events(&rig, 6).await?;
    assert!(rig.relay()?.ended()?.is_none());
    Ok(())
}
