//! The stream, as the journal and a refill need it.

use std::ops::{ControlFlow, RangeInclusive};

use futures_util::future::try_join_all;
use tokio::sync::watch;
use waljet_event::{Timestamp, headers};
use waljet_fault::Fault;
use waljet_pipeline::journal::upkeep::LISTED;
use waljet_pipeline::journal::{Call, Entry, JournaledStream, Messages, Origin, StreamState};
use waljet_stream::{Message, RefillNote, note_copies};

use crate::connect::api::{Api, ClusterInfo, StreamInfo, nanos};
use crate::connect::api_error::ApiError;
use crate::options::{NatsOptions, StreamOptions};
use crate::read::placed::places;
use crate::read::scan::{Head, Scan};
use crate::{Client, JetStreamSink, error, subject};

/// The most fillers that are in the stream at a time. A filler uses up a sequence, and is deleted at once.
const FILLERS: u64 = 64;

/// A stream that is accessed over the connection of its sink.
#[derive(Debug)]
pub struct StreamOfJournal {
    api: watch::Receiver<Option<Api>>,
    options: StreamOptions,
}

impl JetStreamSink {
    /// Returns its stream, for the journal. That works while the sink is connected.
    #[must_use]
    pub fn stream_of_journal(&self) -> StreamOfJournal {
        StreamOfJournal { api: self.shared_api.subscribe(), options: self.stream.clone() }
    }
}

impl StreamOfJournal {
    /// Accesses the stream over a client.
    #[must_use]
    pub fn on_client(client: &Client, nats: &NatsOptions, options: &StreamOptions) -> Self {
        let api = watch::channel(Some(Api::on_client(client, nats, nats.connect_timeout))).1;
        Self { api, options: options.clone() }
    }

    /// Returns whether the stream tells its readers that a relay can refill it.
    ///
    /// # Errors
    ///
    /// Any fault of the request.
    pub async fn has_note(&self) -> Result<bool, Fault> {
        Ok(self.api()?.state(self.name()).await?.note().is_some())
    }

    fn api(&self) -> Result<Api, Fault> {
        self.api.borrow().clone().ok_or_else(|| Fault::new(error::DISCONNECTED, "there is no connection to the server"))
    }

    fn name(&self) -> &str {
        &self.options.stream
    }

    fn failed(&self, what: &'static str) -> impl Fn(ApiError) -> Fault {
        move |error| error.fault(what, self.name())
    }

    /// Returns the filters for the subjects under which the stream stores this relay's events.
    fn own_subjects(&self, info: &StreamInfo) -> Vec<String> {
        places(&self.options.subject_space, info.config.subject_transform.as_ref())
    }

    /// Deletes fillers. The last one goes last, since the next refill looks only there for what an interruption has left.
    async fn delete_fillers(&self, api: &Api, sequences: &[u64]) -> Result<(), Fault> {
        let Some((last, others)) = sequences.split_last() else { return Ok(()) };
        let failed = self.failed("leave a sequence of the stream empty");
        try_join_all(others.iter().map(|sequence| api.delete_message(self.name(), *sequence)))
            .await
            .map_err(&failed)?;
        api.delete_message(self.name(), *last).await.map_err(failed)
    }

    async fn is_filler(&self, api: &Api, sequence: u64) -> Result<bool, Fault> {
        let found = api.head(self.name(), sequence).await.map_err(self.failed("read the end of the stream"))?;
        Ok(found.is_some_and(|head| Message::from(head).is_filler()))
    }
}

