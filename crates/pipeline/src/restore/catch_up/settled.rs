//! Decides which rows a *catch-up* (publishing missing events from the tables) skips as *settled*: their events were
//! published once, or were never meant to be. The stream cannot show that once a message has expired, so the *journal*
//! (the index of published events) is used. The evidence for a row is, from strongest to weakest:
//!
//! 1. Its id is in a *page*, which holds the journal's entries for a range of stream sequences.
//! 2. It is within the journal's [boundary](Boundary), which has a high watermark (a *limit*) for each table. Pages are
//!    removed only below the journal's *floor* (its low watermark), once the boundary covers their rows.
//! 3. It is visible in the *inherited* snapshot, which the journal has copied from an earlier checkpoint, or its
//!    insertion time shows its age. This is needed only for a table without numbered rows, and for pages that an older
//!    release has removed.
//!
//! A row for which the evidence is inconclusive is *in doubt*, and the `postgres.in_doubt` setting decides about it.

use std::collections::HashSet;

use tracing::warn;
use waljet_event::{History, Lsn, Position, Timestamp, headers};
use waljet_fault::{Fault, Remedy, hint};

use super::{InDoubt, RowAge, Rows};
use crate::error::ROWS_IN_DOUBT;
use crate::journal::{Boundary, Head, InheritedSnapshot, Journal, JournalChange, Limit};
use crate::{Checkpoint, IdDigest, IdSet, Visible};

/// How many bytes of pages are read at once.
const READ_BYTES: usize = 512 * 1024;

/// A journal that matches the stream, and so is evidence of what was published.
pub(super) struct JournalEvidence<'a> {
    journal: &'a dyn Journal,
    head: Head,
    boundary: Boundary,
}

/// The rows that are not certainly missing.
#[derive(Default)]
pub(super) struct ClassifiedRows {
    pub(super) settled: IdSet,
    /// The rows that may or may not have been published.
    pub(super) in_doubt: IdSet,
    /// When the newest of those was inserted.
    newest_in_doubt: Option<i64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RowClass {
    Settled,
    Missing,
    InDoubt,
}

/// What is known about rows whose ids are in no page.
#[derive(Clone, Debug, Default)]
struct Evidence {
    /// Whether the pages have all events after the boundary, so that a row beyond it and in no page was never
    /// published.
    reaches_boundary: bool,
    /// Whether the pages have all published events whose rows exist.
    has_all_pages: bool,
    /// No event below the floor was stored after this time.
    below_floor_at: Option<i64>,
    /// The snapshot that was copied from an earlier checkpoint, with its time.
    snapshot: Option<(Visible, i64)>,
    /// Whether that snapshot is from this cluster.
    is_of_this_cluster: bool,
}

impl<'a> JournalEvidence<'a> {
    pub(super) async fn read(journal: &'a dyn Journal, head: Head) -> Result<Self, Fault> {
        Ok(Self { journal, head, boundary: journal.boundary().await?.unwrap_or_default().0 })
    }

    /// Copies the snapshot of a checkpoint into the journal before the checkpoint is replaced, so that a repeated
    /// catch-up can use the snapshot, too. An earlier inherited snapshot is kept, because no page was removed since
    /// then.
    pub(super) async fn inherit(&mut self, stored: &Checkpoint) -> Result<(), Fault> {
        if !self.adopt(stored) {
            return Ok(());
        }
        self.journal.change(JournalChange::Boundary(Some(self.boundary.clone()))).await
    }

    /// Like [`inherit`](Self::inherit), but only in memory. Returns whether anything has changed.
    pub(super) fn adopt(&mut self, stored: &Checkpoint) -> bool {
        let boundary = &mut self.boundary;
        let (Some(visible), None) = (&stored.visible, &boundary.inherited) else { return false };
        let (system_id, at) = (stored.confirmed.history.system_id, stored.at.unix_micros());
        boundary.inherited = Some(InheritedSnapshot { system_id, snapshot: visible.snapshot.clone(), at });
        true
    }

    /// Removes the inherited snapshot from the stored boundary.
    pub(super) async fn disinherit(&mut self) -> Result<(), Fault> {
        match self.boundary.inherited.take() {
            Some(_) => self.journal.change(JournalChange::Boundary(Some(self.boundary.clone()))).await,
            None => Ok(()),
        }
    }

