//! Decides which rows are in question if a stream with limits has lost its end.
//!
//! ```text
//!   removed by a limit │ older events │ newer events │ lost
//!   ───────── count as stored ────────┴─── compared by id ──►
//! ```
//!
//! A row that the stream lacks was either removed or lost. The transactions of the remaining events separate the two.
//! Transactions do not commit in the order of their ids, so the line is drawn as far from both ends as possible.

use std::collections::HashSet;

use tracing::warn;
use waljet_event::Lsn;
use waljet_fault::Fault;

use super::Rows;
use crate::{BrokerView, IdDigest, Visible};

/// The first transaction id that PostgreSQL gives out.
const FIRST_TRANSACTION: u64 = 3;

/// What a stream has after the last message that it removed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Remains {
    /// The ids of the events, in the order of the stream. Former dead letters are left out: their rows may be far
    /// older.
    pub events: Vec<IdDigest>,
    /// The ids of the dead letters that were published after the removed message, and that the stream lacks.
    pub lost_dead_letters: HashSet<IdDigest>,
}

/// Returns a snapshot whose rows were published before what the stream lost. `None` if all rows can be compared, or if
/// the stream does not show where the loss begins. `checkpoint` is the snapshot of the stored checkpoint.
pub(super) async fn stored_before(
    site: &impl Rows,
    checkpoint: Option<&Visible>,
    letters_lost: bool,
) -> Result<Option<Visible>, Fault> {
    if site.broker().is_whole().await? {
        return Ok(None);
    }
    let Remains { events, lost_dead_letters } = site.remains().await?;
    if events.is_empty() {
        return Ok(None);
    }
    let (older, newer) = events.split_at(events.len() / 2);
    let (older, newer): (HashSet<_>, HashSet<_>) = (older.iter().copied().collect(), newer.iter().copied().collect());
    let (mut first, mut front) = (FirstWriters::default(), None);
    site.writers(|id, transaction| {
        if events.first() == Some(&id) {
            front = Some(transaction);
        }
        let parts = [(&older, &mut first.older), (&newer, &mut first.newer), (&lost_dead_letters, &mut first.lost)];
        for (_, first) in parts.into_iter().filter(|(ids, _)| ids.contains(&id)) {
            *first = Some(first.map_or(transaction, |first| first.min(transaction)));
        }
    })
    .await?;
    // If clean-up has reached the remaining events, no row of a removed message is left.
    if front.is_none() && (letters_lost || first.older.is_none() && !older.is_empty()) {
        return Ok(Some(before(FIRST_TRANSACTION)));
    }
    let Some(mut line) = first.line() else { return Ok(None) };
    // Lost dead letters are not at the end of the stream: they lie anywhere between its events.
    if let Some(front) = front.filter(|_| letters_lost) {
        line = line.min(front + 1);
        warn!("dead letters that were lost, and are older than the stream's first message, are not restored");
    }
    // A transaction that was open at the checkpoint may have any age.
    let open = checkpoint.and_then(|visible| visible.snapshot.split(':').next()?.parse().ok());
    let line = open.map_or(line, |open| line.min(open));
    warn!(transaction = line, "the stream has removed old messages: rows of earlier transactions count as published");
    Ok(Some(before(line)))
}

/// Returns a snapshot that shows the transactions before this one.
fn before(transaction: u64) -> Visible {
    Visible { snapshot: format!("{transaction}:{transaction}:"), after: Lsn::ZERO }
}

/// The lowest transaction ids among the rows of the older events, the newer events, and the lost dead letters.
#[derive(Clone, Copy, Debug, Default)]
struct FirstWriters {
    older: Option<u64>,
    newer: Option<u64>,
    lost: Option<u64>,
}

impl FirstWriters {
    /// Returns the first transaction whose rows are compared with the stream.
    fn line(self) -> Option<u64> {
        match (self.older, self.newer) {
            // Clean-up has gone further than the stream's end, so no row of a removed message is left.
            (None, None) => Some(FIRST_TRANSACTION),
            (Some(_), None) => None,
            (older, Some(newer)) => match self.lost {
                // Its row is among those of the removed messages, which would be published again. They may be of the
                // same transaction as the first remaining event.
                Some(lost) if lost <= older.unwrap_or(newer).min(newer) => None,
                lost => Some(lost.map_or(newer, |lost| lost.min(newer))),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_line_is_before_everything_lost_and_after_everything_removed() {
        let line = |older, newer, lost| FirstWriters { older, newer, lost }.line();
        assert_eq!(line(Some(10), Some(20), None), Some(20));
        assert_eq!(line(Some(10), Some(20), Some(15)), Some(15));
        assert_eq!(line(Some(10), Some(20), Some(10)), None);
        assert_eq!(line(None, None, Some(5)), Some(FIRST_TRANSACTION));
        assert_eq!(line(Some(10), None, None), None);
    }
}
