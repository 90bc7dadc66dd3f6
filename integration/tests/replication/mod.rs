//! What PostgreSQL does that a relay has to know: eleven facts, each as a claim about the relay.
//!
//! | fact | where |
//! | --- | --- |
//! | the walsender sends one message for one change: a backlog is many small ones | [`positions`] |
//! | a publication that changes loses rows silently | [`publication`] |
//! | what was written without a publication cannot be decoded | [`dropped`] |
//! | a start position past the end of the WAL is accepted | [`positions`] |
//! | a server that stops waits for its WAL to be confirmed | [`shutdown`] |
//! | confirmed positions do not survive a crash | [`positions`] |
//! | rows of a transaction share LSNs | [`positions`] |
//! | the last position is lost unless it is reported at the end | [`shutdown`] |
//! | a dead peer looks like a silent one | [`liveness`] |
//! | `verify-ca` and `verify-full` are two things | [`tls`] |
//! | a failover slot is only copied while it moves | [`failover`] |

mod confirmations;
mod connection;
mod dropped;
mod failover;
mod liveness;
mod positions;
mod publication;
mod shutdown;
mod tls;

use anyhow::Result;
use tokio_postgres::Client;
use waljet_integration::{LIMIT, commit_singly};
use waljet_testbed::{Rig, connect, wait_for};

/// Starts the relay and lets it store ten events.
async fn relayed(mut rig: Rig) -> Result<(Rig, Client)> {
    rig.up().await?;
    let client = connect(&rig.postgres.url()).await?;
    commit_singly(&client, 10).await?;
    rig.settle(LIMIT).await?;
    Ok((rig, client))
}

/// Waits until the stream holds this many messages.
async fn stored(rig: &Rig, events: u64) -> Result<()> {
    let what = format!("{events} stored events");
    wait_for(&what, LIMIT, async || Ok::<_, anyhow::Error>(rig.stored().await? >= events)).await
}