    /// Classifies the rows that are not visible in `known` as settled, missing or in doubt.
    pub(super) async fn classify_rows(
        self,
        backend: &mut impl Rows,
        known: Option<&Visible>,
        history: History,
    ) -> Result<ClassifiedRows, Fault> {
        let Boundary { settled_to, limits, except, inherited, .. } = self.boundary.clone();
        let limits = limits.map(|limits| backend.fit(limits));
        // Rows within the limits are settled, so do not even read them, unless the boundary lists exceptions.
        if let Some(limits) = limits.as_ref().filter(|_| known.is_none() && except.is_empty()) {
            backend.leave_out(limits);
        }
        let is_of_this_cluster = inherited.as_ref().is_some_and(|old| old.system_id == history.system_id);
        let snapshot = inherited.map(|old| (Visible { snapshot: old.snapshot, after: Lsn::ZERO }, old.at));
        let local_snapshot = snapshot.as_ref().map(|(visible, _)| visible).filter(|_| is_of_this_cluster);
        // The `known` snapshot is newer than the boundary, so the rows that it does not show can only be in later
        // pages, and are missing if they are not found there.
        if known.is_some() {
            let (mut rows, mut classified) = (IdSet::default(), ClassifiedRows::default());
            backend.ages(known, local_snapshot, |_, id, _| rows.insert(id)).await?;
            if !rows.is_empty() {
                self.read_ids(settled_to + 1, |id| classified.settled.extend(rows.contains(&id).then_some(id))).await?;
            }
            return Ok(classified);
        }
        let mut journaled = IdSet::from_iter(backend.ids_before_edits().await?);
        let last_without_page = self.read_ids(1, |id| journaled.insert(id)).await?;
        // What it proves that a row is in no page depends on which pages are missing. Sequences from before this relay
        // began had another publisher's messages, so their pages do not count as missing.
        let last_without_page =
            if last_without_page <= backend.sequence_before_relay(&self.head) { 0 } else { last_without_page };
        let reaches_boundary = last_without_page <= settled_to;
        let has_all_pages = last_without_page == 0 || reaches_boundary && limits.is_none();
        let below_floor_at = self.head.below_floor_at.map(Timestamp::unix_micros);
        let evidence = Evidence {
            reaches_boundary,
            has_all_pages,
            below_floor_at,
            snapshot: snapshot.clone(),
            is_of_this_cluster,
        };
        // The exceptions were unpublished dead letters, so the limits must not settle their rows.
        let except: HashSet<IdDigest> = except.iter().map(|id| IdDigest::of(id)).collect();
        let classify = |table: &str, id: IdDigest, age: &RowAge| {
            if journaled.contains(&id) {
                RowClass::Settled
            } else if except.contains(&id) || age.is_of_new_table {
                RowClass::Missing
            } else {
                evidence.classify(limits.as_ref().and_then(|all| all.get(table)), age)
            }
        };
        ClassifiedRows::of_all(backend, local_snapshot, history, classify).await
    }

    /// Passes the ids in the pages from a sequence on to `each`. Returns the last sequence below the floor that has no
    /// readable page, or 0. Missing pages above the floor do not matter, since the stream still has their messages.
    async fn read_ids(&self, from: u64, mut each: impl FnMut(IdDigest)) -> Result<u64, Fault> {
        let (mut next, mut last_without_page, below_floor) = (from, 0, self.head.floor.saturating_sub(1));
        loop {
            let pages = self.journal.pages(next, READ_BYTES).await?;
            if pages.is_empty() {
                return Ok(if next <= below_floor { below_floor } else { last_without_page });
            }
            for page in pages {
                let entries = page.entries();
                let known_from = if entries.is_some() { page.first() } else { page.last() + 1 };
                if next < known_from && next <= below_floor {
                    last_without_page = below_floor.min(known_from - 1);
                }
                entries.iter().flatten().for_each(|entry| each(IdDigest::of(&entry.id)));
                next = page.last() + 1;
            }
        }
    }
}

impl ClassifiedRows {
    /// Classifies all rows without a journal: only the checkpoint's snapshot shows that an expired event was published.
    pub(super) async fn by_snapshot(
        backend: &impl Rows,
        snapshot: Option<&Visible>,
        history: History,
    ) -> Result<Self, Fault> {
        let classify = |_: &str, _: IdDigest, age: &RowAge| {
            if age.is_before_snapshot { RowClass::Settled } else { RowClass::InDoubt }
        };
        Self::of_all(backend, snapshot, history, classify).await
    }

