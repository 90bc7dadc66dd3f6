//! One history of events: recorded with an earlier program, and made again on other servers, which then hold what that program left.
//!
//! Positions, times and identifiers differ from server to server. So the events are committed again, and their recorded positions are
//! replaced with the new ones.

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tokio_postgres::Client;
use waljet_testbed::{Rig, SLOT, connect};

use super::Format;
use super::servers::{Commits, commits, create_stream, shape_of_publication, store_message};
use crate::broker;

/// The events that were confirmed.
pub const CONFIRMED: &str = "events/1-confirmed.sql";

/// The events that were stored and not confirmed.
pub const STORED: &str = "events/2-stored.sql";

/// The events that no relay has seen.
pub const WAITING: &str = "events/3-waiting.sql";

/// Sets what the recorded relay had in its configuration.
pub fn configure(rig: &mut Rig, store: &str) -> Result<()> {
    rig.set("checkpoint.store", store)?;
    rig.set("dead_letter.store", store)?;
    rig.set("outbox.message_prefix", "outbox")?;
    // The broker soon forgets the ids, so that only the relay keeps events from being stored twice.
    rig.set("nats.duplicate_window", "100ms")
}

/// Commits the events of a file, each paragraph in one transaction.
pub async fn commit(client: &Client, events: &str) -> Result<()> {
    for transaction in Format::One.recorded(events)?.split("\n\n").filter(|text| !text.starts_with("--")) {
        client.batch_execute(transaction).await.with_context(|| format!("run {transaction}"))?;
    }
    Ok(())
}

/// Fills new servers with what the recorded relay left in this store when it was killed. The relay is not started.
pub async fn restore(rig: &mut Rig, format: Format, store: &str) -> Result<()> {
    configure(rig, store)?;
    let client = connect(&rig.postgres.url()).await?;
    // A dump creates functions before those that they call.
    client.batch_execute("SET check_function_bodies = off").await?;
    client.batch_execute(&format.recorded(&format!("{store}/schema.sql"))?).await.context("create the tables")?;
    client.execute("SELECT pg_create_logical_replication_slot($1, 'pgoutput')", &[&SLOT]).await?;
    commit(&client, CONFIRMED).await?;
    let snapshot: String = client.query_one("SELECT pg_current_snapshot()::text", &[]).await?.try_get(0)?;
    let confirmed = commits(&client, SLOT).await?.pop().context("no event was committed")?.swap_remove(1);
    commit(&client, STORED).await?;

    let marks: Value = serde_json::from_str(&format.recorded(&format!("{store}/marks.json"))?)?;
    let (before, now): (Commits, Commits) =
        (serde_json::from_value(marks["commits"].clone())?, commits(&client, SLOT).await?);
    ensure!(before.len() == now.len(), "{} transactions were recorded, and {} are here", before.len(), now.len());
    let system = "SELECT system_identifier::text FROM pg_control_system()";
    let mut changes = Changes::default();
    for (name, new) in [
        ("confirmed_lsn", confirmed.clone()),
        ("snapshot_after", confirmed.clone()),
        ("snapshot", snapshot),
        ("system_id", client.query_one(system, &[]).await?.try_get(0)?),
        ("publication", shape_of_publication(&client).await?),
    ] {
        changes.add(&marks["checkpoint"][name], new)?;
    }
    changes.0.extend(before.into_iter().flatten().zip(now.into_iter().flatten()));

    restore_streams(rig, &format.recorded(&format!("{store}/streams.jsonl"))?, &mut changes).await?;
    let rows = changes.apply(&format.recorded(&format!("{store}/rows.sql"))?);
    client.batch_execute(&rows).await.context("fill the tables")?;
    let advance = "SELECT pg_replication_slot_advance($1, $2::text::pg_lsn)";
    client.execute(advance, &[&SLOT, &confirmed]).await.context("confirm what was confirmed")?;
    Ok(())
}

/// Creates the recorded streams with their messages, and adds their new creation times to the changes.
pub(super) async fn restore_streams(rig: &Rig, lines: &str, changes: &mut Changes) -> Result<()> {
    let jetstream = broker(rig).await?;
    for line in lines.lines() {
        let line: Value = serde_json::from_str(&changes.apply(line))?;
        if line["stream"].is_null() {
            store_message(&jetstream, &line).await?;
        } else {
            changes.add(&line["created"], create_stream(rig, &line["stream"]).await?)?;
        }
    }
    Ok(())
}

/// Pairs of a recorded value and its replacement.
#[derive(Debug, Default)]
pub(super) struct Changes(pub(super) Vec<(String, String)>);

impl Changes {
    /// Adds a recorded text or number, and its replacement.
    fn add(&mut self, old: &Value, new: String) -> Result<()> {
        let old = old.as_str().map_or_else(|| old.to_string(), str::to_owned);
        ensure!(old != "null", "nothing was recorded where {new} is now");
        self.0.push((old, new));
        Ok(())
    }

    /// Replaces whole words, each once.
    pub(super) fn apply(&self, text: &str) -> String {
        let in_word = |c: Option<char>| c.is_some_and(|c| c.is_ascii_alphanumeric());
        let (mut changed, mut before, mut rest) = (String::with_capacity(text.len()), None, text);
        while let Some(first) = rest.chars().next() {
            let found = self.0.iter().find(|(old, _)| {
                !in_word(before) && rest.strip_prefix(old.as_str()).is_some_and(|after| !in_word(after.chars().next()))
            });
            let (taken, new) = match found {
                Some((old, new)) => (old.len(), new.as_str()),
                None => (first.len_utf8(), &rest[..first.len_utf8()]),
            };
            changed.push_str(new);
            before = rest[..taken].chars().next_back();
            rest = &rest[taken..];
        }
        changed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whole_words_change_once() {
        let pairs = [("0/1A", "0/2B"), ("0/2B", "0/3C"), ("7", "8")];
        let changes = Changes(pairs.map(|(old, new)| (old.to_owned(), new.to_owned())).to_vec());
        assert_eq!(changes.apply("7:1:0/1A:0 0/1AB 0/2B 77"), "8:1:0/2B:0 0/1AB 0/3C 77");
    }
}
