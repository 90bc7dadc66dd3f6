//! Samples the newest messages of the streams that may belong to the outbox, so that `waljet config detect` can match
//! them to rows. `guess` is its first guess at the configuration.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use waljet_event::filter::covers;
use waljet_event::headers::{FILLER, POSITION, REPLAY};
use waljet_jetstream::{ExistingStream, NatsOptions, RecentMessage, StreamSampler};

use super::names::texts;
use super::plan::ConfigPlan;

/// The maximum number of messages sampled from one stream, and from all streams together.
const STREAM_MESSAGES: usize = 400;
const TOTAL_MESSAGES: usize = 4000;
const MAX_STREAMS: usize = 100;
/// The maximum number of a stream's subjects or filters whose last messages are also read.
const MAX_FILTERS: usize = 10;
/// No further stream is read after this many bytes.
const MAX_BYTES: usize = 64 << 20;

/// Headers of messages that no relay has published for a row: copies that NATS or a replay made, and fillers.
const NOT_ORIGINAL: [&str; 4] = ["Nats-Stream-Source", "Nats-Sequence", REPLAY, FILLER];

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

/// Samples the guessed stream first, and then the most recently written ones.
pub(super) async fn read<'a>(
    nats: &NatsOptions,
    streams: &'a [ExistingStream],
    guess: &ConfigPlan<'_>,
) -> Vec<StreamSample<'a>> {
    // Subjects with an underscore belong to waljet's own streams, or to inboxes.
    let is_internal = |stream: &ExistingStream| stream.subjects.iter().all(|filter| filter.starts_with(['_', '$']));
    let empty = |stream| StreamSample { stream, messages: Vec::new(), failure: None };
    let mut samples: Vec<_> = streams.iter().filter(|stream| !is_internal(stream)).map(empty).collect();
    let is_guessed = |stream: &ExistingStream| guess.stream.is_some_and(|guessed| guessed.name == stream.name);
    samples.sort_by_key(|sample| Reverse((is_guessed(sample.stream), sample.stream.last_stored)));
    let filled = samples.iter().filter(|sample| sample.stream.last_stored.is_some()).count();
    if filled == 0 {
        return samples;
    }
    // Share the total among the streams that have messages.
    let count = (TOTAL_MESSAGES / filled.min(MAX_STREAMS)).min(STREAM_MESSAGES) as u64;
    let subjects: BTreeSet<_> = guess.tables.iter().filter_map(|table| table.columns.subject).flat_map(texts).collect();
    let (sampler, mut bytes) = (StreamSampler::connect(nats).await, 0);
    for (index, sample) in samples.iter_mut().filter(|sample| sample.stream.last_stored.is_some()).enumerate() {
        let ExistingStream { name, subjects: own, .. } = sample.stream;
        let stored = subjects.iter().copied().filter(|subject| own.iter().any(|filter| covers(filter, subject)));
        let valid = stored.filter(|subject| waljet_event::Subject::check(subject).is_ok());
        let filters: Vec<_> = valid.map(str::to_owned).chain(own.iter().cloned()).take(MAX_FILTERS).collect();
        let read = match &sampler {
            _ if index >= MAX_STREAMS || bytes > MAX_BYTES => Err(format!(
                "the sample limit was reached with other streams; to read this one, set WALJET_NATS__STREAM={name}"
            )),
            Ok(sampler) => {
                sampler.sample(name, &filters, count).await.map_err(|fault| fault.summary()).and_then(|read| {
                    read.ok_or_else(|| {
                        "a large message would close the leaf node connection; connect to a server of its own domain"
                            .into()
                    })
                })
            }
            Err(fault) => Err(fault.summary()),
        };
        match read {
            Ok(messages) => sample.messages = messages,
            Err(reason) => sample.failure = Some(reason),
        }
        sample.messages.retain(|message| NOT_ORIGINAL.iter().all(|name| message.header(name).is_none()));
        bytes += sample.messages.iter().map(|message| message.body.len()).sum::<usize>();
    }
    samples
}
