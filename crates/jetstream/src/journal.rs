//! Implements [`JournaledStream`]: the stream operations that the journal and a refill need.
//!
//! The journal, kept in PostgreSQL, records which event is stored at which sequence. If NATS loses messages, a refill
//! publishes the same events again at their original sequences. A sequence whose event cannot be restored is skipped
//! with a *filler*: an empty placeholder message that is deleted immediately.
//!
//! Readers learn about refills from *notes*, which the relay writes into the stream's metadata or description. It
//! changes only a stream that already has its note. Any other stream may be declared by a service.

mod purge;

use std::ops::{ControlFlow, RangeInclusive};
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::future::try_join_all;
use serde_json::{Map, Value};
use tokio::sync::watch;
use waljet_event::{Timestamp, headers};
use waljet_fault::{Fault, shell_word};
use waljet_pipeline::Sharing;
use waljet_pipeline::error::REFILL;
use waljet_pipeline::journal::{
    Call, Copies, EntryOrigin, JournalEntry, JournaledStream, LISTED, Messages, StreamState,
};
use waljet_stream::{Message, RefillNote, note_copies, stored_subjects};

use crate::connect::api::{ClusterInfo, JetStreamApi, StreamInfo, nanos};
use crate::connect::api_error::ApiError;
use crate::connect::client::{ApiConnection, Reconnect};
use crate::options::{NatsOptions, StreamOptions};
use crate::publish::barrier::check_accepts;
use crate::read::durable::ConsumerInfo;
use crate::read::scan::{HeaderScan, ScannedMessage};
use crate::setup::edits;
use crate::setup::provision::planned;
use crate::{Client, JetStreamSink, error, sharing, subject};

/// The maximum number of fillers in the stream at any time.
const MAX_FILLERS: u64 = 64;

/// For how many microseconds a message may remain unsynced, and so be lost in a power failure. NATS syncs every two
/// minutes.
const MAX_UNSYNCED_MICROS: i64 = 300_000_000;
/// The distance between two probes for damaged data. NATS notices a damaged block file only when it opens it, so
/// `verified_state` reads one message per this many bytes, which touches every file. Only a small stream has smaller
/// files, each of which holds a quarter of the stream.
const BYTES_BETWEEN_PROBES: u64 = 1 << 20;
/// The maximum number of such probes in one check.
const MAX_PROBES: usize = 256;

/// The stream that a journal describes, usually accessed over the connection of the sink (the relay's publisher).
#[derive(Debug)]
pub struct StreamOfJournal {
    /// The current connection; `None` while the sink is disconnected.
    api: watch::Receiver<Option<JetStreamApi>>,
    options: StreamOptions,
    /// How many requests for the stream's state have failed.
    failures: AtomicU64,
    /// Whether waljet runs the server, and so may change any setting.
    is_built_in: bool,
}

impl JetStreamSink {
    /// Returns the journal's handle to the sink's stream. The handle works while the sink is connected.
    #[must_use]
    pub fn stream_of_journal(&self) -> StreamOfJournal {
        StreamOfJournal {
            api: self.shared_api.subscribe(),
            options: self.stream.clone(),
            failures: AtomicU64::new(0),
            is_built_in: false,
        }
    }
}

impl StreamOfJournal {
    /// Accesses the stream over a client.
    #[must_use]
    pub fn on_client(client: &Client, nats: &NatsOptions, options: &StreamOptions) -> Self {
        let api = watch::channel(Some(JetStreamApi::on_client(client, nats, nats.connect_timeout))).1;
        Self { api, options: options.clone(), failures: AtomicU64::new(0), is_built_in: false }
    }

    /// Accesses the stream over a new connection, on which a denied request fails at once and names the permission.
    ///
    /// # Errors
    ///
    /// The connection failed.
    pub async fn connect(nats: &NatsOptions, options: &StreamOptions) -> Result<Self, Fault> {
        let connection = Box::pin(ApiConnection::open(nats, &[], Reconnect::Once)).await?;
        let api = watch::channel(Some(JetStreamApi::new(&connection, nats, nats.connect_timeout))).1;
        Ok(Self { api, options: options.clone(), failures: AtomicU64::new(0), is_built_in: false })
    }

