//! Prevents duplicates when the relay restarts with other subjects than it had before.
//!
//! After a crash, PostgreSQL sends again the events that the relay had stored but not yet confirmed. The relay normally
//! finds them by reading its own subjects in the stream, but that misses those stored under *former* subjects. The
//! checkpoint (the relay's saved progress) does not record the subjects, so this module infers a change:
//!
//! - If the checkpoint's last event is stored under a subject that the relay no longer uses, the subjects have
//!   certainly changed. The rest of the stream is read.
//! - Otherwise, if the stream has other subjects or publishers, some subjects may have changed. Only the messages near
//!   the relay's last event (the *tail*) are read, because that is where a crash leaves unconfirmed events.

use std::ops::ControlFlow;

use waljet_event::{Position, SubjectSpace};
use waljet_fault::Fault;
use waljet_pipeline::read_back::{FOREIGN_SEARCH_LIMIT, MAX_IDS, MAX_REORDERING, StoredHeaders};
use waljet_pipeline::{IdDigest, StreamMark};
use waljet_stream::stored_subjects;

use crate::connect::api::{JetStreamApi, StreamInfo};
use crate::options::StreamOptions;
use crate::publish::sink_state::JetStreamSink;
use crate::read::scan::HeaderScan;
use crate::read::tail::Tail;
use crate::sharing;

impl JetStreamSink {
    /// Returns the id digests of the events at or after the WAL position `from` that are stored under former subjects.
    /// Only the first call reads them from the stream. `seen` is the stream's state according to the checkpoint.
    pub(super) async fn former_events(
        &mut self,
        api: &JetStreamApi,
        (info, tail): (&StreamInfo, &Tail),
        seen: Option<&StreamMark>,
        from: &Position,
    ) -> Result<Vec<IdDigest>, Fault> {
        let mut events = match (self.former_events.take(), seen) {
            (Some(events), _) => events,
            (None, Some(seen)) => read(api, &self.stream, (info, tail), seen, from).await?,
            (None, None) => Vec::new(),
        };
        events.retain(|(_, position)| from.at_or_before(position));
        Ok(self.former_events.insert(events).iter().map(|(id, _)| *id).collect())
    }
}

/// Reads the events at or after `from` under all subjects, if the relay's subjects may have changed.
async fn read(
    api: &JetStreamApi,
    StreamOptions { stream, subject_space: space, .. }: &StreamOptions,
    (info, tail): (&StreamInfo, &Tail),
    seen: &StreamMark,
    from: &Position,
) -> Result<Vec<(IdDigest, Position)>, Fault> {
    let Some(event) = seen.event else { return Ok(Vec::new()) };
    let checkpoint_message =
        api.head(stream, event.sequence).await.map_err(|error| error.fault("read back the stream", stream))?;
    let subjects = SubjectSpace::from(stored_subjects(space, info.config.subject_transform.as_ref()));
    let last = info.state.last_seq;
    let have_subjects_changed = checkpoint_message.is_some_and(|head| !subjects.covers(&head.subject));
    let has_grown_since_checkpoint = last > seen.last_sequence;
    let end = if have_subjects_changed {
        last
    } else if has_grown_since_checkpoint && (tail.other_publisher || sharing::of(info, space).has_foreign_subjects) {
        let last_known_event = seen.last_sequence.max(tail.sequence);
        last.min(last_known_event + FOREIGN_SEARCH_LIMIT)
    } else {
        return Ok(Vec::new());
    };
    // Start before the checkpoint's sequence, because events may be stored out of order.
    let start = seen.last_sequence.saturating_sub(MAX_REORDERING as u64).max(info.state.first_seq).max(1);
    // Each digest includes the transaction, so only a relay whose ids collide within one transaction could match.
    let mut found = Vec::new();
    let mut on_message = |message: &StoredHeaders| {
        let position = message.position.filter(|position| from.at_or_before(position));
        found.extend(message.id.zip(position).map(|(id, position)| (id.at(position.commit_lsn), position)));
        if found.len() < MAX_IDS { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    };
    HeaderScan::of_all_subjects(api, stream, info).read(start..=end, &mut on_message).await?;
    Ok(found)
}
