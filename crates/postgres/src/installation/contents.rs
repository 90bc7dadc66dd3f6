//! Lists what a copy of a database, such as one for staging, has inherited from its original: slots, consumers, webhook
//! targets, timers and unfinished events. `waljet copy` pauses or removes these, so that the copy cannot act in the
//! original's place. A component whose tables do not exist counts as empty.

use serde::Serialize;
use waljet_event::Timestamp;
use waljet_event::headers::parse_commit_time;
use waljet_fault::Fault;

use super::Installation;

/// What [`Installation::separate`] pauses or removes.
#[derive(Clone, Debug)]
pub struct Contents {
    /// Whether the database was set up for a relay.
    pub has_relay: bool,
    /// The slots of the database's relays.
    pub slots: Vec<String>,
    /// The creation times of the streams that the database's relays and consumers have used.
    pub streams: Vec<Timestamp>,
    /// The consumers that workers have declared.
    pub consumers_of_workers: Vec<String>,
    /// The consumers of services with the crate `waljet-consumer`, which read the stream by themselves.
    pub consumers_of_crate: Vec<String>,
    /// The number of webhook targets; `None` without the tables of webhooks.
    pub targets: Option<u64>,
    /// The number of timers.
    pub timers: u64,
    /// The events that wait in the database, or are dead letters there.
    pub unfinished: Unfinished,
}

/// The number of unfinished events of each component.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Unfinished {
    /// The open dead letters of relays.
    pub relay: u64,
    /// The unfinished events of consumers.
    pub consumers: u64,
    /// The unfinished events of webhook targets.
    pub targets: u64,
}

impl Installation {
    /// Reads the contents.
    pub async fn contents(&self) -> Result<Contents, Fault> {
        let declared = "SELECT name FROM waljet.consumer_declaration ORDER BY 1";
        let consumers_of_workers = self.texts(&["consumer_declaration"], declared).await?;
        let mut consumers_of_crate = self.texts(&["consumer"], "SELECT name FROM waljet.consumer ORDER BY 1").await?;
        consumers_of_crate.retain(|name| !consumers_of_workers.contains(name));
        Ok(Contents {
            has_relay: self.has("checkpoint") || self.has_publication,
            slots: self.slots().await?,
            streams: self.streams().await?,
            consumers_of_workers,
            consumers_of_crate,
            targets: self.count("target", "true").await?,
            timers: self.count("timer", "true").await?.unwrap_or_default(),
            unfinished: Unfinished {
                relay: self.count("dead_letter", "open").await?.unwrap_or_default(),
                consumers: self.count("consumer_event", "true").await?.unwrap_or_default(),
                targets: self.count("target_event", "state <> 'discarded'").await?.unwrap_or_default(),
            },
        })
    }

    /// Returns the creation times of the streams that relays have written and consumers have read.
    pub(super) async fn streams(&self) -> Result<Vec<Timestamp>, Fault> {
        let written = self.texts(&["checkpoint"], "SELECT stream_created FROM waljet.checkpoint").await?;
        let read = self.texts(&["consumer"], "SELECT stream_created FROM waljet.consumer").await?;
        let written = written.iter().filter_map(|time| parse_commit_time(time));
        Ok(written.chain(read.iter().filter_map(|micros| micros.parse().ok().map(Timestamp))).collect())
    }

    /// Counts rows of a table; `None` if it does not exist.
    async fn count(&self, table: &str, condition: &str) -> Result<Option<u64>, Fault> {
        let found = self.texts(&[table], &format!("SELECT count(*) FROM waljet.{table} WHERE {condition}")).await?;
        Ok(found.first().and_then(|count| count.parse().ok()))
    }
}
