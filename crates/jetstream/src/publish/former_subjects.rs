//! Finds events that an earlier process stored but did not confirm, in case the relay's subjects have changed since.
//!
//! The checkpoint (the relay's saved progress) does not record the subjects. If the checkpoint's last event is stored
//! under a subject that the relay no longer uses, the subjects have certainly changed, and the rest of the stream is
//! read. Otherwise, on a stream with other subjects, some of them may have changed. Then only the messages near the
//! relay's last event (the tail) are read, because that is where a crash leaves unconfirmed events.

use waljet_event::{Position, SubjectSpace};
use waljet_fault::Fault;
use waljet_pipeline::{IdDigest, StreamMark};
use waljet_stream::stored_subjects;

use crate::connect::api::{JetStreamApi, StreamInfo};
use crate::options::StreamOptions;
use crate::publish::open::has_foreign_subjects;
use crate::publish::sink_state::JetStreamSink;
use crate::read::readback::{MAX_REORDERING, read_any_subject};
use crate::read::tail::{Tail, search};

impl JetStreamSink {
    /// Returns the digests of the events at or after `from` that are stored under former subjects. Only the first call
    /// reads them from the stream. `seen` is the stream's state according to the checkpoint.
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
    // Read to the stream's end if the subjects have certainly changed, a limited range if they may have, or nothing.
    let end = if checkpoint_message.is_some_and(|head| !subjects.covers(&head.subject)) {
        last
    } else if last > seen.last_sequence && (tail.other_publisher || has_foreign_subjects(info, space)) {
        last.min(seen.last_sequence.max(tail.sequence) + search::LIMIT)
    } else {
        return Ok(Vec::new());
    };
    // Start before the checkpoint's sequence, because events may be stored out of order.
    let start = seen.last_sequence.saturating_sub(MAX_REORDERING as u64).max(info.state.first_seq).max(1);
    read_any_subject(api, (stream, info), start..=end, from).await
}
