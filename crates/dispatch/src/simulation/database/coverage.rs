//! Models the record of which events the declared types cover, as the real triggers and statements maintain it.

use std::collections::BTreeSet;
use std::sync::Arc;

use waljet_engine::database::{
    Backfill, BackfilledRows, CheckedType, CoverageChange, Declaration, SHELVED, Skip, Subscription, TypeRange,
    TypeState,
};
use waljet_engine::rules::{EventLocation, RetryRecord};
use waljet_event::matches_pattern;

use super::super::stream::{SimMessage, SimStream};
use super::{EventRow, SimDatabase};

impl SimDatabase {
    pub(in super::super) fn subscription(&self) -> Subscription {
        let (types, former_types, skips) = (self.types.clone(), self.former_types.clone(), self.skips.clone());
        Subscription { types, former_types, skips, ..Subscription::default() }
    }

    /// Returns whether the position has passed an event that has no row, not even as a skipped event.
    pub(in super::super) fn has_no_trace_of(&self, message: &SimMessage) -> bool {
        message.position.sequence <= self.position.sequence
            && self.rows.values().all(|row| row.message.event != message.event)
            && self.skipped.iter().all(|event| Some(*event) != message.event)
    }

    /// A worker declares a type, which may exist already. With `starts_at_first`, a backfill delivers its earlier
    /// events.
    pub(in super::super) fn declare(&mut self, pattern: &str, since: Option<i64>, starts_at_first: bool) {
        let types = &mut self.types;
        if let Err(index) = types.binary_search_by(|state| state.range.pattern.as_str().cmp(pattern)) {
            let backfill = starts_at_first.then(|| Backfill { holds_new_events: true, ..request(pattern, None) });
            types.insert(index, TypeState { backfill, ..TypeState::new(pattern, since) });
        }
    }

    /// A worker declares a type without a start, and the dispatcher may backfill it.
    pub(in super::super) fn declare_for_check(&mut self, pattern: &str, since: i64) {
        if let Err(index) = self.types.binary_search_by(|state| state.range.pattern.as_str().cmp(pattern)) {
            let state = TypeState { needs_check: true, may_backfill: true, ..TypeState::new(pattern, Some(since)) };
            self.types.insert(index, state);
        }
    }

    pub(in super::super) fn request_backfill(&mut self, pattern: &str, since: Option<i64>) {
        for state in self.types.iter_mut().filter(|state| state.range.pattern == pattern) {
            state.backfill.get_or_insert_with(|| request(pattern, since));
        }
    }

    /// Models an operator who skips all events of a type that are in the stream.
    pub(in super::super) fn skip(&mut self, pattern: &str, stream: &SimStream) {
        let (skip_id, to, history) = (stream.clock, stream.last.sequence, String::new());
        let skip = Skip {
            skip_id,
            pattern: pattern.into(),
            tenant: None,
            to,
            committed_by: stream.clock,
            history,
            is_finished: false,
        };
        self.former_types.extend(self.subscription().skipped_in_backfills(&skip));
        self.types
            .iter_mut()
            .flat_map(|own| &mut own.backfill)
            .for_each(|one| one.except.push(TypeRange::new(pattern, None)));
        self.skips.push(skip);
        self.finish_skip();
    }

    /// Models `waljet consumers drop-type`, which also removes the unprocessed events of the type's backfills.
    pub(in super::super) fn drop_type(&mut self, pattern: &str, stream: &SimStream) {
        let rows = BackfilledRows::of(&self.subscription(), &[pattern.to_owned()]);
        let Some(own) = self.types.extract_if(.., |own| own.range.pattern == pattern).next() else { return };
        let ahead = stream.messages.iter().filter(|message| message.position.sequence > self.position.sequence);
        let counts =
            |message: &&SimMessage| message.event.is_some() && own.range.since <= Some(message.position.stored_at);
        let unread: Vec<_> =
            ahead.filter(counts).filter(|one| is_among(&rows, one, false)).map(|one| one.position).collect();
        // The owner may have these events in memory, so the command fences it off.
        if !unread.is_empty() {
            self.take_over();
        }
        let mut taken_back: BTreeSet<_> =
            unread.iter().filter(|at| !self.done.contains(at)).map(|at| at.sequence).collect();
        let gone = self.rows.iter().filter(|(number, _)| self.is_among(&rows, **number));
        for (number, position) in gone.map(|(number, row)| (*number, row.message.position)).collect::<Vec<_>>() {
            // The statement waits for a handler that has the row. Here, that handler fails.
            self.open.retain(|open| open.location != EventLocation::Stored(number));
            self.delete(number);
            self.done.retain(|mark| unread.is_empty() || *mark != position);
            taken_back.insert(position.sequence);
        }
        let mut cancelled = own.backfill.map(Box::new);
        cancelled.iter_mut().for_each(|backfill| backfill.except.retain(|range| range.dropped_at.is_none()));
        self.former_types.push(TypeRange { dropped_at: Some(stream.clock), cancelled, taken_back, ..own.range });
    }

