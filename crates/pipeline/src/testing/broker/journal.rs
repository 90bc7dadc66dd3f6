//! Implements, for the simulated broker, the stream operations that the journal (the index of published events) needs
//! to detect lost messages and to store them again at their old sequences.
//!
//! The message with sequence `n` is `stream[n - 1]`, and a removed message is only flagged. `store_foreign` appends a
//! message that is no event. It stands in for a *copy* (a message that a replay has published again) and, once flagged
//! as removed, for a sequence that is left empty. Operations that the simulation does not model succeed without effect.

use std::ops::{Range, RangeInclusive};
use std::time::Duration;

use tokio::time::sleep;
use waljet_event::Timestamp;
use waljet_fault::Fault;

use super::{Broker, State, fault};
use crate::Sharing;
use crate::journal::purge::{ConsumerList, ListedConsumer, PurgeFacts, PurgeableStream, Removal};
use crate::journal::{Call, Copies, EntryOrigin, JournalEntry, JournaledStream, Messages, StreamState};

/// The one-way latency of a request or a response, so that a crash can happen before and after a change.
const ONE_WAY_LATENCY: Duration = Duration::from_millis(2);

/// The size of each message.
const MESSAGE_BYTES: u64 = 300;

/// The id of each copy of a replay.
const COPY: &str = "copy";

impl Broker {
    /// Stores this many copies, as a replay does.
    pub fn replay(&self, copies: usize) {
        let mut state = self.lock();
        for _ in 0..copies {
            state.store_foreign();
            state.stream.last_mut().into_iter().for_each(|record| record.id = COPY.to_owned());
        }
    }

    /// Gives the stream a durable consumer that has acknowledged all messages up to a sequence.
    pub fn set_durable(&self, ack_floor: u64) {
        self.lock().durable = Some(ack_floor);
    }

    /// Simulates a power cut after which these messages look deleted.
    pub fn lose(&self, sequences: RangeInclusive<u64>) {
        self.lock().seen.retain(|_, (_, sequence)| !sequences.contains(sequence));
        self.remove(sequences);
        self.go_back(0, 0);
    }

    /// Simulates a power cut that destroys the stream's settings. `waljet init` then recreates it over its old files,
    /// so it keeps its messages but has a new creation time.
    pub fn lose_settings(&self) {
        let created = self.mark().created;
        self.lock().continues.get_or_insert(created);
        self.change_creation_time();
    }

    /// Runs `work` as a request with latency, which may be refused.
    fn request<'a, T: Send>(&'a self, work: impl FnOnce(&mut State) -> Result<T, Fault> + Send + 'a) -> Call<'a, T> {
        Box::pin(async move {
            sleep(ONE_WAY_LATENCY).await;
            let response = {
                let mut state = self.lock();
                state.deliver();
                let refused = state.faults.refused;
                if state.chance(refused) { Err(fault("no-responders")) } else { work(&mut state) }
            };
            sleep(ONE_WAY_LATENCY).await;
            response
        })
    }
}

impl State {
    /// Returns the journal entry for the event at a sequence; `None` if the message is gone or is no event.
    fn entry(&self, sequence: u64) -> Option<JournalEntry> {
        let record = self.stream.get(sequence as usize - 1).filter(|record| !record.removed)?;
        let origin = if record.late { EntryOrigin::Retried } else { EntryOrigin::Row };
        let (id, commit_time) = (record.id.as_str().into(), record.commit_time);
        Some(JournalEntry { sequence, id, position: record.position?, commit_time, origin, ..JournalEntry::default() })
    }

    /// Returns the stream's first sequence.
    fn first(&self) -> u64 {
        self.stream.iter().take_while(|record| record.removed).count() as u64 + 1
    }

    /// Returns the sequences after the first one whose messages were removed.
    fn deleted(&self) -> impl Iterator<Item = u64> {
        (self.first()..=self.stream.len() as u64).filter(|sequence| self.at(*sequence).is_none())
    }

    /// Advances the stream's last sequence to `last`, without leaving any messages.
    fn leave_empty_up_to(&mut self, last: u64) {
        while (self.stream.len() as u64) < last {
            self.store_foreign();
            self.stream.last_mut().into_iter().for_each(|record| record.removed = true);
        }
    }
}

