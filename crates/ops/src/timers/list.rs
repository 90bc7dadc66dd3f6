//! `waljet timers list`: lists the pending timers, which are events that wait in PostgreSQL until they are due.

use serde::Serialize;
use waljet_config::Config;
use waljet_postgres::timers::{Filter, Timer, TimerOptions, Timers};

use crate::type_filter::{HOW_TO_ASK, check_type, full_type};
use crate::{Operation, OperationOutcome, Redaction};

/// The timers that match a filter.
#[derive(Debug, Serialize)]
pub struct TimerListing {
    /// The matching timers that fire first.
    pub timers: Vec<TimerEntry>,
    /// The total number of matching timers, including those beyond the limit.
    pub total: u64,
}

/// A waiting timer, without its payload.
#[derive(Debug, Serialize)]
pub struct TimerEntry {
    /// The id that its next event will have.
    pub id: String,
    /// The type of its event, such as `order.overdue`.
    #[serde(rename = "type")]
    pub event_type: String,
    /// The id of its aggregate.
    pub aggregate_id: String,
    /// The tenant of the timer's event.
    pub tenant_id: Option<String>,
    /// When it fires, and what holds it back.
    #[serde(flatten)]
    pub timer: Timer,
}

/// Lists the first `limit` timers that fit, in the order in which they fire.
pub fn list<'a>(config: &'a Config, filter: Filter<'a>, limit: usize) -> Operation<'a, TimerListing> {
    Box::pin(async move {
        // List the timers even if this relay is not the one that fires them.
        let options = TimerOptions { connect: config.relay.source.connect.clone(), outbox: None, yields: false };
        let timers = Timers::connect(&options).await?;
        let found = if timers.are_used().await? { timers.list(filter, limit).await? } else { Vec::new() };
        let total = if found.len() < limit { found.len() as u64 } else { timers.count(filter).await? };
        let warning = check_type(filter.pattern.filter(|_| total == 0))?;
        let redaction = Redaction::of(config);
        let timers: Vec<_> = found.into_iter().map(|timer| TimerEntry::new(timer, &redaction)).collect();
        let cut = (total > timers.len() as u64)
            .then(|| format!("these are the first {} of {total} timers; --limit shows more", timers.len()));
        let is_by_name = filter.pattern.is_some() || filter.aggregate.is_some();
        let how_to_ask = (total == 0 && is_by_name).then_some(HOW_TO_ASK);
        Ok(OperationOutcome::of(TimerListing { timers, total }).remarks(warning).remarks(cut).remarks(how_to_ask))
    })
}

impl TimerEntry {
    fn new(timer: Timer, redaction: &Redaction) -> Self {
        let names = timer.names.clone();
        let own_type = names.event_type.unwrap_or_default();
        let event_type = full_type(names.aggregate_type.as_deref().map(str::as_bytes), own_type.as_bytes());
        Self {
            id: redaction.column("id", names.id),
            event_type: String::from_utf8_lossy(&event_type).into_owned(),
            aggregate_id: redaction.column("aggregate_id", names.aggregate_id.unwrap_or_default()),
            tenant_id: names.tenant_id.map(|tenant| redaction.column("tenant_id", tenant)),
            timer: Timer { refusal: timer.refusal.map(|error| redaction.text(&error).into_owned()), ..timer },
        }
    }
}
