//! Lets the stream's durable consumers survive the loss of the NATS store. The running relay records their settings and
//! ack floors in PostgreSQL, with its journal (the index of published events). They are restored when the lost messages
//! are stored again in a new stream (a refill).

pub(crate) mod recording;
pub(crate) mod restore;

use waljet_fault::{Action, Fault};
use waljet_jetstream::ConsumerRecord;
use waljet_pipeline::error::JOURNAL;
use waljet_postgres::JournalTable;

pub use self::recording::record_once;
use crate::{Call, RelayOptions, journal};

/// Reads the record. Returns `None` if the relay has not written one.
///
/// # Errors
///
/// [`Action::Halt`] if the configuration, the schema or the role's privileges allow no record; or any fault of the
/// database.
pub fn recorded(config: &RelayOptions) -> Call<'_, Result<Option<ConsumerRecord>, Fault>> {
    Box::pin(async move {
        match journal::table(config, None) {
            Some(journal) => read(&journal).await,
            None => Err(Fault::acting(JOURNAL, Action::Halt, config.why_no_journal().unwrap_or_default())),
        }
    })
}

/// Like [`recorded`], for callers that continue without a record.
pub fn recorded_if_any(config: &RelayOptions) -> Call<'_, Result<Option<ConsumerRecord>, Fault>> {
    Box::pin(async move {
        recorded(config).await.or_else(|fault| if fault.action == Action::Halt { Ok(None) } else { Err(fault) })
    })
}

pub(crate) async fn read(journal: &JournalTable) -> Result<Option<ConsumerRecord>, Fault> {
    Ok(journal.durable_consumers().await?.as_deref().and_then(ConsumerRecord::from_json))
}
