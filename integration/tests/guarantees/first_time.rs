//! With `waljet.first_time`, an event takes effect once.

use anyhow::{Result, ensure};
use waljet_integration::{newest, oldest};

use crate::common::consumers::consumer_database;
use crate::common::first_time::{LEVELS, effects_of_competing_workers};

#[tokio::test(flavor = "multi_thread")]
async fn an_event_takes_effect_once_at_each_isolation_level() -> Result<()> {
    for rig in [newest().await?, oldest().await?] {
        let url = consumer_database(&rig, "billing", "").await?;
        for level in LEVELS {
            let more = effects_of_competing_workers(&url, level).await?;
            ensure!(more == 0, "{more} effects too many at {level}");
        }
    }
    Ok(())
}
