//! Finds, lists and counts waiting timers (events that are published later) for the commands of operators.

use waljet_event::Timestamp;
use waljet_fault::Fault;

use super::Timers;
use super::queues::PAUSED;
use crate::connect::row::{flag, optional, parsed, text};
use crate::connect::server_error::ServerError;
use crate::error::{PRIVILEGE, hint_for};
use crate::outbox::search::{RowNames, is_aggregate, is_id};
use crate::sql::{quote_ident, quote_literal};

/// SQL for the full type of a timer's event, such as `order.paid`. `event_type` may already have the prefix.
const TYPE: &str = "CASE WHEN starts_with(lower(event_type), lower(aggregate_type) || '.') THEN event_type \
    ELSE aggregate_type || '.' || event_type END";

/// A timer that waits.
#[derive(Clone, Debug, serde::Serialize)]
pub struct Timer {
    /// The id, type, aggregate and tenant of the timer's event.
    #[serde(skip)]
    pub names: RowNames,
    /// Distinguishes the timer from others of the same type and aggregate. Empty if it has no key.
    pub key: String,
    /// When the timer fires; `None` if that is too far away to be written as a date.
    pub due_at: Option<Timestamp>,
    /// The time between two of its events, as PostgreSQL writes it; `None` if it fires once.
    pub every: Option<String>,
    /// The time zone by whose calendar it repeats.
    pub zone: Option<String>,
    /// The error with which the outbox rejected the timer's event.
    pub refusal: Option<String>,
    /// Whether `waljet copy` has paused it.
    pub paused: bool,
}

/// Selects the timers that match all fields that are set.
#[derive(Clone, Copy, Debug, Default)]
pub struct Filter<'a> {
    /// An event type, with or without its aggregate type, or a pattern.
    pub pattern: Option<&'a str>,
    /// An aggregate, as `TYPE/ID` or `ID`.
    pub aggregate: Option<&'a str>,
    /// A tenant.
    pub tenant: Option<&'a str>,
    /// Only timers that repeat.
    pub repeating: bool,
    /// Only timers whose time has passed.
    pub due: bool,
}

impl Filter<'_> {
    fn condition(&self) -> String {
        let of_type = |pattern: &str| format!("({} OR event_type = {})", has_type(pattern), quote_literal(pattern));
        let conditions = [
            self.pattern.map(of_type),
            self.aggregate
                .map(|name| format!("({})", is_aggregate(["aggregate_type", "aggregate_id", "event_type"], name))),
            self.tenant.map(|tenant| format!("tenant_id = {}", quote_literal(tenant))),
            self.repeating.then(|| "every IS NOT NULL".to_owned()),
            self.due.then(|| "due_at <= now()".to_owned()),
            Some("true".to_owned()),
        ];
        conditions.into_iter().flatten().collect::<Vec<_>>().join(" AND ")
    }
}

/// Returns the condition that the whole type of a timer matches a pattern.
pub(super) fn has_type(pattern: &str) -> String {
    let like = quote_literal(&for_like(pattern));
    format!("(aggregate_type || '.' || event_type LIKE {like} OR {TYPE} LIKE {like})")
}

impl Timers {
    /// Finds the timer whose event will have this id.
    pub async fn find(&self, id: &str) -> Result<Option<Timer>, Fault> {
        Ok(self.select(&is_id("id", id), 1).await?.pop())
    }

    /// Returns the first `limit` timers that match the filter, in the order in which they fire.
    pub async fn list(&self, filter: Filter<'_>, limit: usize) -> Result<Vec<Timer>, Fault> {
        self.select(&filter.condition(), limit).await
    }

    /// Counts the timers that match the filter.
    pub async fn count(&self, filter: Filter<'_>) -> Result<u64, Fault> {
        self.count_where(&filter.condition()).await
    }

    /// Counts the timers whose type matches any of these patterns.
    pub async fn count_of_types(&self, patterns: &[&str], tenant: Option<&str>) -> Result<u64, Fault> {
        let of_type = |pattern: &&str| Filter { pattern: Some(pattern), tenant, ..Filter::default() }.condition();
        self.count_where(&patterns.iter().map(of_type).chain(["false".to_owned()]).collect::<Vec<_>>().join(" OR "))
            .await
    }

    async fn count_where(&self, condition: &str) -> Result<u64, Fault> {
        self.require_schema().await?;
        let sql = format!("SELECT count(*) FROM waljet.timer WHERE {condition}");
        parsed(&self.row("count the timers", &sql).await.map_err(|fault| self.with_grants(fault))?, "count")
    }

    async fn select(&self, condition: &str, limit: usize) -> Result<Vec<Timer>, Fault> {
        self.require_schema().await?;
        // `OFFSET 0` keeps the planner from reading all timers in the order of their times.
        let sql = format!(
            "SET LOCAL intervalstyle = postgres;
            SELECT id, aggregate_type, aggregate_id, event_type, tenant_id, key, every, zone, refusal,
                retry_at = {PAUSED} AS paused,
                CASE WHEN due_at < '10000-01-01' THEN (extract(epoch FROM due_at) * 1000000)::bigint END AS due
            FROM (SELECT * FROM waljet.timer WHERE {condition} OFFSET 0) found ORDER BY due_at, set_at LIMIT {limit}"
        );
        let rows = match self.rows("look for timers", &sql).await {
            Err(fault) if ServerError::is_no_such_value(&fault) => return Ok(Vec::new()),
            rows => rows.map_err(|fault| self.with_grants(fault))?,
        };
        let timer = |row| Timer {
            names: RowNames::read(row),
            key: text(row, "key").to_owned(),
            due_at: parsed(row, "due").ok().map(Timestamp::from_unix_micros),
            every: optional(row, "every"),
            zone: optional(row, "zone"),
            refusal: optional(row, "refusal"),
            paused: flag(row, "paused"),
        };
        Ok(rows.iter().map(timer).collect())
    }

    fn with_grants(&self, fault: Fault) -> Fault {
        let role = quote_ident(self.options.connect.user());
        let grants = format!("GRANT USAGE ON SCHEMA waljet TO {role}; GRANT SELECT ON waljet.timer TO {role};");
        hint_for(PRIVILEGE, fault, format!("connect with the role of the relay, or: {grants}"))
    }
}

/// Converts a pattern with `*` as its wildcard into one for `LIKE`.
fn for_like(pattern: &str) -> String {
    pattern.replace('\\', "\\\\").replace('%', "\\%").replace('_', "\\_").replace('*', "%")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_star_stands_for_other_characters() {
        assert_eq!(for_like(r"a_b%\.*"), r"a\_b\%\\.%");
    }
}