    /// Classifies all rows. One that the stream or the dead letters have is not in doubt.
    async fn of_all(
        backend: &impl Rows,
        snapshot: Option<&Visible>,
        history: History,
        classify: impl Fn(&str, IdDigest, &RowAge) -> RowClass,
    ) -> Result<Self, Fault> {
        // Doubt is rare, and reading the stream takes long. So that is done only when needed, followed by a second pass.
        let mut stored: Option<IdSet> = None;
        loop {
            let mut all = Self::default();
            let add = |table: &str, id: IdDigest, age: RowAge| match classify(table, id, &age) {
                RowClass::Settled => all.settled.insert(id),
                RowClass::InDoubt if !stored.as_ref().is_some_and(|stored| stored.contains(&id)) => {
                    all.in_doubt.insert(id);
                    all.newest_in_doubt = all.newest_in_doubt.max(age.inserted_at);
                }
                RowClass::InDoubt | RowClass::Missing => {}
            };
            backend.ages(None, snapshot, add).await?;
            if all.in_doubt.is_empty() || stored.is_some() {
                return Ok(all);
            }
            drop(all);
            stored = Some(backend.ids_stored(&Position { history, commit_lsn: Lsn::ZERO, ordinal: 0 }).await?);
        }
    }

    /// Returns the rows that the catch-up leaves out.
    ///
    /// # Errors
    ///
    /// [`ROWS_IN_DOUBT`] unless the operator has decided about such rows.
    pub(super) fn decide(self, tables: &str, setting: InDoubt, repeat: Remedy) -> Result<IdSet, Fault> {
        let Self { mut settled, in_doubt, newest_in_doubt: newest } = self;
        if !in_doubt.is_empty()
            && !should_publish_rows_in_doubt(setting, doubt(tables, in_doubt.len(), newest, repeat))?
        {
            settled.extend(in_doubt.iter());
        }
        Ok(settled)
    }
}

impl Evidence {
    /// Classifies a row whose id is in no page: by its table's limit if that decides, or else by the snapshot and the
    /// row's time.
    fn classify(&self, limit: Option<&Limit>, row: &RowAge) -> RowClass {
        // Whether the row was inserted after a time; `None` if either time is unknown.
        let is_after = |time: Option<i64>| row.inserted_at.zip(time).map(|(row, time)| row > time);
        let exceeds = |limit: Option<i64>| row.created_at.zip(limit).map(|(row, limit)| row > limit);
        // `is_beyond`: the row is newer than its table's high watermark, so the boundary does not cover it.
        let is_beyond = match limit.copied() {
            Some(Limit::Sequence { last, created_at }) => {
                let is_old = created_at.is_none() || exceeds(created_at) == Some(false);
                if is_old && row.sequence.is_some_and(|sequence| sequence <= last) {
                    return RowClass::Settled;
                }
                true
            }
            Some(Limit::Time(time)) => exceeds(Some(time)) == Some(true),
            Some(Limit::Empty) => true,
            None => false,
        };
        if is_beyond && self.reaches_boundary {
            return RowClass::Missing;
        }
        let is_above_floor = is_after(self.below_floor_at);
        let is_after_snapshot = is_after(self.snapshot.as_ref().map(|(_, at)| *at)) == Some(true);
        // With an inherited snapshot and the row's transaction id, those two decide first (`Some`). Without either
        // (`None`), only the completeness of the pages and the row's time are left.
        match self.snapshot.as_ref().zip(row.xid) {
            Some(((visible, at), xid)) if visible.shows(xid) => match is_after(Some(*at)) {
                // The snapshot shows the row's transaction id. That proves that the row was published only if this very
                // transaction wrote it. It did not if the row was copied from another cluster, or is newer than the
                // snapshot. Without an insertion time (`None`), trust complete pages more than the snapshot.
                Some(false) if self.has_all_pages && self.is_of_this_cluster && !row.is_before_snapshot => {
                    RowClass::Missing
                }
                Some(false) => RowClass::Settled,
                Some(true) => RowClass::Missing,
                None if self.has_all_pages => RowClass::Missing,
                None if self.is_of_this_cluster => RowClass::Settled,
                None => RowClass::InDoubt,
            },
            // Even complete pages lack the rows from before the relay began, because release 0.5.0 did not record them.
            None if self.has_all_pages && row.is_before_snapshot && !is_after_snapshot => RowClass::Settled,
            // The row is older than a time limit, but may have been committed after the limit was read.
            None if self.has_all_pages && limit.is_some() && !is_beyond => RowClass::InDoubt,
            _ if self.has_all_pages => RowClass::Missing,
            // An old row whose transaction had not begun at the snapshot may have been copied from an earlier cluster.
            Some(((visible, _), xid)) if is_above_floor == Some(false) && !visible.lists(xid) => RowClass::InDoubt,
            Some(_) => RowClass::Missing,
            // The row is newer than every event whose page is missing, so its event would be in a page.
            None if is_above_floor == Some(true) && limit.is_none_or(|_| is_beyond) => RowClass::Missing,
            None if row.is_before_snapshot => RowClass::Settled,
            None => RowClass::InDoubt,
        }
    }
}

/// Creates the fault that asks the operator to decide about the rows in doubt.
fn doubt(tables: &str, rows: usize, newest: Option<i64>, repeat: Remedy) -> Fault {
    let newest = newest.and_then(|time| headers::commit_time(Timestamp::from_unix_micros(time)));
    let newest = newest.map(|time| format!("; the newest is from {time}")).unwrap_or_default();
    let what = format!(
        "{rows} rows of {tables} are in doubt: their events have either expired from the stream or were never \
         published, and no column shows which{newest}"
    );
    Fault::new(ROWS_IN_DOUBT, what).hint(hint!(
        "to publish them, at the risk that up to {rows} events take effect twice: WALJET_POSTGRES__IN_DOUBT=publish \
         {0}; to publish only the other missing events: WALJET_POSTGRES__IN_DOUBT=skip {0}",
        repeat
    ))
}

/// Returns whether the operator wants the rows in doubt to be published.
fn should_publish_rows_in_doubt(in_doubt: InDoubt, doubt: Fault) -> Result<bool, Fault> {
    let what = match in_doubt {
        InDoubt::Halt => return Err(doubt),
        InDoubt::Publish => "published",
        InDoubt::Skip => "skipped",
    };
    warn!(code = %doubt.code, error = doubt.summary(), "the rows in doubt are {what}, as postgres.in_doubt says");
    Ok(in_doubt == InDoubt::Publish)
}

#[cfg(test)]
mod tests {
    use super::RowClass::{InDoubt, Missing, Settled};
    use super::*;

