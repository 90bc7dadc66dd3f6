//! The built-in store of `waljet serve` as a [`Cache`].

use waljet_fault::{Action, Fault};
use waljet_pipeline::journal::{Backing, Cache, Call, Capacity, Entry, OutboxRows, ReaderPosition};
use waljet_postgres::reader_positions;

use super::rows::Tables;
use crate::RelayOptions;

/// Returns the cache, if the stream is one.
pub(super) fn cache(config: &RelayOptions) -> Option<Cache> {
    Some(Cache::new(capacity(config)?, Database(config.clone())))
}

/// Returns how much the stream may have, if it is a cache.
pub(crate) fn capacity(config: &RelayOptions) -> Option<Capacity> {
    // At `nats.max_bytes`, the stream refuses new messages.
    let of_stream = Capacity(config.stream.max_bytes.unwrap_or(u64::MAX));
    config.has_own_broker.then(|| Capacity::of_folder(config.max_store).min(of_stream))
}

/// It keeps no connection of its own, since evictions are rare.
#[derive(Debug)]
struct Database(RelayOptions);

impl Backing for Database {
    fn readers(&self) -> Call<'_, Vec<ReaderPosition>> {
        Box::pin(async move {
            let RelayOptions { source, stream, target_replays, reader_databases, .. } = &self.0;
            let mut all = reader_positions(&source.connect, &stream.stream, Some(target_replays)).await?;
            for database in reader_databases {
                // The relay does not wait for the database of another service.
                let read = reader_positions(database, &stream.stream, None).await;
                all.extend(read.map_err(|fault| Fault { action: Action::Halt, ..fault })?);
            }
            Ok(all)
        })
    }

    fn has_rows<'a>(&'a self, entries: &'a [Entry]) -> Call<'a, Vec<bool>> {
        Box::pin(async move { Tables::new(&self.0).exist(entries).await })
    }
}
