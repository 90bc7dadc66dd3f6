//! The probes of a process whose predecessor still has their address.

use std::net::TcpListener;

use anyhow::{Result, ensure};
use waljet_integration::{LIMIT, insert, newest, until_true};

#[tokio::test(flavor = "multi_thread")]
async fn serve_works_while_its_address_is_taken_and_answers_probes_when_it_is_free() -> Result<()> {
    let mut rig = newest().await?;
    rig.init().await?;
    let predecessor = TcpListener::bind(("127.0.0.1", rig.admin_port()))?;
    rig.start_relay_with(&["serve"])?;
    insert(&rig, 1..=3).await?;
    until_true(&rig, "EXISTS (SELECT FROM waljet.checkpoint WHERE stream_sequence = 3)").await?;
    ensure!(rig.log().contains("continuing without the status page and the health probes"), "{}", rig.log());

    drop(predecessor);
    rig.ready().await?;
    rig.settle(LIMIT).await
}
