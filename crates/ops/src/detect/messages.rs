//! Samples the newest messages of the NATS streams, for `waljet config detect`.
//!
//! That command generates a configuration that reproduces the messages of the user's present relay. It does not know
//! which stream has those messages, so this module reads a bounded sample of each stream. `pairing` then matches the
//! sampled messages to outbox rows. `guess` is the configuration that was guessed from the tables and stream subjects.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use waljet_event::filter::covers;
use waljet_event::headers::{FILLER, POSITION, REPLAY};
use waljet_jetstream::{ExistingStream, NatsOptions, RecentMessage, StreamSampler};

use super::names::texts;
use super::plan::ConfigPlan;

/// The maximum number of newest messages that are sampled from one stream.
const STREAM_MESSAGES: usize = 400;
/// The number of newest messages that is divided among all streams.
const TOTAL_MESSAGES: usize = 4000;
/// The maximum number of streams that are read.
const MAX_STREAMS: usize = 100;
/// The maximum number of a stream's subjects or filters whose last messages are also read.
const MAX_FILTERS: usize = 10;
/// No further stream is read after this many bytes.
const MAX_BYTES: usize = 64 << 20;

/// Headers of messages that no relay has published for a row: copies that NATS or a replay made, and fillers
/// (messages with which waljet only uses up a sequence number).
const NOT_ORIGINAL: [&str; 4] = ["Nats-Stream-Source", "Nats-Sequence", REPLAY, FILLER];

/// Why a stream behind a leaf node is not read.
const LEAF_NODE_LIMIT: &str =
    "a large message would close the leaf node connection; connect to a server of its own domain";

/// A stream with some of its newest messages, oldest first.
#[derive(Debug)]
pub(super) struct StreamSample<'a> {
    pub(super) stream: &'a ExistingStream,
    pub(super) messages: Vec<RecentMessage>,
    /// Why the stream was not read.
    pub(super) failure: Option<String>,
}

impl StreamSample<'_> {
    /// Returns whether a waljet relay has recently published to the stream, or whether that is unknown.
    pub(super) fn may_have_waljet_events(&self) -> bool {
        self.failure.is_some() || self.messages.iter().any(|message| message.header(POSITION).is_some())
    }
}

/// Returns a sample of each stream that may have events. The streams that are most likely to have them are read first.
pub(super) async fn read<'a>(
    nats: &NatsOptions,
    streams: &'a [ExistingStream],
    guess: &ConfigPlan<'_>,
) -> Vec<StreamSample<'a>> {
    let mut samples = empty_samples(streams, guess);
    let nonempty_streams = samples.iter().filter(|sample| sample.stream.last_stored.is_some()).count();
    if nonempty_streams == 0 {
        return samples;
    }
    let messages_per_stream = (TOTAL_MESSAGES / nonempty_streams.min(MAX_STREAMS)).min(STREAM_MESSAGES) as u64;
    let row_subjects: BTreeSet<_> =
        guess.tables.iter().filter_map(|table| table.columns.subject).flat_map(texts).collect();
    let sampler = StreamSampler::connect(nats).await;
    let mut bytes_read = 0;
    for (index, sample) in samples.iter_mut().filter(|sample| sample.stream.last_stored.is_some()).enumerate() {
        let name = &sample.stream.name;
        if index >= MAX_STREAMS || bytes_read > MAX_BYTES {
            sample.failure = Some(format!(
                "the sample limit was reached with other streams; to read this one, set WALJET_NATS__STREAM={name}"
            ));
            continue;
        }
        let filters = filters_to_sample(sample.stream, &row_subjects);
        let result = match &sampler {
            Ok(sampler) => sampler.sample(name, &filters, messages_per_stream).await.map_err(|fault| fault.summary()),
            Err(fault) => Err(fault.summary()),
        };
        match result {
            Ok(Some(messages)) => sample.messages = messages,
            Ok(None) => sample.failure = Some(LEAF_NODE_LIMIT.to_owned()),
            Err(reason) => sample.failure = Some(reason),
        }
        sample.messages.retain(|message| NOT_ORIGINAL.iter().all(|name| message.header(name).is_none()));
        bytes_read += sample.messages.iter().map(|message| message.body.len()).sum::<usize>();
    }
    samples
}

/// Returns an empty sample for each stream that may have events: the guessed stream first, and then the most recently
/// written ones.
fn empty_samples<'a>(streams: &'a [ExistingStream], guess: &ConfigPlan<'_>) -> Vec<StreamSample<'a>> {
    // Subjects that begin with `_` or `$` belong to waljet's own streams, to inboxes, or to NATS itself.
    let is_internal = |stream: &ExistingStream| stream.subjects.iter().all(|filter| filter.starts_with(['_', '$']));
    let mut samples: Vec<_> = streams
        .iter()
        .filter(|stream| !is_internal(stream))
        .map(|stream| StreamSample { stream, messages: Vec::new(), failure: None })
        .collect();
    let is_guessed = |stream: &ExistingStream| guess.stream.is_some_and(|guessed| guessed.name == stream.name);
    samples.sort_by_key(|sample| Reverse((is_guessed(sample.stream), sample.stream.last_stored)));
    samples
}

/// Returns the subjects whose last messages are read as well, in case all the newest messages are from other
/// publishers: first the rows' subjects that the stream stores, and then the stream's own filters.
fn filters_to_sample(stream: &ExistingStream, row_subjects: &BTreeSet<&str>) -> Vec<String> {
    row_subjects
        .iter()
        .copied()
        .filter(|subject| stream.subjects.iter().any(|filter| covers(filter, subject)))
        .filter(|subject| waljet_event::Subject::check(subject).is_ok())
        .map(str::to_owned)
        .chain(stream.subjects.iter().cloned())
        .take(MAX_FILTERS)
        .collect()
}
