//! Which dead letters a command is about.

use std::collections::HashSet;

use clap::Args;
use waljet_event::Timestamp;
use waljet_pipeline::DeadLetterState;
use waljet_pipeline::dead_letter::{DeadLetterRecord, Scope};

use super::store::Store;
use crate::cli::time;
use crate::error::DEAD_LETTER;
use waljet_job::Failure;
use waljet_job::halt;

/// Conditions that select dead letters.
#[derive(Debug, Default, Args)]
pub(super) struct Selection {
    /// Only the event of this id
    #[arg(long, value_name = "ID")]
    id: Option<String>,
    /// Only events of this ordering key, as aggregate type and aggregate id
    #[arg(long, value_name = "TYPE/ID")]
    aggregate: Option<String>,
    /// Only events of this type
    #[arg(long = "type", value_name = "TYPE")]
    event_type: Option<String>,
    /// Only events of this tenant
    #[arg(long, value_name = "TENANT")]
    tenant: Option<String>,
    /// Only those that became dead letters at this time or later: RFC 3339, or how long ago, such as 2h
    #[arg(long, value_name = "TIME", value_parser = time)]
    since: Option<Timestamp>,
    /// Only those that became dead letters before this time
    #[arg(long, value_name = "TIME", value_parser = time)]
    until: Option<Timestamp>,
}

impl Selection {
    pub(super) fn takes(&self, record: &DeadLetterRecord) -> bool {
        let event = &record.letter.event;
        let is = |wanted: &Option<String>, found: &Option<bytes::Bytes>| {
            wanted.as_ref().is_none_or(|wanted| found.as_deref() == Some(wanted.as_bytes()))
        };
        let key = || {
            let text = |value: &Option<bytes::Bytes>| {
                String::from_utf8_lossy(value.as_deref().unwrap_or_default()).into_owned()
            };
            format!("{}/{}", text(&event.aggregate_type), text(&event.aggregate_id))
        };
        is(&self.id, &event.id)
            && is(&self.event_type, &event.event_type)
            && is(&self.tenant, &event.tenant_id)
            && self.aggregate.as_ref().is_none_or(|wanted| *wanted == key())
            && self.since.is_none_or(|since| record.letter.at >= since)
            && self.until.is_none_or(|until| record.letter.at < until)
    }

    fn is_empty(&self) -> bool {
        let Self { id, aggregate, event_type, tenant, since, until } = self;
        [id, aggregate, event_type, tenant].iter().all(|text| text.is_none()) && since.is_none() && until.is_none()
    }
}

/// Dead letters by their numbers, or by conditions.
#[derive(Debug, Args)]
pub(super) struct Which {
    /// The numbers of the dead letters, as `waljet dead-letters list` shows them
    #[arg(value_name = "NUMBER")]
    numbers: Vec<u64>,
    #[command(flatten)]
    like: Selection,
    /// Only those with this error code
    #[arg(long, value_name = "CODE")]
    code: Option<String>,
    /// All dead letters
    #[arg(long, conflicts_with = "numbers")]
    all: bool,
    /// Confirm, if the dead letters are not named by their numbers
    #[arg(long)]
    pub(super) yes: bool,
}

impl Which {
    /// Whether they are selected by conditions, so that the user does not know how many there are.
    pub(super) fn is_open(&self) -> bool {
        self.numbers.is_empty()
    }

    /// Finds the dead letters. Of those that were not named, only the dead ones that something can be decided about.
    pub(super) async fn find(
        &self,
        store: &Store,
        decides: impl Fn(DeadLetterState) -> bool,
    ) -> Result<Vec<DeadLetterRecord>, Failure> {
        if self.is_open() && !self.all && self.code.is_none() && self.like.is_empty() {
            let fault = halt(DEAD_LETTER, "no dead letters are selected")
                .hint("name their numbers, or select them by --code, --type or others, or add --all");
            return Err(Failure::usage([fault]));
        }
        let scope = if self.is_open() { Scope::Open } else { Scope::These(self.numbers.clone()) };
        let mut found = Vec::new();
        let takes = |record: &DeadLetterRecord| {
            let state = record.letter.state;
            self.like.takes(record)
                && self.code.as_ref().is_none_or(|code| record.letter.reason == *code)
                && (!self.is_open() || decides(state) && state != DeadLetterState::Parked)
        };
        store
            .list(&scope, |record| {
                if takes(&record) {
                    found.push(record);
                }
            })
            .await?;
        let known: HashSet<u64> = found.iter().map(|record| record.number).collect();
        if let Some(number) = self.numbers.iter().find(|number| !known.contains(number)) {
            return Err(Failure::usage([store.missing(*number)]));
        }
        Ok(found)
    }
}
