//! The evidence that a stream was recreated, or has lost its latest messages. The rule is [`StreamMark::check`].
//!
//! The relay saves a *mark* of the stream in its checkpoint, and compares the mark with the stream whenever it opens
//! the stream. Sequences alone do not show a loss, because new messages reuse the sequences of lost ones. So a mark
//! also has the stream's creation time, and the last acknowledged event with its sequence and its *position* in the
//! WAL. If that sequence now holds another message, the stream has lost the event.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use waljet_event::Position;
use waljet_fault::Remedy::CatchUp;
use waljet_fault::{Fault, hint};

use crate::error::STREAM_WENT_BACK;

/// The state of a stream at some time. It shows whether a stream was recreated or lost messages since then.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamMark {
    /// The name of the stream.
    pub stream: String,
    /// When it was created, as NATS writes it.
    pub created: String,
    /// A sequence that the stream had reached.
    pub last_sequence: u64,
    /// The last event that the stream acknowledged.
    pub event: Option<StoredEvent>,
}

/// An event with its sequence in the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredEvent {
    /// The sequence.
    pub sequence: u64,
    /// The position of the event, from the header of its message.
    pub position: Position,
}

/// What was read from a stream, to compare it with an earlier mark.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamSample {
    /// The state of the stream now.
    pub now: StreamMark,
    /// The message at the sequence that the earlier mark [names](StreamMark::event_to_verify): `Some` of its event
    /// position, or `Some(None)` if it has none. `None` if there is no such message. That proves no loss, because age,
    /// limits and consumers remove messages.
    pub found: Option<Option<Position>>,
    /// Whether the stream is known to have removed messages.
    pub has_removed: bool,
}

impl StreamMark {
    /// The pauses before a stream is read again while its known state [is ahead](Self::is_ahead_of).
    pub const PAUSES: [Duration; 10] = [Duration::from_millis(500); 10];

    /// Combines the mark in the relay's checkpoint with the one saved for [published](crate::DeadLetters::published)
    /// dead letters. Either may have been restored to an older state, and then the other one knows more.
    #[must_use]
    pub fn latest(checkpoint: Option<&Self>, published: Option<&Self>) -> Option<Self> {
        let Some(mut latest) = checkpoint.cloned() else { return published.cloned() };
        // Ignore a mark with another creation time that is not ahead of the checkpoint: it is from a replaced stream.
        let is_relevant = |mark: &&Self| {
            mark.stream == latest.stream
                && (mark.created == latest.created || mark.last_sequence > latest.last_sequence)
        };
        if let Some(published) = published.filter(is_relevant) {
            latest.learn(published);
        }
        Some(latest)
    }

    /// Merges in a later state of the same stream, or replaces this mark if `later` is of another stream.
    pub(crate) fn learn(&mut self, later: &Self) {
        if (&self.stream, &self.created) == (&later.stream, &later.created) {
            self.last_sequence = self.last_sequence.max(later.last_sequence);
            let sequence = |event: &Option<StoredEvent>| event.map(|event| event.sequence);
            if sequence(&later.event) > sequence(&self.event) {
                self.event = later.event;
            }
        } else {
            self.clone_from(later);
        }
    }

    /// Returns whether this mark is ahead of a stream with this creation time and last sequence. That proves no loss
    /// yet: a newly elected leader may not have applied its whole log.
    #[must_use]
    pub fn is_ahead_of(&self, created: &str, last_sequence: u64) -> bool {
        self.created == created && last_sequence < self.last_sequence
    }

    /// Returns whether this mark already covers `event`, which is in a stream with this creation time.
    #[must_use]
    pub fn includes(&self, created: &str, event: StoredEvent) -> bool {
        self.event == Some(event) || (self.created == created && event.sequence <= self.last_sequence)
    }

    /// Returns the event that must be looked up in the stream: this mark's last one, unless the stream still ends with
    /// it.
    #[must_use]
    pub fn event_to_verify(&self, now: &Self) -> Option<StoredEvent> {
        self.event.filter(|event| now.event != Some(*event))
    }
}

/// Creates the fault for a stream that lost acknowledged messages.
pub(crate) fn stream_went_back(message: String) -> Fault {
    Fault::new(STREAM_WENT_BACK, message)
        .hint(hint!("run {} to republish the lost events from the outbox table", CatchUp))
        .asking_for(CatchUp)
}

