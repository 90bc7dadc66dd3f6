//! Read-only predictions about a catch-up, for `waljet check` and the dry run of `waljet repair`.
//!
//! A repair has two steps. A refill restores the messages that NATS has lost from the journal (PostgreSQL's index of
//! published events). A catch-up then publishes the remaining missing events from the outbox table.

use waljet_fault::Remedy::CatchUp;
use waljet_fault::{Check, Fault, hint};
use waljet_job::Job;
use waljet_pipeline::journal::Journal;
use waljet_pipeline::restore::catch_up::{Compare, Forecast, Missing};
use waljet_postgres::error::PRIVILEGE;
use waljet_postgres::identify;
use waljet_postgres::installation::earlier_rows::EarlierRows;
use waljet_postgres::installation::row_filters;

use super::backend::RecoveryServers;
use crate::journal::Restore;
use crate::takeover::stream_state;
use crate::{Call, RelayOptions, checkpoint, journal};

/// What a repair has found out about the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamFound {
    /// The stream has lost nothing.
    Intact,
    /// The stream has lost its newest messages.
    WentBack,
    /// The stream will be replaced by a new one.
    Replaced,
}

/// Counts the rows that a catch-up would publish now, after a refill. Changes nothing. `needs_table` is set if the
/// damage is not limited to the stream, so that the events must come from the table.
pub fn forecast(config: &RelayOptions, stream: StreamFound, needs_table: bool) -> Job<'_, Missing, Fault> {
    Box::pin(async move {
        let mut servers = RecoveryServers::read(config, Compare::Unconfirmed).await?;
        servers.narrow(row_filters(&config.source).await?);
        servers.is_dry_run = true;
        servers.has_stream = stream != StreamFound::Replaced;
        let stored = checkpoint::load(config).await?;
        let table = journal::table(config, None);
        let checkpoint_sequence =
            stored.as_ref().and_then(|stored| stored.stream.as_ref()).map_or(0, |mark| mark.last_sequence);
        // The journal's head says which sequences it covers: `floor..=end`. A journal that ends before the checkpoint
        // (the relay's saved position) is incomplete, and is ignored.
        let head = match &table {
            Some(table) => journal::usable_head(table).await?.filter(|head| head.end >= checkpoint_sequence),
            None => None,
        };
        let last_in_stream = if servers.has_stream { stream_state(config).await?.last } else { 0 };
        let history = identify(&config.source.connect).await?;
        // Whether the lost events would get new sequences instead of their old ones.
        let gets_new_sequences = stream != StreamFound::Intact
            && !config.has_own_broker
            && matches!(journal::how_to_restore(config).await?, Restore::Republish { .. });
        // First step: count the messages that would be restored from the journal.
        let refill = match table.as_ref().zip(head.as_ref()) {
            Some((table, head)) if gets_new_sequences => {
                let history = servers.has_stream.then_some(history);
                Box::pin(journal::count_lost_events(config, (table, head), history)).await?
            }
            // A refill restores the journal's sequences after the stream's last one. A record-only journal does not
            // know the sequences, and allows no refill.
            Some((_, head)) if !head.is_record_only => {
                (head.end + 1).saturating_sub(head.floor.max(last_in_stream + 1))
            }
            _ => 0,
        };
        // Second step: count the rows that would still be missing after that.
        let is_from_slot = !needs_table && head.is_some();
        let forecast = Forecast {
            history,
            // A new stream without a journal gets all rows, so the checkpoint is then ignored.
            stored: stored.filter(|_| servers.has_stream || head.is_some()),
            journal: table.as_ref().map(|table| table as &dyn Journal).zip(head),
            stream_went_back: stream == StreamFound::WentBack,
            rows_have_xid: servers.config.tables().all(|(table, _)| table.columns.xid.is_some()),
            in_doubt: config.in_doubt,
        };
        let counted = Box::pin(forecast.count(&mut servers)).await?;
        // `Missing` also counts the rows whose order, or whose earlier publication, is uncertain. If the missing events
        // can be read from the slot, nothing is uncertain, so keep only the number of rows.
        let counted = if is_from_slot { Missing { rows: counted.rows, ..Missing::default() } } else { counted };
        Ok(Missing { refill, ..counted })
    })
}

/// Warns about each table whose rows a catch-up might publish out of order. An unreachable database and the
/// requirements of polling are left to other checks.
pub fn check_order(config: &RelayOptions) -> Call<'_, Vec<Check>> {
    Box::pin(async move {
        let Ok(config) = config.with_existing_columns().await else { return Vec::new() };
        if config.polls() {
            return Vec::new();
        }
        let mut checks = Vec::new();
        for (table, name) in config.tables() {
            let columns = &table.columns;
            // The order is known, or cannot matter because each event is its own aggregate.
            if columns.sequence.is_some() || columns.aggregate_id == columns.id {
                continue;
            }
            let by_time = columns.created_at.as_ref().map(|time| format!("by {time:?}, and then ")).unwrap_or_default();
            let what = format!(
                "no column numbers the rows of {name}: after a lost slot, they are published {by_time}in their \
                 physical order"
            );
            let advice = hint!(
                "if the order within an aggregate is then uncertain, the relay stops until you run {}; to prevent \
                 that, add a bigserial \
                 column, and name it in outbox.columns.sequence",
                CatchUp
            );
            checks.push(Check::warning("order", what, advice));
        }
        checks
    })
}

/// Warns if the role may not read the record of rows that predate the relay. Every catch-up needs that record.
pub fn check_record(config: &RelayOptions) -> Call<'_, Option<Check>> {
    Box::pin(async move {
        let tables = Vec::from_iter(config.tables());
        let fault = EarlierRows::read(&config.source, &tables).await.err().filter(|fault| fault.code == PRIVILEGE)?;
        let what = format!(
            "{}: with this role, recovering events from the table after a lost slot (a catch-up) would fail",
            fault.message
        );
        Some(Check::warning("earlier rows", what, fault.advice.unwrap_or_default()))
    })
}
