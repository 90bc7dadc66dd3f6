//! What a [verdict](super::verdict) has to know about an event.

use waljet_stream::{Event, WrittenRow};

use crate::rules::Arrived;

/// An event, as far as it decides whether a consumer gets it.
#[derive(Clone, Copy, Debug)]
pub struct EventFacts<'a> {
    /// Where the stream has it.
    pub sequence: u64,
    /// Its type, such as `order.created`.
    pub kind: &'a str,
    /// Its tenant, if it has one.
    pub tenant: Option<&'a str>,
    /// When it was committed.
    pub time: CommitTime,
    /// Whether it is a marker, or a copy by a replay that the consumer has not accepted.
    pub is_ignored: bool,
    /// How far the consumer is with it.
    pub place: Place,
}

/// Where an event is, as seen from a consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// The consumer has yet to finish it, or to pass over it. So only its present types count.
    Ahead,
    /// It has done that, with the types that it had then.
    Behind,
}

/// When an event was committed, as far as that is known.
#[derive(Clone, Copy, Debug)]
pub struct CommitTime {
    /// The time of its commit, or else of its row, in microseconds since 2000.
    pub at: i64,
    /// Its row, if a catch-up has published it. The time of its commit is unknown then.
    row: Option<WrittenRow>,
}

impl<'a> EventFacts<'a> {
    /// Describes a message that an owner has read.
    pub fn of<M>(arrived: &'a Arrived<M>, time: CommitTime, place: Place) -> Self {
        let Arrived { position, kind, tenant, ignored, .. } = arrived;
        Self { sequence: position.sequence, kind, tenant: tenant.as_deref(), time, is_ignored: *ignored, place }
    }
}

impl CommitTime {
    /// Reads the headers of an event. Declarations have their time from a database, too, and mostly from the same one.
    pub fn of(event: &Event, stored_at: i64) -> Self {
        let row = WrittenRow::of(event);
        Self { at: row.map_or_else(|| event.commit_time().unwrap_or(stored_at), |row| row.at), row }
    }

    /// Returns whether the commit was at or after a declaration, or may have been. `oldest_transaction` is what the
    /// SQL function of that name has returned then.
    pub(super) fn may_be_since(self, declared_at: i64, oldest_transaction: Option<&str>) -> bool {
        let Some(row) = self.row else { return declared_at <= self.at };
        let oldest = oldest_transaction.and_then(|text| text.split_once(' '));
        let in_own_cluster = oldest.filter(|(cluster, _)| cluster.parse().is_ok_and(|id| Some(id) == row.cluster));
        row.may_be_committed_since(declared_at, in_own_cluster.and_then(|(_, running)| running.parse().ok()))
    }
}

impl From<i64> for CommitTime {
    fn from(at: i64) -> Self {
        Self { at, row: None }
    }
}
