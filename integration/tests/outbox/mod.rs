//! The outbox as people have it: their tables, subjects and envelopes, messages without a table, and cleanup.

mod cloud_events;
mod due_times;
mod existing_tables;
mod first_rows;
mod large_rows;
mod lost_stream;
mod mapping;
mod measured;
mod messages;
mod migrations;
mod patterns;
mod producers;
mod removed_rows;
mod retention;
mod routes;
mod subject_column;
mod tables;
mod templates;
mod tenants;
mod time_zones;
mod values;

use anyhow::{Context, Result, ensure};
use async_nats::Message;
use waljet_integration::{LIMIT, messages};
use waljet_testbed::{Rig, wait_for};

/// Waits until this many events are stored, and returns them.
async fn events(rig: &Rig, count: usize) -> Result<Vec<Message>> {
    let what = format!("{count} events to be stored");
    let stored = wait_for(&what, LIMIT, async || {
        let stored = rig.stored().await?;
        ensure!(stored >= count as u64, "{stored} are");
        Ok::<_, anyhow::Error>(true)
    });
    stored.await.with_context(|| rig.log())?;
    let all = messages(rig).await?;
    ensure!(all.len() == count, "{} events are stored, expected {count}", all.len());
    Ok(all)
}

/// Returns a header, or nothing.
fn header<'a>(message: &'a Message, name: &str) -> Option<&'a str> {
    message.headers.as_ref()?.get(name).map(|value| value.as_str())
}

fn subjects(messages: &[Message]) -> Vec<&str> {
    messages.iter().map(|message| message.subject.as_str()).collect()
}
