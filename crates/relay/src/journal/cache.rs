//! Treats the built-in store (the size-limited NATS storage of `waljet serve`) as a [`Cache`] of the newest events, and
//! tells the eviction logic which events the readers (consumers and webhook endpoints) still need.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::timeout;
use waljet_pipeline::journal::{Backing, Cache, Call, Capacity, JournalEntry, OutboxRows, ReaderPosition};
use waljet_postgres::{ReadTargets, reader_positions};

use super::rows::Tables;
use crate::RelayOptions;
use crate::live_tables::{CurrentOptions, LiveTables};

/// How long the relay waits for the database of another service.
const OTHER_DATABASE_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the cache if the stream is in the built-in store, and otherwise `None`.
pub(super) fn cache(config: &RelayOptions, tables: Option<&Arc<LiveTables>>) -> Option<Cache> {
    let other_databases = Mutex::new(vec![Vec::new(); config.reader_databases.len()]);
    Some(Cache::new(capacity(config)?, CacheBacking { config: CurrentOptions::new(config, tables), other_databases }))
}

/// Returns how much the stream may hold before old events are evicted. `None` unless it is in the built-in store.
pub(crate) fn capacity(config: &RelayOptions) -> Option<Capacity> {
    // At `nats.max_bytes`, the stream rejects new messages, so eviction has to keep it below that limit too.
    let stream_limit = Capacity(config.stream.max_bytes.unwrap_or(u64::MAX));
    config.has_own_broker.then(|| {
        config.max_store.map_or(Capacity::ALL, |max_bytes| Capacity::of_directory(max_bytes).min(stream_limit))
    })
}

/// The database behind the cache. It keeps no connection open, since evictions are rare.
#[derive(Debug)]
struct CacheBacking {
    config: CurrentOptions,
    /// The last known reader positions in each other database. They are used while that database does not respond.
    other_databases: Mutex<Vec<Vec<ReaderPosition>>>,
}

impl Backing for CacheBacking {
    fn lowest_ack_floor(&self) -> Call<'_, Option<u64>> {
        Box::pin(async move {
            let record = crate::durables::recorded_if_any(&self.config.get()).await?;
            Ok(record.and_then(|record| record.consumers.values().map(|consumer| consumer.ack_floor).min()))
        })
    }

    fn readers(&self) -> Call<'_, Vec<ReaderPosition>> {
        Box::pin(async move {
            let RelayOptions { source, stream, target_replays, reader_databases, .. } = &*self.config.get();
            let targets = ReadTargets::ForEviction(target_replays);
            let mut all = reader_positions(&source.connect, &stream.stream, Some(targets)).await?;
            let mut other_databases = self.other_databases.lock().await;
            for (database, last_known) in reader_databases.iter().zip(other_databases.iter_mut()) {
                match timeout(OTHER_DATABASE_TIMEOUT, reader_positions(database, &stream.stream, None)).await {
                    Ok(Ok(positions)) => *last_known = positions,
                    // These readers have never been seen, so they may need any event.
                    Ok(Err(fault)) if fault.code == waljet_postgres::error::SCHEMA_OLDER => return Err(fault),
                    Ok(Err(_)) | Err(_) => {}
                }
                all.extend_from_slice(last_known);
            }
            Ok(all)
        })
    }

    fn has_rows<'a>(&'a self, entries: &'a [JournalEntry]) -> Call<'a, Vec<bool>> {
        Box::pin(async move { Tables::new(&self.config.get()).exist(entries).await })
    }
}
