//! The order in which a catch-up (which publishes missing events from the outbox table) reads the rows.
//!
//! The events of one aggregate, such as one order, must be published in the order in which they were written. A
//! sequence column gives that order. Without one, the rows are sorted by time, but two rows can have equal or
//! misleading times. The aggregates for which that happens are counted as *uncertain*, so that the operator can be
//! warned.

use tokio_postgres::SimpleQueryRow;
use waljet_fault::Fault;
use waljet_pipeline::restore::catch_up::Missing;
use waljet_pipeline::{Columns, constant};

use super::RowOptions;
use crate::connect::row::text;
use crate::sql::{quote_ident, quote_literal};

/// The system columns with the place of a row.
pub(crate) const PHYSICAL_ORDER: &str = "tableoid, ctid";

/// Returns what follows `ORDER BY`. Rows with the same value in the column, or without one, are in their physical
/// order.
pub(crate) fn order_by(column: Option<&str>, is_sequence: bool) -> String {
    match column.map(quote_ident) {
        Some(sequence) if is_sequence => sequence,
        Some(time) => format!("{time}, {PHYSICAL_ORDER}"),
        None => PHYSICAL_ORDER.to_owned(),
    }
}

/// The values that order a row among the rows of its aggregate.
#[derive(Default)]
struct RowPosition {
    aggregate: String,
    /// Empty if the row has none.
    time: String,
    /// `age(xmin)`: a smaller value means that the row's transaction began to write later.
    age: i64,
}

impl RowPosition {
    /// Returns whether this row certainly comes after `before`, the previous one in time order. A later time is not
    /// enough, because it is usually the start of the transaction and not the time of the insert. So the order of the
    /// transaction ids must agree with it.
    fn certainly_follows(&self, before: &Self) -> bool {
        !self.time.is_empty() && self.time != before.time && self.age <= before.age
    }
}

impl RowOptions {
    /// Counts in `missing` the rows that pass the filter and for whose id `is_missing` holds, and the aggregates whose
    /// missing rows have no certain order.
    pub async fn count_missing(
        &self,
        (columns, filter): (&Columns, Option<&str>),
        is_missing: impl Fn(&str) -> bool,
        missing: &mut Missing,
    ) -> Result<(), Fault> {
        // A configured column may be a constant instead of a column name.
        let column_sql = |column: &str| constant(column).map_or_else(|| quote_ident(column), quote_literal);
        // `aggregate` is `type/id`. It is NULL if the order is not in question: the table has a sequence column, or the
        // row has no aggregate id.
        let (aggregate, order) = if columns.sequence.is_some() {
            ("NULL".to_owned(), "")
        } else {
            let (kind, id) = (column_sql(&columns.aggregate_type), column_sql(&columns.aggregate_id));
            (format!("{kind}::text COLLATE \"C\" || '/' || nullif({id}::text COLLATE \"C\", '')"), "ORDER BY 2, 3")
        };
        let sql = format!(
            "SELECT {}::text AS id, {aggregate} AS aggregate, {} AS time, age(xmin) FROM {} {order}",
            quote_ident(&self.id),
            self.created_at.as_deref().map_or_else(|| "NULL".to_owned(), quote_ident),
            self.rows_not_stored(filter)
        );
        // The rows are sorted by aggregate and time. `is_counted` makes each aggregate count only once.
        let (mut before, mut is_counted) = (RowPosition::default(), false);
        let each = |row: &SimpleQueryRow| {
            if !is_missing(text(row, "id")) {
                return;
            }
            let [aggregate, time] = ["aggregate", "time"].map(|column| text(row, column).to_owned());
            let position = RowPosition { aggregate, time, age: text(row, "age").parse().unwrap_or_default() };
            if position.aggregate.is_empty() || position.aggregate != before.aggregate {
                is_counted = false;
            } else if !is_counted && !position.certainly_follows(&before) {
                is_counted = true;
                missing.uncertain_aggregates += 1;
            }
            missing.rows += 1;
            before = position;
        };
        self.read(&sql, each).await
    }
}
