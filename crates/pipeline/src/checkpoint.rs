//! The checkpoint: a durable watermark below which all events are in the stream, together with the last known state of
//! the database and the stream. It survives a crash of the relay.
//!
//! A slot has no identity: one that was dropped and created again, or moved, looks like one that was confirmed up to
//! the same position. So each position is stored *before* it is reported to PostgreSQL, and a slot past the stored
//! position was moved by somebody else. That is a *gap*: events may be missing from the stream. See
//! `docs/contributing/decisions/0007`.

use std::future::{Future, ready};

use waljet_event::Timestamp;
use waljet_fault::Fault;

use crate::diagnosis::stored_gap::{Cause, StoredGap};
use crate::{Confirmed, LastCommit, StreamMark, Visible, pending_gap};

/// Up to which position all events are stored, and in which stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checkpoint {
    /// The position, with its history (cluster and timeline). No later position was ever reported to the slot.
    pub confirmed: Confirmed,
    /// The last transaction whose events are stored. It shows whether a database still has the history of the position.
    /// `None` if only the position is known: the checkpoint is restored [together with the
    /// database](Checkpoints::in_database), or an older relay has stored it without this field. After a recovery whose
    /// events came from the tables, it is no transaction.
    pub last_commit: Option<LastCommit>,
    /// The last known state of the stream; `None` if the relay has not read it yet.
    pub stream: Option<StreamMark>,
    /// The [low watermark](Self::watermark), as it is stored.
    pub low_watermark: Option<String>,
    /// All rows that are visible in this snapshot are stored; `None` if no snapshot was taken yet. If the slot is lost,
    /// a recovery has to check only the other rows.
    pub visible: Option<Visible>,
    /// The settings of the publication up to the position; `None` if they are not known yet.
    pub publication: Option<String>,
    /// A detected gap that no operator has accepted yet.
    pub gap: Option<StoredGap>,
    /// When the checkpoint was made.
    pub at: Timestamp,
}

/// The low watermark of a [`Checkpoint`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SavedWatermark {
    /// No event that the checkpoint does not confirm is stored at or before this sequence.
    pub sequence: u64,
    /// Whether its relay has stopped without sending any such event. The next one clears this before it sends.
    pub is_final: bool,
}

/// Ends the text of a [final](SavedWatermark::is_final) watermark.
const FINAL: &str = " final";

impl Checkpoint {
    /// Creates a checkpoint with only a position.
    #[must_use]
    pub fn new(confirmed: Confirmed, at: Timestamp) -> Self {
        Self {
            confirmed,
            last_commit: None,
            stream: None,
            low_watermark: None,
            visible: None,
            publication: None,
            gap: None,
            at,
        }
    }

    /// Returns the low watermark. It is void if the position or the stream was changed without it, as by a repair or by
    /// release 0.7.0.
    #[must_use]
    pub fn watermark(&self) -> Option<SavedWatermark> {
        let text = self.low_watermark.as_deref()?;
        let (sequence, checksum) = text.trim_end_matches(FINAL).split_once(' ')?;
        let watermark = SavedWatermark { sequence: sequence.parse().ok()?, is_final: text.ends_with(FINAL) };
        (self.checksum()? == checksum).then_some(watermark)
    }

    /// Sets the low watermark for the present position and stream.
    #[must_use]
    pub(crate) fn with_watermark(self, watermark: Option<SavedWatermark>) -> Self {
        let low_watermark = watermark.zip(self.checksum()).map(|(SavedWatermark { sequence, is_final }, checksum)| {
            format!("{sequence} {checksum}{}", if is_final { FINAL } else { "" })
        });
        Self { low_watermark, ..self }
    }

    /// Returns the FNV-1a hash of what a watermark depends on. The values themselves would make a save write more than
    /// [`Checkpoints::own_wal`].
    fn checksum(&self) -> Option<String> {
        let (Confirmed { history, lsn }, stream) = (self.confirmed, self.stream.as_ref()?);
        let text = format!("{history} {lsn} {} {} {}", stream.stream, stream.created, stream.last_sequence);
        let hash = text.bytes().fold(0x811c_9dc5, |hash: u32, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
        Some(format!("{hash:08x}"))
    }

    /// Returns whether it records a gap with this cause.
    #[must_use]
    pub fn has_gap(&self, cause: Cause) -> bool {
        self.gap.as_ref().is_some_and(|gap| gap.cause() == cause)
    }
}

/// Which stored checkpoints a save may replace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Replace {
    /// Only one that the new position [follows](Confirmed::follows). Any other stays, without an error: another relay
    /// of the same slot stored it. A checkpoint with a gap is not replaced by one without: that is an error.
    Earlier,
    /// Any checkpoint: an operator has confirmed this.
    Anything,
}

impl Replace {
    /// Returns whether `new` may replace `stored`.
    ///
    /// # Errors
    ///
    /// [`GAP_PENDING`](crate::error::GAP_PENDING): another relay has stored a gap since then, and nothing past it may
    /// be confirmed.
    pub fn permits(self, stored: &Checkpoint, new: &Checkpoint) -> Result<bool, Fault> {
        match (self, &stored.gap, &new.gap) {
            (Self::Anything, ..) => Ok(true),
            (Self::Earlier, Some(text), None) => Err(pending_gap(text)),
            (Self::Earlier, ..) => Ok(new.confirmed.follows(stored.confirmed)),
        }
    }
}