    /// Marks the stream as being in the built-in server of `waljet serve`.
    #[must_use]
    pub fn of_built_in_server(self) -> Self {
        Self { is_built_in: true, ..self }
    }

    /// Returns whether waljet has created the stream, and so may change its settings.
    ///
    /// # Errors
    ///
    /// A request failed.
    pub async fn is_own(&self) -> Result<bool, Fault> {
        Ok(self.owns(&self.api()?.state(self.name()).await?))
    }

    fn owns(&self, info: &StreamInfo) -> bool {
        self.is_built_in || self.options.notes && info.is_own()
    }

    /// After a refill, restores the lost stream's [settings](StreamState::settings) that would have blocked the refill,
    /// such as `deny_delete`.
    ///
    /// # Errors
    ///
    /// The user may not update the stream, the stream is not waljet's own, or a request failed.
    pub async fn finish_settings(&self, lost: &Map<String, Value>) -> Result<(), Fault> {
        let mut deferred = edits::after_refill(lost);
        if deferred.is_empty() {
            return Ok(());
        }
        // The service may have created the new stream with all of them.
        let (info, present) = self.api()?.state_and_settings(self.name()).await?;
        deferred.retain(|name, value| present[name] != *value);
        if deferred.is_empty() {
            return Ok(());
        }
        let hint =
            format!("set them with nats stream edit {}: {}", shell_word(self.name()), Value::from(deferred.clone()));
        if !self.owns(&info) {
            let what = format!(
                "the stream was recreated after a loss, but some of the settings of stream {:?} were not restored, \
                 because the relay edits only a stream that has its note",
                self.name()
            );
            return Err(Fault::new(REFILL, what).hint(hint));
        }
        let add = |settings: &mut Value| deferred.into_iter().for_each(|(name, value)| settings[name] = value);
        let edited = self.api()?.on_new_connection().await.edit(self.name(), add).await;
        edited.map_err(|error| error.fault("restore the stream's previous settings", self.name()).hint(hint))
    }

    /// Returns a string that changes whenever the stream's leader changes or restarts. Where possible, all connections
    /// get the same string.
    fn servers(&self, api: &JetStreamApi, info: &StreamInfo) -> String {
        let server = api.server();
        let ClusterInfo { leader, leader_since, .. } = info.cluster.clone().unwrap_or_default();
        let is_leader = !api.requests().is_remote() && leader.as_ref().is_none_or(|name| *name == server.server_name);
        let leader = leader.unwrap_or_default();
        match leader_since {
            Some(since) => format!("{leader} since {since}"),
            None if is_leader => server.server_id,
            // The leader's start time is unknown. Only an unbroken series of responses on one connection shows that it
            // has not restarted, so the string includes the connection and the number of failed requests.
            None => {
                let failures = self.failures.load(Ordering::Relaxed);
                format!("{leader} behind {} {} {failures}", server.server_id, server.client_id)
            }
        }
    }

    fn api(&self) -> Result<JetStreamApi, Fault> {
        self.api.borrow().clone().ok_or_else(|| Fault::new(error::DISCONNECTED, "there is no connection to the server"))
    }

    fn name(&self) -> &str {
        &self.options.stream
    }

    /// Returns a converter from an API error to the fault "could not `what`".
    fn failed(&self, what: &'static str) -> impl Fn(ApiError) -> Fault {
        move |error| error.fault(what, self.name())
    }

    /// Returns the filters for the subjects under which the stream stores this relay's events.
    fn own_subjects(&self, info: &StreamInfo) -> Vec<String> {
        stored_subjects(&self.options.subject_space, info.config.subject_transform.as_ref())
    }

