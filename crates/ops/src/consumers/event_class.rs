//! Groups unread messages into equivalence classes: each consumer either wants all messages of a class, or none.
//!
//! A subscription says which events a consumer gets. A count of waiting events evaluates each of possibly a thousand
//! subscriptions once per class, not once per message. Invariant: every property that a subscription tests must be part
//! of the class.
//!
//! Subscriptions compare commit times and sequences with thresholds: the start of a type or of a backfill, and the end
//! of a skip (an operator's order to discard waiting events). So a class records only between which thresholds a
//! message lies, not its exact time and sequence.

use std::collections::BTreeSet;

use waljet_dispatch::{CommitTime, Subscription};
use waljet_event::filter::covers;
use waljet_event::headers::MARKER_REASON;
use waljet_stream::{Event, StreamPosition, WrittenRow};

/// The properties of a message that a subscription can test.
#[derive(Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Class {
    pub(super) event_type: String,
    /// For each subscribed subject filter, whether it matches the message.
    subjects: Vec<bool>,
    /// The tenant, if a skip mentions it.
    tenant: Option<String>,
    /// The run of `waljet replay` that published the message, if it is a copy.
    replay: Option<String>,
    is_marker: bool,
    /// The latest of the subscriptions' start times that is not after the message's commit.
    since: Option<i64>,
    /// The highest of the subscriptions' boundary sequences that is below the message's sequence.
    after: Option<u64>,
    /// The message's sequence, if it needs a class of its own.
    own_class_sequence: Option<u64>,
}

/// Assigns classes, based on the subjects, tenants, times and sequences that a set of subscriptions mentions.
#[derive(Debug, Default)]
pub(super) struct Classifier<'a> {
    subjects: BTreeSet<&'a str>,
    tenants: BTreeSet<&'a str>,
    times: BTreeSet<i64>,
    sequences: BTreeSet<u64>,
}

impl<'a> Classifier<'a> {
    /// Registers the subjects, tenants, times and sequences that a subscription tests.
    pub(super) fn add(&mut self, of: &'a Subscription) {
        self.subjects.extend(of.subjects.iter().map(String::as_str));
        self.times.extend(of.backfills().filter_map(|backfill| of.earliest(backfill.wanted.since)));
        for own in &of.types {
            self.times.extend(own.range.since);
            self.sequences.extend(own.range.counts_after);
        }
        for skip in &of.skips {
            self.tenants.extend(skip.tenant.as_deref());
            self.times.insert(skip.committed_by.saturating_add(1));
            self.sequences.insert(skip.to);
        }
    }

    pub(super) fn class_of(&self, event: &Event, position: StreamPosition) -> Class {
        let time = CommitTime::of(event, position.stored_at).at;
        let next_start = self.times.range(time.saturating_add(1)..).next();
        // An event that was published from the table has only the time at which its row was written. If its commit may
        // have come after the next start time, subscriptions must judge it individually, so it gets a class of its own.
        let needs_own_class =
            WrittenRow::of(event).zip(next_start).is_some_and(|(row, start)| row.may_be_committed_since(*start, None));
        Class {
            event_type: event.full_type().into(),
            subjects: self.subjects.iter().map(|filter| covers(filter, event.subject())).collect(),
            tenant: event.tenant_id().filter(|own| self.tenants.contains(&**own)).map(String::from),
            replay: event.replay().map(String::from),
            is_marker: event.header(MARKER_REASON).is_some(),
            since: self.times.range(..=time).next_back().copied(),
            after: self.sequences.range(..position.sequence).next_back().copied(),
            own_class_sequence: needs_own_class.then_some(position.sequence),
        }
    }
}