    fn row(sequence: i64, created_at: i64, xid: u64) -> RowAge {
        let (sequence, created_at, xid) = (Some(sequence), Some(created_at), Some(xid));
        RowAge { sequence, created_at, inserted_at: created_at, xid, ..RowAge::default() }
    }

    #[test]
    fn a_limit_decides_even_if_the_numbers_begin_again_or_a_row_is_backdated() {
        let evidence = Evidence { reaches_boundary: true, ..Evidence::default() };
        let classify = |row| evidence.classify(Some(&Limit::Sequence { last: 10, created_at: Some(100) }), &row);
        assert_eq!([row(10, 100, 5), row(11, 50, 5), row(1, 101, 5)].map(classify), [Settled, Missing, Missing]);
    }

    #[test]
    fn a_time_alone_leaves_old_rows_in_doubt_unless_this_cluster_wrote_them() {
        for has_all_pages in [false, true] {
            let evidence = Evidence { reaches_boundary: true, has_all_pages, ..Evidence::default() };
            let classify = |(time, is_before_snapshot)| {
                let row = RowAge { created_at: Some(time), is_before_snapshot, ..RowAge::default() };
                evidence.classify(Some(&Limit::Time(100)), &row)
            };
            assert_eq!([(101, false), (100, false), (100, true)].map(classify), [Missing, InDoubt, Settled]);
        }
    }

    #[test]
    fn the_snapshot_in_a_dump_of_an_older_release_counts_for_the_rows_of_its_cluster() {
        let snapshot = Some((Visible { snapshot: "7:20:7".to_owned(), after: Lsn::ZERO }, 100));
        let evidence = Evidence { snapshot, below_floor_at: Some(50), ..Evidence::default() };
        let classify = |row| evidence.classify(None, &row);
        assert_eq!(classify(row(1, 10, 6)), Settled);
        assert_eq!(classify(row(2, 10, 7)), Missing, "its transaction was long");
        assert_eq!(classify(row(3, 99, 20)), Missing);
        assert_eq!(classify(row(4, 200, 6)), Missing, "the new cluster has used the id again");
        assert_eq!(classify(RowAge { created_at: Some(10), ..row(4, 200, 6) }), Missing, "its zone is west of UTC");
        assert_eq!(classify(RowAge { inserted_at: None, ..row(4, 10, 6) }), InDoubt, "its zone is not known");
        assert_eq!(classify(row(0, 5, 9000)), InDoubt);
        let whole = Evidence { has_all_pages: true, is_of_this_cluster: true, ..evidence };
        assert_eq!(whole.classify(None, &row(5, 10, 6)), Missing, "it was copied here after the snapshot");
    }
}
