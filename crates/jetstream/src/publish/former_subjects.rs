//! Finds the events that an earlier process has stored and not confirmed, if the relay's subjects have changed since.
//!
//! The checkpoint does not record the subjects. If the event that it names is under a subject that is no longer the
//! relay's, they have certainly changed, and the rest of the stream is read. If the stream has other subjects, only
//! some may have changed. Then the messages near the relay's last event are read, because a crash leaves its
//! unconfirmed events there.

use waljet_event::{Position, SubjectSpace};
use waljet_fault::Fault;
use waljet_pipeline::{IdDigest, StreamMark};
use waljet_stream::places;

use crate::connect::api::{Api, StreamInfo};
use crate::options::StreamOptions;
use crate::publish::lane::JetStreamSink;
use crate::publish::open::shared;
use crate::read::readback::{DISORDER, read_any_subject};
use crate::read::tail::{Tail, search};

impl JetStreamSink {
    /// Returns the digests of such events at or past `from`. Only the first generation reads them from the stream.
    pub(super) async fn former_events(
        &mut self,
        api: &Api,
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

async fn read(
    api: &Api,
    StreamOptions { stream, subject_space: space, .. }: &StreamOptions,
    (info, tail): (&StreamInfo, &Tail),
    seen: &StreamMark,
    from: &Position,
) -> Result<Vec<(IdDigest, Position)>, Fault> {
    let Some(event) = seen.event else { return Ok(Vec::new()) };
    let named = api.head(stream, event.sequence).await.map_err(|error| error.fault("read back the stream", stream))?;
    let subjects = SubjectSpace::from(places(space, info.config.subject_transform.as_ref()));
    let last = info.state.last_seq;
    let end = if named.is_some_and(|named| !subjects.covers(&named.subject)) {
        last
    } else if last > seen.last_sequence && (tail.other_publisher || shared(info, space)) {
        last.min(seen.last_sequence.max(tail.sequence) + search::LIMIT)
    } else {
        return Ok(Vec::new());
    };
    let start = seen.last_sequence.saturating_sub(DISORDER as u64).max(info.state.first_seq).max(1);
    read_any_subject(api, (stream, info), start..=end, from).await
}
