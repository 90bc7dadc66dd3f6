//! The state of the sink: its connections, the current generation, and the state that survives it.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use tokio::sync::watch;
use tokio::time::Instant;
use waljet_event::Position;
use waljet_fault::{Action, Fault};
use waljet_pipeline::IdDigest;

use crate::connect::api::Api;
use crate::connect::client::Connection;
use crate::connect::link::Link;
use crate::error;
use crate::options::{LaneOptions, MAX_WINDOW, NatsOptions, StreamOptions};
use crate::publish::atomic;
use crate::publish::generation::Generation;
use crate::publish::guard::{self, Guard};
use crate::publish::mode::ModeChooser;
use crate::publish::path_limit::PathLimit;
use crate::publish::snapshot::SinkWatch;
use crate::publish::verifier::Recognized;
use crate::read::removed::Memory;

/// A lane to one JetStream stream.
///
/// In fast mode, messages are sent in the broker's fast-ingest batches, in which it refuses all messages after a lost
/// one. In chain mode, each message names the expected last sequence of the stream, with the same effect. In serial
/// mode, only one message is in flight. In atomic mode, the events of a transaction are in one batch, which is stored
/// as a whole.
#[derive(Debug)]
pub struct JetStreamSink {
    pub(crate) nats: NatsOptions,
    pub(crate) stream: StreamOptions,
    pub(crate) lane: LaneOptions,
    /// The connection for requests.
    pub(crate) connection: Option<Connection>,
    /// The same connection, for the journal.
    pub(crate) shared_api: watch::Sender<Option<Api>>,
    /// The connection for events and their answers.
    pub(crate) link: Option<Link>,
    /// The headers that are added to the current message.
    pub(crate) added: String,
    /// The addresses that the cluster has announced, beside the configured ones.
    pub(crate) known_servers: Vec<String>,
    /// Where the first generation began, for events that are identified by their id.
    pub(crate) first_from: Option<Position>,
    /// The stream's last sequence when the first generation began.
    pub(crate) first_sequence: Option<u64>,
    /// Where read-backs begin at the earliest, after a takeover has left out the stream's history.
    pub(crate) history_end: u64,
    /// The unconfirmed events that an earlier process may have stored under other subjects, once they were read.
    pub(crate) former_events: Option<Vec<(IdDigest, Position)>>,
    /// The duplicates that have turned out to be their events, until they are confirmed.
    pub(crate) recognized: Vec<Recognized>,
    /// Whether a verification has shown that other publishers can hide a duplicate in a batch.
    pub(crate) reads_all_batches: Arc<AtomicBool>,
    /// The sequence in the last acknowledgement, if that reported a duplicate.
    pub(crate) last_duplicate: Option<u64>,
    pub(crate) generation: Option<Generation>,
    /// Checks that the stream is still the one that was opened.
    pub(crate) guard: Guard,
    /// Whether the server writes markers to the stream for removed messages.
    pub(crate) markers: bool,
    /// The largest message that reaches the stream.
    pub(crate) path_limit: PathLimit,
    /// How long the broker certainly remembers the ids of removed messages.
    pub(crate) memory: Memory,
    /// Whether earlier copies of messages may still arrive in the stream.
    pub(crate) doubt: bool,
    /// The number of generations so far; it is a part of their reply subjects.
    pub(crate) generations: u64,
    pub(crate) modes: ModeChooser,
    /// The information that atomic mode keeps between generations.
    pub(crate) atomic: atomic::Memory,
    pub(crate) watch: watch::Sender<SinkWatch>,
}

impl JetStreamSink {
    /// Creates a sink; it connects when it is opened.
    #[must_use]
    pub fn new(nats: NatsOptions, stream: StreamOptions, lane: LaneOptions) -> Self {
        let lane = LaneOptions { window: lane.window.clamp(1, MAX_WINDOW), ..lane };
        let (watch, _) = watch::channel(SinkWatch { stream: stream.stream.clone(), ..SinkWatch::default() });
        let mut modes = ModeChooser::new(lane.mode);
        modes.shared_fallback = lane.shared_fallback();
        Self {
            modes,
            nats,
            stream,
            lane,
            connection: None,
            shared_api: watch::Sender::new(None),
            link: None,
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
            guard: Guard::new(guard::Rules::default(), Instant::now()),
            markers: false,
            path_limit: PathLimit::default(),
            memory: Memory::default(),
            doubt: false,
            generations: 0,
            atomic: atomic::Memory::default(),
            watch,
        }
    }

    /// Lets the automatic mode avoid `chain` while `replays` says that a replay publishes to the stream.
    #[must_use]
    pub fn beside(mut self, replays: watch::Receiver<bool>) -> Self {
        self.modes.replays = replays;
        self
    }

    /// Returns the snapshot for operators. Readers are notified only of a new generation, a lost connection and a new
    /// connection, not of each new sequence.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<SinkWatch> {
        self.watch.subscribe()
    }
}

/// Creates the fault for a call without a generation.
pub(crate) fn no_generation() -> Fault {
    Fault::acting(error::MISUSE, Action::Retry, "the lane is not open")
}
