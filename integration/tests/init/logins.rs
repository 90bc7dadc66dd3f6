//! A login takes several round trips and a new server process, so short steps share a connection.

use anyhow::{Result, ensure};
use waljet_integration::{newest, sql_on};
use waljet_testbed::Proxy;

#[tokio::test(flavor = "multi_thread")]
async fn the_checks_and_grants_of_init_do_not_each_log_in() -> Result<()> {
    let mut rig = newest().await?;
    let proxy = Proxy::start(rig.postgres.port())?;
    rig.set("postgres.url", &rig.postgres.url_at(proxy.port()))?;
    sql_on(&rig, "CREATE ROLE relay LOGIN; CREATE ROLE app").await?;

    let output = rig.waljet(&["init", "--grant-to", "relay", "--producer", "app"]).await?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    // It needs 12. On a busy machine, a check that waits behind a slow one opens another connection.
    ensure!(proxy.accepted() <= 14, "init has logged in {} times", proxy.accepted());
    Ok(())
}