    /// Returns what the stream's settings show about other publishers. The built-in server has none.
    fn sharing(&self, info: &StreamInfo) -> Sharing {
        if self.is_built_in { Sharing::default() } else { sharing::of(info, &self.options.subject_space) }
    }

    /// Deletes fillers, and the one with the highest sequence after all others. If this is interrupted, the stream
    /// still ends with a filler, which is how `remove_fillers` notices leftovers.
    async fn delete_fillers(&self, api: &JetStreamApi, sequences: &[u64]) -> Result<(), Fault> {
        let Some((last, others)) = sequences.split_last() else { return Ok(()) };
        let failed = self.failed("skip the sequence of an event that cannot be restored");
        try_join_all(others.iter().map(|sequence| api.delete_message(self.name(), *sequence)))
            .await
            .map_err(&failed)?;
        api.delete_message(self.name(), *last).await.map_err(failed)
    }

    async fn is_filler(&self, api: &JetStreamApi, sequence: u64) -> Result<bool, Fault> {
        let found = api.head(self.name(), sequence).await.map_err(self.failed("read the end of the stream"))?;
        Ok(found.is_some_and(|head| Message::from(head).is_filler()))
    }
}

impl JournaledStream for StreamOfJournal {
    fn state(&self) -> Call<'_, StreamState> {
        Box::pin(async move {
            let api = self.api()?;
            let read = api.state_and_settings(self.name()).await;
            let (info, settings) = read.inspect_err(|_| _ = self.failures.fetch_add(1, Ordering::Relaxed))?;
            let (config, state) = (&info.config, &info.state);
            let unsuitable = (!info.allows_journal()).then(|| match info.removes_consumed() {
                true => format!("the retention {}", config.retention),
                false => "a limit for each subject".to_owned(),
            });
            let accepts_events = check_accepts(&info, self.name(), &self.options.subject_space).is_ok();
            let find_edits = if self.owns(&info) { edits::of } else { edits::of_service };
            Ok(StreamState {
                name: self.name().to_owned(),
                created: info.created.clone(),
                history: info.history(),
                first: if state.messages == 0 { state.last_seq + 1 } else { state.first_seq },
                last: state.last_seq,
                deleted: state.num_deleted,
                bytes: state.bytes,
                max_age: Some(nanos(config.max_age)).filter(|age| !age.is_zero()),
                max_bytes: u64::try_from(config.max_bytes).ok().filter(|limit| *limit > 0),
                is_full: is_full(&info, api.server().max_payload as u64),
                servers: self.servers(&api, &info),
                settings: accepts_events.then(|| find_edits(settings, &planned(&api, &self.options))),
                unsuitable,
                removes_consumed: info.removes_consumed(),
                sharing: self.sharing(&info),
            })
        })
    }

    fn verified_state(&self) -> Call<'_, StreamState> {
        Box::pin(async move {
            let api = self.api()?;
            let StreamInfo { state, config, .. } = api.state(self.name()).await?;
            // A replicated stream is not probed: that would delay a leader change, and one power failure does not hit
            // several servers.
            let probes = if config.num_replicas > 1 || state.messages == 0 { 0 } else { MAX_PROBES };
            // One probe per `BYTES_BETWEEN_PROBES`, and at least 8 in a small stream. They go from the newest message
            // backwards, until a message is old enough to have been synced.
            let probes_for_whole_stream = (state.bytes / BYTES_BETWEEN_PROBES).max(8);
            let step = (state.messages / probes_for_whole_stream).max(1) as usize;
            let newest_first = (state.first_seq..=state.last_seq).rev().step_by(step).chain([state.first_seq]);
            let mut newest = None;
            for sequence in newest_first.take(probes) {
                let found = match api.head(self.name(), sequence).await {
                    // Even an error response means that the server has opened the file.
                    Err(ApiError::Broker { .. }) => None,
                    found => found.map_err(self.failed("read the end of the stream"))?,
                };
                let Some(found) = found else { continue };
                let written_at = headers::parse_commit_time(&found.time).unwrap_or_default();
                // Stop at a message that is so much older than the newest one that it must have been synced. For the
                // newest, use its original storage time: a refill may have stored it long after the power failure.
                let newest_stored_at = *newest.get_or_insert(Message::from(found).position.stored_at);
                if written_at.0 < newest_stored_at - MAX_UNSYNCED_MICROS {
                    break;
                }
            }
            self.state().await
        })
    }

    fn messages(&self, range: RangeInclusive<u64>) -> Call<'_, Messages> {
        Box::pin(async move {
            let api = self.api()?;
            let info = api.state(self.name()).await?;
            let (own, mut found) = (self.own_subjects(&info), Messages::default());
            let mut take = |head: ScannedMessage| {
                let message = Message::from(head);
                let row_time = message.headers.get(headers::ROW_TIME).and_then(headers::parse_commit_time);
                // Sanitize the replay's name: any publisher can set this header, and the database's encoding may not be
                // able to store every character.
                let replay =
                    message.headers.get(headers::REPLAY).map(|name| name.replace(|c: char| !c.is_ascii_graphic(), "_"));
                found.copies.extend(replay.map(|name| (message.position.sequence, name)));
                found.events.extend(entry(&message, &own).map(|entry| (entry, row_time)));
                ControlFlow::Continue(())
            };
            HeaderScan::of_all_subjects(&api, self.name(), &info).read_heads(range, &mut take).await?;
            Ok(found)
        })
    }

    /// Returns `None` if the sequence is empty or has a filler, and `Some(None)` if its message is not an event.
    fn entry_at(&self, sequence: u64) -> Call<'_, Option<Option<JournalEntry>>> {
        Box::pin(async move {
            let api = self.api()?;
            let own = self.own_subjects(&api.state(self.name()).await?);
            let found = api.head(self.name(), sequence).await.map_err(self.failed("read a message of the stream"))?;
            Ok(found.map(Message::from).filter(|message| !message.is_filler()).map(|message| entry(&message, &own)))
        })
    }

    fn deleted(&self) -> Call<'_, Vec<RangeInclusive<u64>>> {
        self.deleted_from(1)
    }

    fn deleted_from(&self, first: u64) -> Call<'_, Vec<RangeInclusive<u64>>> {
        Box::pin(async move {
            let (api, mut ranges) = (self.api()?, Vec::<RangeInclusive<u64>>::new());
            let info = api.state(self.name()).await?;
            if info.state.num_deleted <= LISTED {
                let mut listed =
                    api.removed(self.name()).await.map_err(self.failed("read which messages were removed"))?;
                listed.sort_unstable();
                // Use the list only if it is complete: nats-server 2.9 counts the messages of a damaged file as
                // deleted, but does not list them.
                if listed.len() as u64 >= info.state.num_deleted.min(api.state(self.name()).await?.state.num_deleted) {
                    return Ok(listed
                        .chunk_by(|one, next| one + 1 == *next)
                        .map(|run| run[0]..=run[run.len() - 1])
                        .collect());
                }
            }
            // Without a complete list, scan the headers: each jump in the sequences is a deleted range.
            let (first, last) = (first.max(info.state.first_seq), info.state.last_seq);
            let mut next = first;
            let mut take = |head: ScannedMessage| {
                let sequence = Message::from(head).position.sequence;
                if next < sequence {
                    ranges.push(next..=sequence - 1);
                }
                next = sequence + 1;
                ControlFlow::Continue(())
            };
            HeaderScan::of_all_subjects(&api, self.name(), &info).read_heads(first..=last, &mut take).await?;
            // The sequences after the last message read count as deleted only if the stream still reaches that far.
            // Otherwise NATS has lost them during the scan.
            let now = api.state(self.name()).await?;
            if next <= last && now.created == info.created && now.state.last_seq >= last {
                ranges.push(next..=last);
            }
            Ok(ranges)
        })
    }

    fn consumers_before(&self, sequence: u64) -> Call<'_, Vec<(Timestamp, String)>> {
        Box::pin(async move {
            let listed = self.api()?.consumers::<ConsumerInfo>(self.name()).await;
            let listed = listed.map_err(self.failed("list the consumers"))?;
            Ok(listed.into_iter().filter_map(|consumer| consumer.asking_before(sequence)).collect())
        })
    }

    fn begin_at(&self, sequence: u64) -> Call<'_, ()> {
        Box::pin(async move {
            // The server interprets a purge up to sequence 1 as "purge everything".
            let Some(last) = sequence.checked_sub(1).filter(|last| *last > 0) else { return Ok(()) };
            let api = self.api()?;
            // Only a purge of all subjects moves the first sequence. On a shared stream, that could remove a message
            // that another publisher has just stored, so the sequences are used up with fillers instead.
            if !self.is_built_in {
                let info = api.state(self.name()).await?;
                if self.sharing(&info).stores_foreign_messages {
                    return self.leave_empty(info.state.last_seq + 1..=last).await;
                }
            }
            // After a purge beyond the stream's end, nats-server 2.9 (the only version without metadata) rejects every
            // message with an expected sequence until it is restarted. So advance the stream's end first.
            if !api.has_metadata() {
                let unused = api.state(self.name()).await?.state.last_seq + 1..=last;
                if self.is_built_in && !unused.is_empty() {
                    // In a task, so that a cancelled call cannot leave the stream with the wrong settings.
                    let skipped = tokio::spawn(skip_sequences(api, self.options.clone(), unused)).await;
                    let ended = |cause| {
                        Fault::new(error::DISCONNECTED, "could not set the first sequence of the stream").cause(cause)
                    };
                    return skipped.map_err(ended)?.map_err(self.failed("set the first sequence of the stream"));
                }
                self.leave_empty(unused).await?;
            }
            api.purge(self.name(), "", Some(last)).await.map_err(self.failed("set the first sequence of the stream"))
        })
    }

    fn leave_empty(&self, range: RangeInclusive<u64>) -> Call<'_, ()> {
        Box::pin(async move {
            let (api, subject) = (self.api()?, filler_subject(&self.options));
            for first in range.clone().step_by(MAX_FILLERS as usize) {
                let sequences: Vec<u64> = (first..=*range.end().min(&(first + MAX_FILLERS - 1))).collect();
                for sequence in &sequences {
                    let stored = api.publish_filler(self.name(), &subject, *sequence).await;
                    stored.map_err(self.failed("skip the sequence of an event that cannot be restored"))?;
                }
                self.delete_fillers(&api, &sequences).await?;
            }
            Ok(())
        })
    }

    fn copy_to_end(&self, sequence: u64) -> Call<'_, Option<u64>> {
        Box::pin(async move {
            let api = self.api()?;
            let config = api.state(self.name()).await?.config;
            // The stored subject of a transformed message is not one to which it could be published.
            if config.deny_delete || config.subject_transform.is_some() {
                return Ok(None);
            }
            api.publish_again(self.name(), sequence).await.map_err(self.failed("move an event behind its predecessors"))
        })
    }

    fn remove_fillers(&self) -> Call<'_, ()> {
        Box::pin(async move {
            let (api, mut fillers) = (self.api()?, Vec::new());
            let last = api.state(self.name()).await?.state.last_seq;
            if last == 0 || !self.is_filler(&api, last).await? {
                return Ok(());
            }
            for sequence in last.saturating_sub(MAX_FILLERS) + 1..=last {
                if self.is_filler(&api, sequence).await? {
                    fillers.push(sequence);
                }
            }
            self.delete_fillers(&api, &fillers).await
        })
    }

    fn announce_copies<'a>(&'a self, copies: &'a Copies) -> Call<'a, ()> {
        Box::pin(async move {
            let api = self.api()?;
            let note = |settings: &mut Value| note_copies(copies, settings, api.has_metadata());
            // Update the stream only if the note would change. `waljet init` has usually written it already, and the
            // user may lack the permission for updates.
            let (info, present) = api.state_and_settings(self.name()).await?;
            let mut wanted = present.clone();
            note(&mut wanted);
            if wanted == present || !self.owns(&info) {
                return Ok(());
            }
            let noted = api.on_new_connection().await.edit(self.name(), note).await;
            noted.map_err(self.failed("record the sequences of replayed events in the stream's settings"))
        })
    }

    fn announce<'a>(&'a self, continues: Option<(&'a str, u64)>) -> Call<'a, ()> {
        Box::pin(async move {
            if !self.is_own().await? {
                return Ok(());
            }
            let note = continues.map(|(history, until)| RefillNote { history: Some(history.to_owned()), until });
            let api = self.api()?;
            let change = |settings: &mut Value| {
                RefillNote::set(Some(&note.unwrap_or_default()), settings, api.has_metadata());
                // This call with no copies removes the note that lists the sequences of replay copies.
                note_copies(&Copies::new(), settings, api.has_metadata());
            };
            let noted = api.edit(self.name(), change).await;
            noted.map_err(self.failed("update the waljet.journal note in the stream's settings"))
        })
    }
}