/// All messages are on the relay's subjects, and the server is one that gets no purge with a filter.
impl PurgeableStream for Broker {
    fn purge_facts(&self) -> Call<'_, PurgeFacts> {
        self.request(|state| {
            let (first, last) = (state.first(), state.stream.len() as u64);
            Ok(PurgeFacts { first, last, own_subjects: vec![">".to_owned()], ..PurgeFacts::default() })
        })
    }

    fn consumers(&self) -> Call<'_, ConsumerList> {
        let state = self.lock();
        let durable = state
            .durable
            .filter(|floor| *floor < state.stream.len() as u64)
            .map(|ack_floor| ListedConsumer { filters: vec![">".to_owned()], ack_floor, ..ListedConsumer::default() });
        Box::pin(async { Ok(ConsumerList { consumers: durable.into_iter().collect(), missing: Vec::new() }) })
    }

    fn next_message<'a>(&'a self, _filter: &'a str, from: u64) -> Call<'a, Option<(u64, Timestamp)>> {
        self.request(move |state| {
            let found = (from.max(1)..=state.stream.len() as u64).find(|sequence| state.at(*sequence).is_some());
            Ok(found.map(|sequence| (sequence, Timestamp(0))))
        })
    }

    fn subjects(&self, range: Range<u64>) -> Call<'_, Vec<(u64, String)>> {
        self.request(|state| {
            Ok(range.filter(|sequence| state.at(*sequence).is_some()).map(|at| (at, "event".to_owned())).collect())
        })
    }

    fn remove(&self, removal: Removal) -> Call<'_, ()> {
        self.request(move |state| {
            for (sequence, record) in (1..).zip(&mut state.stream) {
                record.removed |= match &removal {
                    Removal::Before(end) | Removal::Matching(_, end) => sequence < *end,
                    Removal::Messages(sequences) => sequences.contains(&sequence),
                };
            }
            Ok(())
        })
    }
}

impl JournaledStream for Broker {
    fn state(&self) -> Call<'_, StreamState> {
        self.request(|state| {
            let mark = state.mark();
            Ok(StreamState {
                name: mark.stream,
                history: state.continues.clone().unwrap_or_else(|| mark.created.clone()),
                created: mark.created,
                first: state.first(),
                last: mark.last_sequence,
                deleted: state.deleted().count() as u64,
                bytes: state.stream.iter().filter(|record| !record.removed).count() as u64 * MESSAGE_BYTES,
                servers: state.restarts.to_string(),
                unsuitable: state.removes_consumed.then(|| "retention".to_owned()),
                removes_consumed: state.removes_consumed,
                sharing: Sharing { stores_foreign_messages: state.is_shared, ..Sharing::default() },
                ..StreamState::default()
            })
        })
    }

    fn messages(&self, range: RangeInclusive<u64>) -> Call<'_, Messages> {
        self.request(|state| {
            let is_copy =
                |sequence: &u64| state.at(*sequence).is_some() && state.stream[*sequence as usize - 1].id == COPY;
            let events = range.clone().filter_map(|sequence| Some((state.entry(sequence)?, None))).collect();
            Ok(Messages { events, copies: range.filter(is_copy).map(|sequence| (sequence, COPY.to_owned())).collect() })
        })
    }

    fn entry_at(&self, sequence: u64) -> Call<'_, Option<Option<JournalEntry>>> {
        self.request(move |state| Ok(state.at(sequence).map(|_| state.entry(sequence))))
    }

    fn deleted(&self) -> Call<'_, Vec<RangeInclusive<u64>>> {
        self.request(|state| Ok(state.deleted().map(|sequence| sequence..=sequence).collect()))
    }

    fn begin_at(&self, sequence: u64) -> Call<'_, ()> {
        self.request(move |state| {
            state.leave_empty_up_to(sequence - 1);
            state.stream.iter_mut().take(sequence as usize - 1).for_each(|record| record.removed = true);
            Ok(())
        })
    }

    fn leave_empty(&self, range: RangeInclusive<u64>) -> Call<'_, ()> {
        self.request(move |state| {
            let is_next = state.stream.len() as u64 + 1 == *range.start();
            is_next.then(|| state.leave_empty_up_to(*range.end())).ok_or_else(|| fault("wrong-last-sequence"))
        })
    }

    fn copy_to_end(&self, sequence: u64) -> Call<'_, Option<u64>> {
        self.request(move |state| {
            let Some(message) = state.stream.get(sequence as usize - 1).cloned() else { return Ok(None) };
            state.stream.push(message);
            Ok(Some(state.stream.len() as u64))
        })
    }

    fn remove_fillers(&self) -> Call<'_, ()> {
        self.request(|_| Ok(()))
    }

    fn announce_copies<'a>(&'a self, _: &'a Copies) -> Call<'a, ()> {
        self.request(|_| Ok(()))
    }

    fn announce<'a>(&'a self, _: Option<(&'a str, u64)>) -> Call<'a, ()> {
        self.request(|_| Ok(()))
    }
}
