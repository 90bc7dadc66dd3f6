//! Lets the stream's durable consumers survive the loss of the NATS store. The running relay records their settings and
//! ack floors in PostgreSQL, with its journal (the index of published events). They are restored before the lost
//! events are stored again.

pub(crate) mod recording;
pub(crate) mod restore;
mod survey;

use waljet_fault::{Action, Fault};
use waljet_jetstream::{ConsumerRecord, ConsumerReport};
use waljet_pipeline::error::JOURNAL;
use waljet_pipeline::restore::Sequences;
use waljet_postgres::{JournalTable, SharedConnection};

pub use self::recording::record_once;
use self::restore::ConsumerRestore;
pub use self::survey::Outlook;
use self::survey::Survey;
use crate::{Call, RelayOptions};

/// A record that is further behind the relay's last event is uncertain.
const MAX_LAG_SECONDS: i64 = 60;

/// Returns the table that has the record, unless the configuration disables the journal.
fn table(config: &RelayOptions, shared: Option<SharedConnection>) -> Option<JournalTable> {
    let source = &config.source;
    config.why_no_journal().is_none().then(|| JournalTable::new(source.connect.clone(), &source.slot, shared))
}

/// Predicts what a repair does with the recorded consumers that the stream's loss concerns.
pub fn forecast(config: &RelayOptions, outlook: Outlook) -> Call<'_, Result<Vec<ConsumerReport>, Fault>> {
    Box::pin(async move {
        let Some(survey) = Survey::take(config, outlook).await? else { return Ok(Vec::new()) };
        Ok(survey.record.consumers.iter().filter_map(|(name, lost)| survey.report(name, lost)).collect())
    })
}

/// Names the recorded consumers that would receive acknowledged events again if the lost events got these sequences.
/// If the journal or the stream does not allow them, it assumes the best that is possible.
pub fn unpositioned(config: &RelayOptions, sequences: Sequences) -> Call<'_, Result<Vec<String>, Fault>> {
    Box::pin(async move {
        let keeps_sequences = sequences == Sequences::Old;
        // The refill of the built-in store can position any consumer.
        if config.has_own_broker && keeps_sequences {
            return Ok(Vec::new());
        }
        let Some(mut survey) = Survey::take(config, Outlook::of_stream(keeps_sequences)).await? else {
            return Ok(Vec::new());
        };
        if sequences == Sequences::Unknown && survey.loss.sequences != Sequences::Consumed {
            survey.loss.sequences = sequences;
        }
        let reports = survey.record.consumers.iter().filter_map(|(name, lost)| survey.report(name, lost));
        Ok(reports.filter(|report| report.obstacle.is_some()).map(|report| report.name).collect())
    })
}

/// Gives a new stream the consumers of the lost one, if it would otherwise discard the events that they wait for.
pub fn create_interest(config: &RelayOptions) -> Call<'_, Result<(), Fault>> {
    Box::pin(async move {
        match ConsumerRestore::prepare(config, false).await? {
            Some(mut consumers) if consumers.sequences() == Sequences::Consumed => consumers.position().await,
            _ => Ok(()),
        }
    })
}

/// Returns by how many seconds the record is behind the relay's last event, if that makes it uncertain.
pub fn uncertainty(config: &RelayOptions) -> Call<'_, Result<Option<i64>, Fault>> {
    Box::pin(async move {
        let Some(journal) = table(config, None) else { return Ok(None) };
        Ok(journal.durable_consumers_lag().await?.filter(|seconds| *seconds > MAX_LAG_SECONDS))
    })
}

/// Reads the record. Returns `None` if the relay has not written one.
///
/// # Errors
///
/// [`Action::Halt`] if the configuration, the schema or the role's privileges allow no record; or any fault of the
/// database.
pub fn recorded(config: &RelayOptions) -> Call<'_, Result<Option<ConsumerRecord>, Fault>> {
    Box::pin(async move {
        match table(config, None) {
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
