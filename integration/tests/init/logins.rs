//! How often `init` logs in, and what it says if it may not.

use anyhow::{Result, ensure};
use waljet_integration::{fails, newest, sql_on};
use waljet_testbed::Proxy;

#[tokio::test(flavor = "multi_thread")]
async fn the_checks_and_grants_of_init_do_not_each_log_in() -> Result<()> {
    let mut rig = newest().await?;
    let proxy = Proxy::start(rig.postgres.port())?;
    rig.set("postgres.url", &rig.postgres.url_at(proxy.port()))?;
    sql_on(&rig, "CREATE ROLE relay LOGIN; CREATE ROLE app").await?;

    let output = rig.waljet(&["init", "--grant-to", "relay", "--producer", "app"]).await?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    // It needs about 12. On a busy machine, a check that waits behind a slow one opens another connection.
    ensure!(proxy.accepted() <= 14, "init has logged in {} times", proxy.accepted());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_hint_raises_the_connection_limit_that_was_reached() -> Result<()> {
    let mut rig = newest().await?;
    sql_on(&rig, "CREATE ROLE shop LOGIN REPLICATION CONNECTION LIMIT 0").await?;
    sql_on(&rig, "ALTER DATABASE postgres OWNER TO shop; ALTER DATABASE postgres CONNECTION LIMIT 0").await?;
    super::log_in(&mut rig, "shop")?;

    for (kind, name) in [("ROLE", "shop"), ("DATABASE", "postgres")] {
        let repair = format!("ALTER {kind} … CONNECTION LIMIT …;");
        fails(&rig, &["init"], 1, "postgres-too-many-connections").await?.hints(&[&repair]);
        sql_on(&rig, &repair.replacen('…', name, 1).replace('…', "20")).await?;
    }
    rig.init().await
}
