//! Reads and writes the note that tells a stream's readers that lost messages will be restored.
//!
//! A *note* is a named text in the stream's metadata or, on older servers, in its description. In a *refill*, a relay
//! republishes lost messages at their original sequences. It takes them from its *journal*, a record in PostgreSQL of
//! the event at each sequence. `waljet init` writes the note if the relay keeps a journal. A reader that finds messages
//! missing then knows that it can wait for the refill, even if it has no access to the relay's database.
//!
//! The note's text is `on`, or `continues <history> <until>` for a stream that replaces a lost one.

use serde_json::Value;
use waljet_event::headers::{COMMIT_TIME, FIRST_STORED, parse_commit_time};

use crate::{Message, note};

const NAME: &str = "waljet.journal";

/// The note on a stream that a relay can refill.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RefillNote {
    /// If the stream replaces a lost one: the creation time of the original stream, in the format of NATS. Readers use
    /// it as this stream's creation time.
    pub history: Option<String>,
    /// The sequence that the refill of a replacement stream must reach to be complete.
    pub until: u64,
}

impl RefillNote {
    /// Finds the note in the `metadata` and the `description` of a stream.
    #[must_use]
    pub fn find(metadata: &Value, description: &str) -> Option<Self> {
        // Skip the first word, which is `on` or `continues`.
        let mut words = note::find(NAME, metadata, description)?.split(' ').skip(1);
        let history = words.next().map(str::to_owned);
        Some(Self { history, until: words.next().and_then(|until| until.parse().ok()).unwrap_or(0) })
    }

    /// Writes the note into the settings of a stream, or removes it. All other settings stay.
    pub fn set(note: Option<&Self>, settings: &mut Value, has_metadata: bool) {
        let text = note.map(|Self { history, until }| match history {
            Some(history) => format!("continues {history} {until}"),
            None => "on".to_owned(),
        });
        note::set(NAME, text, settings, has_metadata);
    }
}

/// Returns whether a refill has stored `message`. A filler is the placeholder for an event that could not be restored.
pub(crate) fn is_refilled(message: &Message) -> bool {
    message.is_filler() || message.headers.get(FIRST_STORED).is_some()
}

/// Returns whether `message` may be a restored version of a message that the stream had before `time`.
///
/// A refill marks its messages with a header. But the journal lags by about a second, so it lacks the last events
/// before the loss. The relay publishes those events again without the header, and only their commit time shows that
/// they are old.
pub(crate) fn may_be_older_than(message: &Message, time: i64) -> bool {
    // Only a relay's events have a fingerprint. The commit time in any other message is ignored.
    let committed = message.headers.get(COMMIT_TIME).filter(|_| message.position.fingerprint != 0);
    is_refilled(message) || committed.and_then(parse_commit_time).is_some_and(|committed| committed.0 <= time)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn found(settings: &Value) -> Option<RefillNote> {
        RefillNote::find(&settings["metadata"], settings["description"].as_str().unwrap_or_default())
    }

    #[test]
    fn a_note_is_found_again_and_changes_nothing_that_a_user_has_written() {
        let continues = RefillNote { history: Some("2026-01-01T00:00:00.5Z".to_owned()), until: 70 };
        for has_metadata in [false, true] {
            let users = json!({ "description": "Events [all of them]", "metadata": { "team": "shop" } });
            let mut settings = users.clone();
            for note in [Some(&continues), Some(&RefillNote::default()), None] {
                RefillNote::set(note, &mut settings, has_metadata);
                assert_eq!(found(&settings).as_ref(), note, "{settings}");
            }
            assert_eq!(settings, users);
        }
    }
}