/// Returns a subject for fillers that the stream captures. If a filter has a wildcard, the subject is one that no event
/// uses.
fn filler_subject(options: &StreamOptions) -> String {
    let filter = options.subject_space.filters().iter().max_by_key(|filter| filter.contains(['*', '>']));
    filter.map(|filter| filter.replace(['*', '>'], "_filler")).unwrap_or_default()
}

/// Empties a stream on nats-server 2.9, and skips the `unused` sequences without publishing a filler for each. This
/// relies on that version reloading the last sequence from its store after the store has rejected a message.
async fn skip_sequences(
    api: JetStreamApi,
    options: StreamOptions,
    unused: RangeInclusive<u64>,
) -> Result<(), ApiError> {
    let (name, planned) = (&options.stream, planned(&api, &options));
    api.purge(name, "", Some(*unused.end())).await?;
    // Provoke that rejection: make the stream full, publish to it, and then restore its settings.
    api.edit(name, |settings| (settings["max_bytes"], settings["discard"]) = (1.into(), "new".into())).await?;
    let _refused = api.publish_filler(name, &filler_subject(&options), *unused.start()).await;
    api.edit(name, |settings| ["max_bytes", "discard"].into_iter().for_each(|key| settings[key] = planned[key].clone()))
        .await
}

/// Returns whether `max_msgs` or `max_bytes` may have caused the most recent removal of a message of up to `largest`
/// bytes.
fn is_full(StreamInfo { config, state, .. }: &StreamInfo, largest: u64) -> bool {
    let reaches = |value: u64, limit: i64| limit > 0 && value >= limit.cast_unsigned();
    config.discard != "new"
        && state.messages > 0
        && (reaches(state.messages, config.max_msgs) || reaches(state.bytes + largest, config.max_bytes))
}

/// Returns the journal entry for a message, if it is an event from any relay. `own` are this relay's subjects.
fn entry(message: &Message, own: &[String]) -> Option<JournalEntry> {
    let header = |name| message.headers.get(name);
    if header(headers::REPLAY).is_some() {
        return None;
    }
    // Another relay's event gets an empty id, so that it never matches a row in this relay's outbox.
    let is_own = own.iter().any(|filter| subject::covers(filter, &message.subject));
    Some(JournalEntry {
        sequence: message.position.sequence,
        id: headers::decoded(header(headers::MSG_ID).filter(|_| is_own).unwrap_or_default()).as_ref().into(),
        position: header(headers::POSITION)?.parse().ok()?,
        commit_time: header(headers::COMMIT_TIME).and_then(headers::parse_commit_time).unwrap_or_default(),
        stored_at: Timestamp(message.position.stored_at),
        origin: EntryOrigin::of(header(headers::DEAD_LETTER)),
        shape: 0,
    })
}
