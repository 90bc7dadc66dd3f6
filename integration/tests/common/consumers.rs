//! The database of a consumer.

use anyhow::{Context, Result, ensure};
use waljet_testbed::{Rig, connect};

/// Creates a database of the consumer's own, with what `waljet init --consumer` puts there, and returns its URL.
pub(crate) async fn consumer_database(rig: &Rig, name: &str, options: &str) -> Result<String> {
    let admin = connect(&rig.postgres.url()).await?;
    admin.batch_execute(&format!("CREATE DATABASE {name} {options}")).await?;
    // A path that finds nothing: what is created has to name its schema.
    admin.batch_execute(&format!("ALTER DATABASE {name} SET search_path = nowhere")).await?;
    let url = rig.postgres.url();
    let (server, _) = url.rsplit_once('/').context("the database in the URL")?;
    let url = format!("{server}/{name}");
    let output = rig.waljet(&["init", "--consumer", "--database", &url]).await?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    ensure!(output.stdout.starts_with(b"created  "), "{}", String::from_utf8_lossy(&output.stdout));
    admin.batch_execute(&format!("ALTER DATABASE {name} RESET search_path")).await?;
    Ok(url)
}
