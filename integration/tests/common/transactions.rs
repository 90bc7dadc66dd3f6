//! Sessions and rows for the tests of transactions.

use anyhow::{Context, Result};
use tokio_postgres::Client;
use waljet_integration::broker;
use waljet_testbed::{Rig, STREAM, connect};

/// Inserts rows of one key, with these versions.
pub(crate) async fn rows(client: &Client, key: &str, from: i64, to: i64) -> Result<()> {
    let sql = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
               SELECT 'order', $1, 'changed', jsonb_build_object('version', n) FROM generate_series($2::bigint, $3) n";
    client.execute(sql, &[&key, &from, &to]).await.with_context(|| format!("insert rows of {key}"))?;
    Ok(())
}

/// The key of the message at this sequence.
pub(crate) async fn key(rig: &Rig, sequence: u64) -> Result<String> {
    let message = broker(rig).await?.get_stream(STREAM).await?.get_raw_message(sequence).await?;
    Ok(message.headers.get("Aggregate-Id").context("the key")?.as_str().to_owned())
}

/// As many sessions as names, each with a transaction begun.
pub(crate) async fn sessions<const N: usize>(rig: &Rig) -> Result<[Client; N]> {
    let mut sessions = Vec::new();
    for _ in 0..N {
        let client = connect(&rig.postgres.url()).await?;
        client.batch_execute("BEGIN").await?;
        sessions.push(client);
    }
    sessions.try_into().map_err(|_| anyhow::anyhow!("other than {N} sessions"))
}