impl fmt::Display for StreamMark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.stream, self.created, self.last_sequence)?;
        self.event.map_or(Ok(()), |event| write!(f, " {event}"))
    }
}

impl FromStr for StreamMark {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let mut words = text.splitn(4, ' ');
        Ok(Self {
            stream: words.next().ok_or(())?.to_owned(),
            created: words.next().ok_or(())?.to_owned(),
            last_sequence: words.next().ok_or(())?.parse().map_err(drop)?,
            event: words.next().map(str::parse).transpose()?,
        })
    }
}

impl fmt::Display for StoredEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.sequence, self.position)
    }
}

impl FromStr for StoredEvent {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let (sequence, position) = text.split_once(' ').ok_or(())?;
        Ok(Self { sequence: sequence.parse().map_err(drop)?, position: position.parse().map_err(drop)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mark(text: &str) -> StreamMark {
        text.parse().unwrap()
    }

    #[test]
    fn a_mark_survives_printing_and_parsing() {
        for text in ["S 2026-01-01T00:00:00Z 9 7 7431:1:0/16B3748:12", "S 2026-01-01T00:00:00Z 9"] {
            assert_eq!(mark(text).to_string(), text);
        }
        assert!(["", "S then", "S then 9 7"].iter().all(|text| text.parse::<StreamMark>().is_err()));
    }

    #[test]
    fn published_dead_letters_count_where_the_checkpoint_does_not_know_them() {
        let latest = |published| StreamMark::latest(Some(&mark("S a 7 5 1:1:0/20:0")), Some(&mark(published))).unwrap();
        assert_eq!(latest("S a 9 9 1:1:0/10:0"), mark("S a 9 9 1:1:0/10:0"));
        // Another publisher wrote the last message.
        assert_eq!(latest("S a 6 6 1:1:0/10:0"), mark("S a 7 6 1:1:0/10:0"));
        for old in ["S a 3 3 1:1:0/10:0", "S b 7 7 1:1:0/10:0", "OTHER a 9 9 1:1:0/10:0"] {
            assert_eq!(latest(old), mark("S a 7 5 1:1:0/20:0"), "{old}");
        }
    }

    #[test]
    fn another_creation_time_is_a_loss_unless_all_events_have_expired() {
        let is_same = |now, has_removed| {
            mark("S a 7 7 1:1:0/20:0").check(&StreamSample { now: mark(now), found: None, has_removed }).is_ok()
        };
        assert!(is_same("S b 7", true) && is_same("S b 7 7 1:1:0/20:0", false));
        assert!(!is_same("S b 7", false) && !is_same("S b 8", true));
    }

    #[test]
    fn a_mark_covers_only_the_sequences_of_its_own_stream() {
        let known = mark("S a 7 5 1:1:0/20:0");
        assert!(known.is_ahead_of("a", 6) && !known.is_ahead_of("a", 7) && !known.is_ahead_of("b", 6));
        let includes = |created, sequence| known.includes(created, StoredEvent { sequence, ..known.event.unwrap() });
        assert!(includes("a", 7) && !includes("a", 8) && includes("b", 5) && !includes("b", 4));
        let latest = |published| StreamMark::latest(Some(&known), Some(&mark(published))).unwrap();
        assert_eq!([latest("S b 8"), latest("S a 7 5 1:1:0/30:0")], [mark("S b 8"), known.clone()]);
    }

    #[test]
    fn the_message_at_the_known_sequence_decides_whether_a_longer_stream_is_the_same() {
        let known = mark("S a 7 7 1:1:0/20:0");
        let is_same = |now, found| known.check(&StreamSample { now: mark(now), found, has_removed: true }).is_ok();
        assert!(is_same("S b 9", Some(known.event.map(|event| event.position))) && is_same("S a 9", None));
        assert!(!is_same("S a 7", Some(None)) && !is_same("S a 6", None) && !is_same("S b 7 6 1:1:0/10:0", None));
    }

    #[test]
    fn the_known_event_is_read_only_if_it_is_not_the_last_one() {
        let known = mark("S a 7 7 1:1:0/20:0");
        assert_eq!([known.event_to_verify(&known), known.event_to_verify(&mark("S a 9"))], [None, known.event]);
    }
}
