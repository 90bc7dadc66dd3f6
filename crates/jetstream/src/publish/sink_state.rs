//! The state of the sink, the relay's publisher: its connections, the current *generation* (a publishing session that
//! lasts until the first failure), and what carries over between generations.
//!
//! Each generation begins with a *read-back*, which finds the unconfirmed events that the stream already has.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use tokio::sync::watch;
use tokio::time::Instant;
use waljet_event::Position;
use waljet_fault::{Action, Fault};
use waljet_pipeline::IdDigest;

use crate::connect::api::JetStreamApi;
use crate::connect::client::ApiConnection;
use crate::connect::raw_connection::RawConnection;
use crate::error;
use crate::options::{MAX_WINDOW, NatsOptions, PublisherOptions, StreamOptions};
use crate::publish::atomic;
use crate::publish::barrier::{self, StreamCheckBarrier};
use crate::publish::generation::Generation;
use crate::publish::mode::ModeChooser;
use crate::publish::path_limit::PathLimit;
use crate::publish::snapshot::SinkWatch;
use crate::publish::verifier::RecognizedDuplicate;
use crate::read::removed::DedupTracker;

/// Publishes events to one JetStream stream, in order.
///
/// In `fast` mode, messages are sent in fast-ingest batches, in which the server rejects every message after a lost
/// one. `chain` mode has the same effect through fencing: each message carries the expected last sequence of the
/// stream. In `lanes` mode, one message per ordering key is in flight, and in `serial` mode only one in total. In
/// `atomic` mode, the events of a transaction form one batch, which is stored completely or not at all.
#[derive(Debug)]
pub struct JetStreamSink {
    pub(crate) nats: NatsOptions,
    pub(crate) stream: StreamOptions,
    pub(crate) publisher: PublisherOptions,
    /// The connection for requests.
    pub(crate) connection: Option<ApiConnection>,
    /// Shares the connection for requests with the journal, which records the event at each sequence.
    pub(crate) shared_api: watch::Sender<Option<JetStreamApi>>,
    /// The connection for events and their responses.
    pub(crate) raw_connection: Option<RawConnection>,
    /// The headers that are added to the current message.
    pub(crate) added: String,
    /// The addresses that the cluster has announced, beside the configured ones.
    pub(crate) known_servers: Vec<String>,
    /// The WAL position at which the first generation began, for events that are identified by their id.
    pub(crate) first_from: Option<Position>,
    /// The stream's last sequence when the first generation began.
    pub(crate) first_sequence: Option<u64>,
    /// The lowest sequence that a read-back reads. Older messages predate waljet's takeover of the stream.
    pub(crate) history_end: u64,
    /// The unconfirmed events that an earlier process may have stored under other subjects; `None` until they are read.
    pub(crate) former_events: Option<Vec<(IdDigest, Position)>>,
    /// Events that were reported as duplicates and verified to be already stored. They are kept until they are
    /// confirmed.
    pub(crate) recognized: Vec<RecognizedDuplicate>,
    /// Whether a verification has shown that other publishers can hide a duplicate in a batch.
    pub(crate) reads_all_batches: Arc<AtomicBool>,
    /// The sequence in the last acknowledgement, if that reported a duplicate.
    pub(crate) last_duplicate: Option<u64>,
    pub(crate) generation: Option<Generation>,
    /// Checks that the stream is still the one that was opened.
    pub(crate) barrier: StreamCheckBarrier,
    /// Whether the server writes markers to the stream for removed messages.
    pub(crate) markers: bool,
    /// Whether the stream lacks waljet's note, so that a service may declare it.
    pub(crate) is_declared: bool,
    /// The size limit of any server between the relay and the stream.
    pub(crate) path_limit: PathLimit,
    /// When a new connection last showed that the size limits are unchanged.
    pub(crate) limits_confirmed_at: Option<Instant>,
    /// How long the server certainly remembers the ids of removed messages.
    pub(crate) dedup: DedupTracker,
    /// Whether the last generation ended while NATS was still storing an earlier copy of a message, which may yet
    /// arrive.
    pub(crate) doubt: bool,
    /// The number of generations so far; it is a part of their reply subjects.
    pub(crate) generations: u64,
    pub(crate) modes: ModeChooser,
    /// The information that atomic mode keeps between generations.
    pub(crate) atomic: atomic::AtomicModeState,
    /// Publishes the status snapshot.
    pub(crate) watch: watch::Sender<SinkWatch>,
}

impl JetStreamSink {
    /// Creates a sink; it connects when it is opened.
    #[must_use]
    pub fn new(nats: NatsOptions, stream: StreamOptions, publisher: PublisherOptions) -> Self {
        let publisher = PublisherOptions { window: publisher.window.clamp(1, MAX_WINDOW), ..publisher };
        let (watch, _) = watch::channel(SinkWatch { stream: stream.stream.clone(), ..SinkWatch::default() });
        let mut modes = ModeChooser::new(publisher.mode);
        modes.shared_fallback = publisher.shared_fallback();
        Self {
            modes,
            nats,
            stream,
            publisher,
            connection: None,
            shared_api: watch::Sender::new(None),
            raw_connection: None,
            added: String::new(),
            known_servers: Vec::new(),
            first_from: None,
            first_sequence: None,
            history_end: 0,
            former_events: None,
            recognized: Vec::new(),
            reads_all_batches: Arc::default(),
            last_duplicate: None,
            generation: None,
            barrier: StreamCheckBarrier::new(barrier::BarrierOptions::default(), Instant::now()),
            markers: false,
            is_declared: false,
            path_limit: PathLimit::default(),
            limits_confirmed_at: None,
            dedup: DedupTracker::default(),
            doubt: false,
            generations: 0,
            atomic: atomic::AtomicModeState::default(),
            watch,
        }
    }

    /// Makes `auto` mode avoid `chain` while `replays` is `true`, which means that a replay is publishing to the
    /// stream.
    #[must_use]
    pub fn with_replay_status(mut self, replays: watch::Receiver<bool>) -> Self {
        self.modes.replays = replays;
        self
    }

    /// Returns a receiver for the sink's status snapshot. Readers are notified only of a new generation, a lost
    /// connection and a new connection, not of each new sequence.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<SinkWatch> {
        self.watch.subscribe()
    }
}

/// Creates the fault for a call without a generation.
pub(crate) fn no_generation() -> Fault {
    Fault::acting(error::MISUSE, Action::Retry, "internal error: the publisher was used before the stream was opened")
}