impl JournaledStream for StreamOfJournal {
    fn state(&self) -> Call<'_, StreamState> {
        Box::pin(async move {
            let api = self.api()?;
            let (info, server) = (api.state(self.name()).await?, api.server());
            let ClusterInfo { leader, leader_since } = info.cluster.clone().unwrap_or_default();
            let (config, state) = (&info.config, &info.state);
            let unsuitable = (!info.allows_journal()).then(|| match info.removes_consumed() {
                true => format!("the retention {}", config.retention),
                false => "a limit for each subject".to_owned(),
            });
            Ok(StreamState {
                name: self.name().to_owned(),
                created: info.created.clone(),
                history: info.history(),
                first: if state.messages == 0 { state.last_seq + 1 } else { state.first_seq },
                last: state.last_seq,
                deleted: state.num_deleted,
                max_age: Some(nanos(config.max_age)).filter(|age| !age.is_zero()),
                is_full: is_full(&info, server.max_payload as u64),
                servers: [server.server_id, leader.unwrap_or_default(), leader_since.unwrap_or_default()].join(" "),
                unsuitable,
            })
        })
    }

    fn messages(&self, range: RangeInclusive<u64>) -> Call<'_, Messages> {
        Box::pin(async move {
            let api = self.api()?;
            let info = api.state(self.name()).await?;
            let (own, mut found) = (self.own_subjects(&info), Messages::default());
            let mut take = |head: Head| {
                let message = Message::from(head);
                let row_time = message.headers.get(headers::ROW_TIME).and_then(headers::parse_commit_time);
                found.copies.extend(message.headers.get(headers::REPLAY).map(|_| message.position.sequence));
                found.events.extend(entry(&message, &own).map(|entry| (entry, row_time)));
                ControlFlow::Continue(())
            };
            Scan::of_all_subjects(&api, self.name(), &info).read_heads(range, &mut take).await?;
            Ok(found)
        })
    }

    fn entry_at(&self, sequence: u64) -> Call<'_, Option<Option<Entry>>> {
        Box::pin(async move {
            let api = self.api()?;
            let own = self.own_subjects(&api.state(self.name()).await?);
            let found = api.head(self.name(), sequence).await.map_err(self.failed("read a message of the stream"))?;
            Ok(found.map(Message::from).filter(|message| !message.is_filler()).map(|message| entry(&message, &own)))
        })
    }

    fn deleted(&self) -> Call<'_, Vec<RangeInclusive<u64>>> {
        Box::pin(async move {
            let (api, mut ranges) = (self.api()?, Vec::<RangeInclusive<u64>>::new());
            let info = api.state(self.name()).await?;
            if info.state.num_deleted <= LISTED {
                let mut listed =
                    api.removed(self.name()).await.map_err(self.failed("read which messages were removed"))?;
                listed.sort_unstable();
                return Ok(listed
                    .chunk_by(|one, next| one + 1 == *next)
                    .map(|run| run[0]..=run[run.len() - 1])
                    .collect());
            }
            let (mut next, last) = (info.state.first_seq, info.state.last_seq);
            let mut take = |head: Head| {
                let sequence = Message::from(head).position.sequence;
                ranges.push(std::mem::replace(&mut next, sequence + 1)..=sequence - 1);
                ranges.pop_if(|range| range.is_empty());
                ControlFlow::Continue(())
            };
            Scan::of_all_subjects(&api, self.name(), &info).read_heads(info.state.first_seq..=last, &mut take).await?;
            // A message that the stream has lost meanwhile was not deleted.
            let now = api.state(self.name()).await?;
            ranges.extend(
                (next <= last && now.created == info.created && now.state.last_seq >= last).then_some(next..=last),
            );
            Ok(ranges)
        })
    }

    fn begin_at(&self, sequence: u64) -> Call<'_, ()> {
        Box::pin(async move {
            // The server would take 1 for "all messages".
            let Some(last) = sequence.checked_sub(1).filter(|last| *last > 0) else { return Ok(()) };
            let api = self.api()?;
            // After a purge beyond its end, nats-server 2.9 refuses each expected sequence until it is restarted.
            if !api.has_metadata() {
                self.leave_empty(api.state(self.name()).await?.state.last_seq + 1..=last).await?;
            }
            api.purge(self.name(), "", Some(last)).await.map_err(self.failed("set the first sequence of the stream"))
        })
    }

    fn leave_empty(&self, range: RangeInclusive<u64>) -> Call<'_, ()> {
        Box::pin(async move {
            let (api, subject) = (self.api()?, self.options.subject_space.replace(['*', '>'], "_filler"));
            for first in range.clone().step_by(FILLERS as usize) {
                let sequences: Vec<u64> = (first..=*range.end().min(&(first + FILLERS - 1))).collect();
                for sequence in &sequences {
                    let stored = api.publish_filler(self.name(), &subject, *sequence).await;
                    stored.map_err(self.failed("leave a sequence of the stream empty"))?;
                }
                self.delete_fillers(&api, &sequences).await?;
            }
            Ok(())
        })
    }

    fn remove_fillers(&self) -> Call<'_, ()> {
        Box::pin(async move {
            let (api, mut fillers) = (self.api()?, Vec::new());
            let last = api.state(self.name()).await?.state.last_seq;
            if last == 0 || !self.is_filler(&api, last).await? {
                return Ok(());
            }
            for sequence in last.saturating_sub(FILLERS) + 1..=last {
                fillers.extend(self.is_filler(&api, sequence).await?.then_some(sequence));
            }
            self.delete_fillers(&api, &fillers).await
        })
    }

    fn announce_copies(&self, copies: Vec<RangeInclusive<u64>>) -> Call<'_, ()> {
        Box::pin(async move {
            let api = self.api()?;
            if !api.has_metadata() {
                return Ok(());
            }
            let noted = api.edit(self.name(), |settings| note_copies(&copies, settings)).await;
            noted.map_err(self.failed("note the copies of replays in the stream"))
        })
    }

    fn announce<'a>(&'a self, continues: Option<(&'a str, u64)>) -> Call<'a, ()> {
        Box::pin(async move {
            let note = continues.map(|(history, until)| RefillNote { history: Some(history.to_owned()), until });
            let noted = self.api()?.set_note(self.name(), Some(&note.unwrap_or_default())).await;
            noted.map_err(self.failed("change the note of the stream"))
        })
    }
}

/// Returns whether a limit of size or count may have removed the last message that is gone, of at most this size.
fn is_full(StreamInfo { config, state, .. }: &StreamInfo, largest: u64) -> bool {
    let reaches = |value: u64, limit: i64| limit > 0 && value >= limit.cast_unsigned();
    config.discard != "new"
        && (reaches(state.messages, config.max_msgs) || reaches(state.bytes + largest, config.max_bytes))
}

/// Describes a message, if it is an event of any relay. `own` are the subjects of this relay.
fn entry(message: &Message, own: &[String]) -> Option<Entry> {
    let header = |name| message.headers.get(name);
    if header(headers::REPLAY).is_some() {
        return None;
    }
    // The id of another relay's event must not find a row of this one.
    let is_own = own.iter().any(|filter| subject::covers(filter, &message.subject));
    Some(Entry {
        sequence: message.position.sequence,
        id: headers::decoded(header(headers::MSG_ID).filter(|_| is_own).unwrap_or_default()).as_ref().into(),
        position: header(headers::POSITION)?.parse().ok()?,
        commit_time: header(headers::COMMIT_TIME).and_then(headers::parse_commit_time).unwrap_or_default(),
        stored_at: Timestamp(message.position.stored_at),
        origin: Origin::of(header(headers::DEAD_LETTER)),
        shape: 0,
    })
}