/// The store of the checkpoints.
///
/// # Contract
///
/// After [`save`](Self::save) returned `Ok`, the checkpoint survives a crash of the relay, and [`load`](Self::load)
/// returns it. A save that failed may have been stored nevertheless.
pub trait Checkpoints: Send + Sync {
    /// The kind of store: `postgres`, `nats` or `none`.
    fn name(&self) -> &'static str;

    /// How many bytes of WAL one save writes. The slot may be this far past the stored position without another save,
    /// because the WAL in between holds only the save itself. Otherwise, an idle relay would save again and again. The
    /// number is smaller than the WAL of one event.
    fn own_wal(&self) -> u64 {
        0
    }

    /// Whether the checkpoint is stored in the database that the events come from. Then it is restored together with
    /// that database, and always matches its rows.
    fn in_database(&self) -> bool {
        false
    }

    /// Returns when the database last started, if it may then have been restored together with this store. `None` also
    /// if another relay publishes to the same stream, because its events would look like lost ones.
    fn last_start(&self) -> impl Future<Output = Option<Timestamp>> + Send {
        ready(None)
    }

    /// Reads the checkpoint of the slot.
    ///
    /// # Errors
    ///
    /// [`Action::Halt`](waljet_fault::Action::Halt) if an operator must first create something or grant a privilege;
    /// [`Action::Retry`](waljet_fault::Action::Retry) for all other faults.
    ///
    /// # Cancel safety
    ///
    /// May be cancelled.
    fn load(&self) -> impl Future<Output = Result<Option<Checkpoint>, Fault>> + Send;

    /// Writes the checkpoint of the slot.
    ///
    /// # Errors
    ///
    /// As for [`load`](Self::load).
    ///
    /// # Cancel safety
    ///
    /// A cancelled call may or may not have written it.
    fn save(&self, checkpoint: &Checkpoint, replace: Replace) -> impl Future<Output = Result<(), Fault>> + Send;
}

/// A store that keeps nothing. With it, the relay cannot detect changes to the slot or the stream while it is stopped.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoCheckpoints;

/// The name of [`NoCheckpoints`].
pub(crate) const NONE: &str = "none";

impl Checkpoints for NoCheckpoints {
    fn name(&self) -> &'static str {
        NONE
    }

    fn load(&self) -> impl Future<Output = Result<Option<Checkpoint>, Fault>> + Send {
        ready(Ok(None))
    }

    fn save(&self, _: &Checkpoint, _: Replace) -> impl Future<Output = Result<(), Fault>> + Send {
        ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use waljet_event::{History, Lsn};

    use super::*;
    use crate::error::GAP_PENDING;

    #[test]
    fn a_later_position_and_a_gap_are_only_replaced_on_request() {
        let at = |lsn, gap: Option<&str>| {
            let confirmed = Confirmed { history: History { system_id: 1, timeline: 1 }, lsn: Lsn(lsn) };
            Checkpoint { gap: gap.map(StoredGap::from), ..Checkpoint::new(confirmed, Timestamp(0)) }
        };
        let permits = |stored, new| Replace::Earlier.permits(&stored, &new).map_err(|fault| fault.code);
        assert_eq!(permits(at(1, None), at(2, None)), Ok(true));
        assert_eq!(permits(at(1, None), at(1, Some("a"))), Ok(true));
        assert_eq!(permits(at(2, None), at(1, None)), Ok(false));
        assert_eq!(permits(at(1, Some("a")), at(2, None)), Err(GAP_PENDING));
        assert_eq!(permits(at(1, Some("a")), at(2, Some("b"))), Ok(true));
        assert!(Replace::Anything.permits(&at(2, Some("a")), &at(1, None)).is_ok_and(|permitted| permitted));
    }

    #[test]
    fn a_watermark_is_void_once_the_position_or_the_stream_has_changed_without_it() {
        let confirmed = Confirmed { history: History { system_id: 1, timeline: 1 }, lsn: Lsn(8) };
        let watermark = Some(SavedWatermark { sequence: 5, is_final: true });
        let saved = Checkpoint { stream: "S a 7".parse().ok(), ..Checkpoint::new(confirmed, Timestamp(0)) };
        let saved = saved.with_watermark(watermark);
        assert_eq!(Checkpoint { at: Timestamp(1), ..saved.clone() }.watermark(), watermark);
        assert_eq!(
            Checkpoint { confirmed: Confirmed { lsn: Lsn(16), ..confirmed }, ..saved.clone() }.watermark(),
            None
        );
        for stream in ["S a 8", "S b 7", "OTHER a 7", ""] {
            assert_eq!(Checkpoint { stream: stream.parse().ok(), ..saved.clone() }.watermark(), None, "{stream}");
        }
    }

    #[test]
    fn the_last_commit_survives_printing_and_parsing() {
        let commit = LastCommit { lsn: Lsn(0x16B_3748), at: Timestamp(-5) };
        assert_eq!(commit.to_string().parse(), Ok(commit));
        assert!("0/1".parse::<LastCommit>().is_err());
    }
}
