//! The handshake between a replay (which publishes copies of old events) and a running relay that has automatically
//! chosen the publisher mode `chain`, in which each message names the stream sequence that it expects.
//!
//! In `chain` mode, a replayed copy could take the sequence meant for an event, which would then be stored after later
//! events. So a replay first takes [`ReplayLock::Request`]. It publishes only after the relay has left `chain` mode and
//! acknowledged by taking [`ReplayLock::Consent`], or if no relay is reading the source. A relay checks for a request
//! before it starts reading.

use std::convert::Infallible;
use std::time::Duration;

use tokio::sync::watch;
use tracing::debug;
use waljet_fault::Fault;
use waljet_jetstream::{ModeChoice, SinkWatch};
use waljet_pipeline::{PublisherMode, aligned_interval};
use waljet_postgres::{HeldReplayLock, ReplayLock, SharedConnection, SourceOptions};

use crate::RelayOptions;

/// How often a relay in `chain` or `serial` mode polls for a replay request.
const REQUEST_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The relay's side of the handshake.
#[derive(Clone, Debug)]
pub struct ReplayHandshake {
    slot: String,
    connection: SharedConnection,
    /// Whether the relay may choose its mode.
    is_automatic: bool,
    /// Whether a replay held the request lock at the last poll.
    is_requested: watch::Sender<bool>,
}

impl ReplayHandshake {
    pub(crate) fn new(config: &RelayOptions, connection: SharedConnection) -> Self {
        let (slot, is_automatic) = (config.source.slot.clone(), config.lane.mode == ModeChoice::Auto);
        Self { slot, connection, is_automatic, is_requested: watch::Sender::new(false) }
    }

    /// Returns a channel that tells the sink whether a replay is running.
    pub(crate) fn watch(&self) -> watch::Receiver<bool> {
        self.is_requested.subscribe()
    }

    /// Polls for a request. If the database does not respond, the last result is kept, and the source reports the
    /// fault.
    pub(crate) async fn poll_request(&self) {
        if self.is_automatic
            && let Ok(is_held_now) = ReplayLock::Request.is_held(&self.slot, &self.connection).await
        {
            self.is_requested.send_if_modified(|was_held| std::mem::replace(was_held, is_held_now) != is_held_now);
        }
    }

    /// Acknowledges replay requests while the relay is reading its source.
    pub(crate) async fn acknowledge_requests(
        &self,
        source: &SourceOptions,
        sink: watch::Receiver<SinkWatch>,
        is_reading: impl Fn() -> bool,
    ) -> Infallible {
        let (mut acknowledgement, mut ticks) = (None, aligned_interval(REQUEST_POLL_INTERVAL));
        let (mode, is_requested) = (|| sink.borrow().mode, || *self.is_requested.borrow());
        loop {
            ticks.tick().await;
            // Save the query unless the sink may use `chain` mode, or the end of a known request has to be noticed.
            let may_chain = matches!(mode(), Some(PublisherMode::Chain | PublisherMode::Serial));
            if (may_chain || is_requested()) && is_reading() {
                self.poll_request().await;
            }
            // Hold the acknowledgement lock only while a replay asks for it and the sink is out of `chain` mode.
            acknowledgement = if is_requested() && mode() != Some(PublisherMode::Chain) && is_reading() {
                let held = keep_acknowledgement(acknowledgement, source).await;
                held.inspect_err(|fault| debug!(error = fault.summary(), "could not acknowledge the replay yet")).ok()
            } else {
                None
            };
        }
    }
}

/// Takes the acknowledgement lock, or checks that it is still held.
async fn keep_acknowledgement(
    acknowledgement: Option<HeldReplayLock>,
    source: &SourceOptions,
) -> Result<HeldReplayLock, Fault> {
    match acknowledgement {
        Some(held) => held.sees(ReplayLock::Consent).await.map(|_| held),
        None => ReplayLock::Consent.take(source).await,
    }
}
