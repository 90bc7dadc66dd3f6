//! A server that follows another one.

use anyhow::Result;
use waljet_testbed::{Postgres, Rig, connect};

use crate::copy;

/// Makes a server the standby of the rig's, from a copy of its data folder.
pub async fn make_standby(rig: &Rig, standby: &Postgres) -> Result<()> {
    standby.stop_fast().await?;
    rig.postgres.stop_fast().await?;
    let (from, to) = (rig.postgres.data_dir(), standby.data_dir());
    copy(from, to)?;
    // The content of this file does not matter.
    copy(&to.join("PG_VERSION"), &to.join("standby.signal"))?;
    rig.postgres.start_again().await?;
    let client = connect(&rig.postgres.url()).await?;
    client.execute("SELECT pg_create_physical_replication_slot('standby')", &[]).await?;
    let primary = format!("host=127.0.0.1 port={} user=postgres dbname=postgres", rig.postgres.port());
    let settings =
        [("primary_conninfo", primary.as_str()), ("primary_slot_name", "standby"), ("hot_standby_feedback", "on")];
    standby.set(&settings).await?;
    standby.start_again().await
}
