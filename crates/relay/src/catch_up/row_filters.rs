//! Selects the rows of the outbox tables that are events of this relay, for a catch-up and for the copy of a new table.

use waljet_fault::Fault;
use waljet_pipeline::OutboxTable;
use waljet_pipeline::restore::catch_up::Compare;
use waljet_postgres::TableName;
use waljet_postgres::installation::earlier_rows::{EarlierRows, StreamBefore};
use waljet_postgres::installation::{Installation, copied_at};
use waljet_postgres::sql::quote_ident;
use waljet_postgres::time_zone::value_at;
use waljet_postgres::timers::TimerOptions;

use crate::RelayOptions;

/// Which rows may be published.
pub(crate) struct RowFilters {
    /// For each table, an SQL condition. `None` selects all rows.
    pub(crate) conditions: Vec<Option<String>>,
    /// The stream's last sequence before this relay began to publish to it, if that was recorded.
    pub(super) stream_before: Option<StreamBefore>,
}

impl RowFilters {
    /// Reads from the database which rows must never be published.
    pub(crate) async fn read(config: &RelayOptions, compare: Compare) -> Result<Self, Fault> {
        let tables = Vec::from_iter(config.tables());
        let copied_at = Box::pin(copied_at(&config.source.connect)).await?;
        let unsent = Box::pin(Installation::inspect(&config.source)).await?.unsent_rows().await?;
        let unsent = unsent.and_then(|unsent| unsent.condition);
        let EarlierRows { conditions: mut earlier, stream: stream_before, by_condition } =
            Box::pin(EarlierRows::read(&config.source, &tables)).await?;
        // Earlier rows existed before the relay was set up. `Compare::All` asks to publish them, too, unless the
        // operator has excluded them with the `--where` condition of a backfill.
        if compare == Compare::All && !by_condition {
            earlier.fill(None);
        }
        let mut conditions = Vec::new();
        for ((table, name), earlier) in tables.into_iter().zip(earlier) {
            // Only the default outbox table can have unsent rows.
            let unsent = if *name == TimerOptions::default_outbox() { unsent.as_deref() } else { None };
            conditions.push(row_filter((table, name), copied_at.as_deref(), unsent, earlier.as_deref())?);
        }
        Ok(Self { conditions, stream_before })
    }
}

/// Adds a further SQL condition to the filter of each table. `None` leaves that table's filter as it is.
pub(crate) fn narrow(filters: &mut [Option<String>], conditions: impl IntoIterator<Item = Option<String>>) {
    for (filter, condition) in filters.iter_mut().zip(conditions) {
        *filter = match (condition, filter.take()) {
            (Some(added), Some(existing)) => Some(format!("({added}) AND ({existing})")),
            (added, existing) => added.or(existing),
        };
    }
}

/// Builds the SQL condition for the rows of a table that a catch-up may publish. `None` selects all rows.
///
/// - `copied_at` is the time at which this database was copied from another. Older rows belong to the original.
/// - `unsent` matches the rows that the first start of `waljet serve` left unsent.
/// - `earlier` matches the rows that existed before the relay was set up.
fn row_filter(
    (table, name): (&OutboxTable, &TableName),
    copied_at: Option<&str>,
    unsent: Option<&str>,
    earlier: Option<&str>,
) -> Result<Option<String>, Fault> {
    let mut conditions = Vec::new();
    if let (Some(column), Some(time)) = (table.columns.created_at.as_deref(), copied_at) {
        let time = value_at(name, column, &table.columns.created_at_zone, time)?;
        conditions.push(format!("{} >= {time}", quote_ident(column)));
    }
    for excluded in [unsent, earlier].into_iter().flatten() {
        // Unlike NOT, this keeps a row for which the condition is NULL.
        conditions.push(format!("({excluded}) IS NOT TRUE"));
    }
    Ok((!conditions.is_empty()).then(|| conditions.join(" AND ")))
}
