//! What the servers show at one moment. A diagnosis uses nothing else.

use waljet_event::{History, Lsn, Position};
use waljet_fault::Fault;

use super::StreamSample;
use crate::{Checkpoint, Identity, StreamMark};

/// Something that was asked of a server. An unreadable fact is never evidence of a loss.
#[derive(Debug, Default)]
pub enum Fact<T> {
    /// The server has it.
    Known(T),
    /// The server does not have it, or the question does not apply.
    #[default]
    Absent,
    /// The server did not respond, or rejected the request.
    Unreadable(Fault),
}

impl<T> Fact<T> {
    /// Returns the value, if it is known.
    pub fn known(&self) -> Option<&T> {
        if let Self::Known(value) = self { Some(value) } else { None }
    }

    /// Returns why the fact could not be read, if that is so.
    pub fn fault(&self) -> Option<&Fault> {
        if let Self::Unreadable(fault) = self { Some(fault) } else { None }
    }

    /// Converts the fact back into the result of a query.
    ///
    /// # Errors
    ///
    /// The fact is unreadable.
    pub fn into_result(self) -> Result<Option<T>, Fault> {
        match self {
            Self::Known(value) => Ok(Some(value)),
            Self::Absent => Ok(None),
            Self::Unreadable(fault) => Err(fault),
        }
    }
}

impl<T> From<Result<Option<T>, Fault>> for Fact<T> {
    fn from(read: Result<Option<T>, Fault>) -> Self {
        read.map_or_else(Self::Unreadable, |value| value.map_or(Self::Absent, Self::Known))
    }
}

/// The facts about one relay, in the order in which they must be read. A running relay stores an event, then saves its
/// checkpoint, and then advances its slot, so another order would make its progress look like a loss.
#[derive(Debug, Default)]
pub struct Facts {
    /// The relay's configuration.
    pub settings: Settings,
    /// The fault of a backfill with a condition that was interrupted.
    pub backfill: Fact<Fault>,
    /// The relay's slot. Absent if the relay polls.
    pub slot: Fact<SlotFacts>,
    /// The [settings](Identity::publication) of the publication.
    pub publication: Fact<String>,
    /// The relay's checkpoint.
    pub checkpoint: Fact<Checkpoint>,
    /// The slot of the stream's relay, if the configured slot has no checkpoint and another one does.
    pub other_slot: Fact<String>,
    /// The stream's state when a dead letter was last published.
    pub dead_letter_mark: Fact<StreamMark>,
    /// Whether the store of dead letters has lost some.
    pub has_lost_dead_letters: Fact<bool>,
    /// The stream, sampled for its [last known state](Self::last_known_stream).
    pub stream: Fact<StreamSample>,
    /// The fault by which the journal reports that the stream lacks its newest events, although it has used their
    /// sequences.
    pub lost_end: Fact<Fault>,
    /// The events that are missing from the middle of the stream.
    pub holes: Fact<HoleFacts>,
    /// The server. It comes after the stream, so that its WAL reaches every position that was read before.
    pub server: Fact<ServerFacts>,
    /// Whether the database has no record of the stream's last event: the slot passes its commit without sending it or,
    /// with polling, the round that published it is not recorded.
    pub lacks_last_event: Fact<bool>,
    /// How the events that the stream has lost would come back.
    pub restoration: Fact<Restoration>,
}

impl Facts {
    /// Returns the position of the stream's last event.
    #[must_use]
    pub fn last_event(&self) -> Option<Position> {
        Some(self.stream.known()?.now.event?.position)
    }

    /// Returns what the stream must have, according to the checkpoint and the store of dead letters.
    #[must_use]
    pub fn last_known_stream(&self) -> Option<StreamMark> {
        let of_checkpoint = self.checkpoint.known().and_then(|checkpoint| checkpoint.stream.as_ref());
        StreamMark::latest(of_checkpoint, self.dead_letter_mark.known())
    }
}

/// The settings that a diagnosis depends on.
#[derive(Clone, Debug, Default)]
#[allow(clippy::struct_excessive_bools, reason = "they are independent settings")]
pub struct Settings {
    /// The name of the slot, and of the checkpoint.
    pub slot: String,
    /// The name of the stream.
    pub stream: String,
    /// The subjects to which the relay publishes, for messages.
    pub subjects: String,
    /// Whether the relay polls the tables, and has no slot.
    pub polls: bool,
    /// See [`Checkpoints::own_wal`](crate::Checkpoints::own_wal).
    pub own_wal: u64,
    /// See [`Checkpoints::in_database`](crate::Checkpoints::in_database).
    pub in_database: bool,
    /// Whether the stream is in the built-in NATS server, which is filled from the database at each start.
    pub has_own_broker: bool,
    /// Whether the relay may catch up after a lost slot.
    pub catches_up: bool,
}

/// A slot that exists.
#[derive(Debug, Default)]
pub struct SlotFacts {
    /// Its confirmed position; `None` while it is being created.
    pub confirmed: Option<Lsn>,
    /// The fault that says why PostgreSQL has invalidated it, if that has happened.
    pub invalidated: Option<Fault>,
}

/// A PostgreSQL server.
#[derive(Clone, Debug)]
pub struct ServerFacts {
    /// Its cluster and timeline.
    pub history: History,
    /// The end of its WAL; `None` on a standby, which may not have replayed everything yet.
    pub wal_end: Option<Lsn>,
    /// See [`Identity::switch_points`]. `None` if they were not read, which takes a replication connection.
    pub switch_points: Option<Vec<(u32, Lsn)>>,
}

impl ServerFacts {
    /// Returns the server's identity, if the facts are enough to judge a position of `history`.
    pub(super) fn identity_for(&self, history: History) -> Option<Identity> {
        let is_other_timeline = history.system_id == self.history.system_id && history != self.history;
        let switch_points = if is_other_timeline { self.switch_points.clone()? } else { Vec::new() };
        Some(Identity { switch_points, ..Identity::new(self.history, self.wal_end.unwrap_or(Lsn(u64::MAX))) })
    }
}

/// The holes of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HoleFacts {
    /// The sequence of the last missing event.
    pub last_sequence: u64,
    /// Whether the stream also has the messages of other publishers.
    pub is_in_shared_stream: bool,
}

/// How the events that a stream has lost would come back.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Restoration {
    /// Whether they get their old sequences.
    pub keeps_sequences: bool,
    /// Whether the stream is new and empty, so that it may be on the wrong server, or some messages cannot come back.
    pub needs_decision: bool,
    /// The recorded durable consumers that cannot be positioned, and so would receive acknowledged events again.
    pub unpositioned: Vec<String>,
    /// The same, if the events came from the tables instead.
    pub unpositioned_by_tables: Vec<String>,
}
