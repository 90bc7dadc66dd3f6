//! Copies of a database: `waljet copy`, the page on staging, and what `waljet dev` refuses.

mod dev;
mod production;
mod refusals;
mod staging;

use std::process::Command;

use anyhow::{Context, Result, ensure};
use waljet_integration::{LIMIT, messages_in, until_true};
use waljet_testbed::{Pair, Rig, connect, wait_for};

/// Runs a client program of PostgreSQL, which must succeed.
fn client_program(name: &str, args: &[&str]) -> Result<()> {
    let output = Command::new(Pair::newest()?.postgres.join(name)).args(args).output().context(name.to_owned())?;
    ensure!(output.status.success(), "{name}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// Commits an event of one aggregate, and returns its id. So an old event that came at all would come before it.
async fn publish(rig: &Rig, event_type: &str) -> Result<String> {
    let sql =
        "INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('order', '1', $1) RETURNING id::text";
    Ok(connect(&rig.postgres.url()).await?.query_one(sql, &[&event_type]).await?.try_get(0)?)
}

/// Returns whether a condition of SQL is true.
async fn holds(url: &str, condition: &str) -> Result<bool> {
    let found = connect(url).await?.query_opt(&format!("SELECT WHERE {condition}"), &[]).await;
    Ok(found.context(condition.to_owned())?.is_some())
}

async fn until(rig: &Rig, condition: &str) -> Result<()> {
    until_true(rig, condition).await.with_context(|| rig.log())
}

/// Waits until a stream of the rig's broker has an event, and returns the ids of all that it has then.
async fn ids_up_to(rig: &Rig, stream: &str, last: &str) -> Result<Vec<String>> {
    let read = async || {
        let id = |message: &async_nats::Message| Some(message.headers.as_ref()?.get("Nats-Msg-Id")?.to_string());
        let ids: Vec<String> = messages_in(rig, stream).await?.iter().filter_map(id).collect();
        anyhow::Ok(ids.iter().any(|id| id == last).then_some(ids))
    };
    wait_for(&format!("event {last} in stream {stream}"), LIMIT, read).await
}