    /// Makes a change, and reads the declaration.
    pub(in super::super) fn change_coverage(
        &mut self,
        epoch: u64,
        change: CoverageChange<SimMessage>,
        now: i64,
    ) -> Declaration {
        match change {
            _ if epoch != self.epoch => {}
            CoverageChange::Shelve(rows) => {
                return Declaration { moved_keys: self.shelve(&rows), ..self.declaration() };
            }
            CoverageChange::NoticeDrops { drops, read_to } => {
                let read_to = self.done.iter().map(|mark| mark.sequence).fold(read_to, u64::max);
                let is_meant = |range: &&mut TypeRange| range.dropped_at.is_some_and(|at| drops.contains(&at));
                for range in self.former_types.iter_mut().filter(is_meant) {
                    range.noticed.get_or_insert((now, read_to));
                }
            }
            CoverageChange::Backfills { old, new, events } => {
                // Ignore a change that is based on outdated backfills, or whose boundary the position has not reached.
                if self.subscription().backfills().ne(&old)
                    || new.iter().any(|one| one.to > Some(self.position.sequence))
                {
                    return self.declaration();
                }
                for TypeState { range, backfill, original_since, .. } in &mut self.types {
                    *original_since = original_since.or(range.since.filter(|_| backfill.is_some()));
                    *backfill = new.iter().find(|one| one.wanted.pattern == range.pattern).cloned();
                    if let Some(Backfill { wanted, to: Some(_), .. }) = backfill {
                        range.since = range.since.min(wanted.since);
                    }
                }
                self.backfilled.push(events.iter().filter_map(|event| event.message.event).collect());
                for event in events {
                    self.last_row += 1;
                    self.index.insert((event.key.clone(), self.last_row));
                    let (key, message, record) = (event.key, event.message, RetryRecord::default());
                    let row = EventRow { key, message, record, due: None, dead: false, reason: None, told: epoch };
                    self.rows.insert(self.last_row, row);
                    self.backfilled_rows.insert(self.last_row);
                }
            }
            CoverageChange::Checked(results) => {
                for CheckedType { pattern, skipped, backfill } in results {
                    let own = self.types.iter_mut().find(|own| own.range.pattern == pattern && own.needs_check);
                    let Some(own) = own else { continue };
                    own.needs_check = false;
                    own.may_backfill &= skipped.is_none() && backfill.is_none();
                    own.backfill = own.backfill.take().or(backfill);
                }
            }
            CoverageChange::CheckAgain(patterns) => {
                self.types.iter_mut().for_each(|own| own.needs_check |= patterns.contains(&own.range.pattern));
            }
        }
        self.declaration()
    }

    /// Shelves the rows that `rows` selects, and restores all others. Returns the old and new keys of changed rows.
    fn shelve(&mut self, rows: &BackfilledRows) -> Vec<Arc<str>> {
        let is_misplaced = |(number, row): &(&i64, &EventRow)| {
            row.key.contains(SHELVED) != self.is_among(rows, **number)
                && !self.is_claimed(EventLocation::Stored(**number))
        };
        let mut keys = Vec::new();
        // The statement changes only some rows, in any order.
        for number in self.rows.iter().rev().filter(is_misplaced).take(8).map(|(number, _)| *number).collect::<Vec<_>>()
        {
            let is_shelved = self.is_among(rows, number);
            let row = self.rows.get_mut(&number).unwrap();
            let new: Arc<str> = (row.key.replace(SHELVED, "") + if is_shelved { SHELVED } else { "" }).into();
            let old = std::mem::replace(&mut row.key, new.clone());
            self.index.remove(&(old.clone(), number));
            self.index.insert((new.clone(), number));
            self.shelved += usize::from(is_shelved);
            keys.extend([old, new]);
        }
        keys
    }

    fn is_among(&self, rows: &BackfilledRows, number: i64) -> bool {
        is_among(rows, &self.rows[&number].message, self.backfilled_rows.contains(&number))
    }
}

/// Returns whether a message is one of the backfilled events that `rows` selects.
fn is_among(rows: &BackfilledRows, SimMessage { kind, position, .. }: &SimMessage, is_from_search: bool) -> bool {
    let at = position.stored_at;
    let was_declared = |(pattern, since): &(String, i64)| matches_pattern(pattern, kind) && at >= *since;
    let was_covered = |former: &TypeRange| {
        matches_pattern(&former.pattern, kind)
            && former.since <= Some(at)
            && former.noticed.is_none_or(|(noticed_at, _)| at <= noticed_at)
            && !former.taken_back.contains(&position.sequence)
    };
    rows.types.iter().any(|pattern| matches_pattern(pattern, kind))
        && !rows.declared.iter().any(was_declared)
        && (is_from_search || !rows.former.iter().any(was_covered))
        && !rows.except.iter().any(|pattern| matches_pattern(pattern, kind))
}

fn request(pattern: &str, since: Option<i64>) -> Backfill {
    Backfill { wanted: TypeRange::new(pattern, since), ..Backfill::default() }
}
