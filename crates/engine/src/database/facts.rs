//! The attributes of an event from which its [disposition](super::disposition) is computed: whether a consumer receives
//! it, and if not, why.
//!
//! A consumer receives only the events that were committed since it declared their type, so the main attribute is the
//! commit time. That time is unknown if the relay has published an event from the outbox table instead of the WAL. The
//! time at which the row was written may be too early, because its transaction may have committed much later. So the
//! row's transaction id is also compared with the oldest transaction that was running at the declaration.

use waljet_stream::{Event, WrittenRow};

use crate::rules::Arrived;

/// The attributes of an event that decide whether a consumer receives it.
#[derive(Clone, Copy, Debug)]
pub struct EventFacts<'a> {
    /// The event's sequence in the stream.
    pub sequence: u64,
    /// The event's type, such as `order.created`.
    pub kind: &'a str,
    /// The event's tenant, if it has one.
    pub tenant: Option<&'a str>,
    /// When the event was committed.
    pub time: CommitTime,
    /// Whether the message is a delete marker of NATS, or a copy from a replay that the consumer has not accepted.
    pub is_ignored: bool,
    /// Whether the consumer has already passed the event.
    pub place: RelativePosition,
}

/// Where an event is relative to a consumer's position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RelativePosition {
    /// The consumer has yet to finish the event or pass over it. So only the currently declared types count.
    Ahead,
    /// The consumer has finished or passed over the event, under the types that were declared at that time.
    Behind,
}

/// When an event was committed, as far as that is known.
#[derive(Clone, Copy, Debug)]
pub struct CommitTime {
    /// The time of the commit, or else the time at which the outbox row was written, in microseconds since 2000.
    pub at: i64,
    /// The outbox row, if the relay has published the event from the table. The commit time is then unknown.
    row: Option<WrittenRow>,
}

impl<'a> EventFacts<'a> {
    /// Describes a message that an owner has read.
    pub fn of<M>(arrived: &'a Arrived<M>, time: CommitTime, place: RelativePosition) -> Self {
        let Arrived { position, kind, tenant, ignored, .. } = arrived;
        Self { sequence: position.sequence, kind, tenant: tenant.as_deref(), time, is_ignored: *ignored, place }
    }
}

impl CommitTime {
    /// Reads the time from an event's headers, or else uses `stored_at`, when the stream stored the message. A time
    /// from the headers comes from a database clock, as that of a declaration does, so the two can be compared.
    pub fn of(event: &Event, stored_at: i64) -> Self {
        let row = WrittenRow::of(event);
        let at = match row {
            Some(row) => row.at,
            None => event.commit_time().unwrap_or(stored_at),
        };
        Self { at, row }
    }

    /// Returns whether the commit was at or after a declaration, or may have been. `oldest_transaction` is what the SQL
    /// function of that name returned at the time of the declaration.
    pub(super) fn may_be_since(self, declared_at: i64, oldest_transaction: Option<&str>) -> bool {
        let Some(row) = self.row else { return declared_at <= self.at };
        // The text is "CLUSTER XID". A transaction id is comparable only within the same cluster.
        let oldest = oldest_transaction.and_then(|text| text.split_once(' '));
        let oldest_in_same_cluster =
            oldest.filter(|(cluster, _)| cluster.parse().is_ok_and(|id| Some(id) == row.cluster));
        row.may_be_committed_since(declared_at, oldest_in_same_cluster.and_then(|(_, xid)| xid.parse().ok()))
    }
}

impl From<i64> for CommitTime {
    fn from(at: i64) -> Self {
        Self { at, row: None }
    }
}
