//! The record of what the types have covered, as its triggers and statements keep it.

use waljet_engine::database::{Backfill, CoverageChange, DeclaredType, TypeRange, TypeState};
use waljet_engine::rules::Record;

use super::super::stream::Message;
use super::{Database, Row};

impl Database {
    /// A worker declares a type, which may exist already.
    pub(in super::super) fn declare(&mut self, pattern: &str, since: Option<i64>, starts_at_first: bool) {
        let types = &mut self.coverage.types;
        if let Err(index) = types.binary_search_by(|state| state.range.pattern.as_str().cmp(pattern)) {
            let backfill = starts_at_first.then(|| Backfill { holds_new_events: true, ..request(pattern, None) });
            types.insert(index, TypeState { range: TypeRange::new(pattern, since), backfill, needs_check: false });
            self.copy_types();
        }
    }

    pub(in super::super) fn request_backfill(&mut self, pattern: &str, since: Option<i64>) {
        for state in self.coverage.types.iter_mut().filter(|state| state.range.pattern == pattern) {
            state.backfill.get_or_insert_with(|| request(pattern, since));
        }
    }

    pub(in super::super) fn drop_type(&mut self, pattern: &str, now: i64) {
        for state in self.coverage.types.extract_if(.., |state| state.range.pattern == pattern) {
            self.coverage.former_types.push(TypeRange { dropped_at: Some(now), ..state.range });
        }
        self.copy_types();
    }

    pub(in super::super) fn change_coverage(&mut self, epoch: u64, change: CoverageChange<Message>, now: i64) {
        match change {
            _ if epoch != self.epoch => {}
            CoverageChange::NoticeDrops { drops, read_to } => {
                let read_to = self.done.iter().map(|mark| mark.sequence).fold(read_to, u64::max);
                let is_meant = |range: &&mut TypeRange| drops.contains(&range.dropped_at.unwrap());
                for range in self.coverage.former_types.iter_mut().filter(is_meant) {
                    range.noticed.get_or_insert((now, read_to));
                }
            }
            CoverageChange::Backfills { old, new, events } => {
                if self.coverage.backfills().ne(&old) || new.iter().any(|one| one.to > Some(self.position.sequence)) {
                    return;
                }
                for TypeState { range, backfill, .. } in &mut self.coverage.types {
                    *backfill = new.iter().find(|one| one.wanted.pattern == range.pattern).cloned();
                    if let Some(Backfill { wanted, to: Some(_), .. }) = backfill {
                        range.since = range.since.min(wanted.since);
                    }
                }
                self.copy_types();
                self.backfilled.push(events.iter().filter_map(|event| event.message.event).collect());
                for event in events {
                    self.last_row += 1;
                    self.index.insert((event.key.clone(), self.last_row));
                    let (key, message, record) = (event.key, event.message, Record::default());
                    let row = Row { key, message, record, due: None, dead: false, reason: None, told: epoch };
                    self.rows.insert(self.last_row, row);
                }
            }
            CoverageChange::Checked(_) | CoverageChange::CheckAgain(_) => unreachable!("the rules check no types"),
        }
    }

    fn copy_types(&mut self) {
        let declared = |state: &TypeState| DeclaredType::new(&state.range.pattern, state.range.since);
        self.types = self.coverage.types.iter().map(declared).collect();
    }
}

fn request(pattern: &str, since: Option<i64>) -> Backfill {
    Backfill { wanted: TypeRange::new(pattern, since), ..Backfill::default() }
}
