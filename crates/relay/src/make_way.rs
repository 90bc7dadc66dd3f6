//! Lets a relay that has chosen the mode `chain` make way for a replay.
//!
//! In a chain, a copy could take the sequence of an event, which would then be stored after later ones. So a replay
//! takes [`ReplayLock::Request`], and publishes only when the relay has left that mode and taken
//! [`ReplayLock::Consent`], or if no relay reads the source. A relay that begins to read looks for a request first.

use std::convert::Infallible;
use std::time::Duration;

use tokio::sync::watch;
use tracing::debug;
use waljet_fault::Fault;
use waljet_jetstream::{ModeChoice, SinkWatch};
use waljet_pipeline::{PublisherMode, beats};
use waljet_postgres::{HeldReplayLock, ReplayLock, SharedConnection, SourceOptions};

use crate::RelayOptions;

/// How often a relay in that mode looks for a request.
const LOOK: Duration = Duration::from_secs(1);

/// What a relay knows about the replays to its stream.
#[derive(Clone, Debug)]
pub struct Replays {
    slot: String,
    connection: SharedConnection,
    /// Whether the relay may choose its mode.
    is_automatic: bool,
    is_requested: watch::Sender<bool>,
}

impl Replays {
    pub(crate) fn new(config: &RelayOptions, connection: SharedConnection) -> Self {
        let (slot, is_automatic) = (config.source.slot.clone(), config.lane.mode == ModeChoice::Auto);
        Self { slot, connection, is_automatic, is_requested: watch::Sender::new(false) }
    }

    /// Returns whether a replay runs, for the sink.
    pub(crate) fn watch(&self) -> watch::Receiver<bool> {
        self.is_requested.subscribe()
    }

    /// Looks for a request. If the database does not answer, the last answer stays, and the source reports the fault.
    pub(crate) async fn look(&self) {
        if self.is_automatic
            && let Ok(now) = ReplayLock::Request.is_held(&self.slot, &self.connection).await
        {
            self.is_requested.send_if_modified(|known| std::mem::replace(known, now) != now);
        }
    }

    /// Answers requests while the relay reads its source.
    pub(crate) async fn answer(
        &self,
        source: &SourceOptions,
        sink: watch::Receiver<SinkWatch>,
        is_reading: impl Fn() -> bool,
    ) -> Infallible {
        let (mut consent, mut looks) = (None, beats(LOOK));
        let (mode, is_requested) = (|| sink.borrow().mode, || *self.is_requested.borrow());
        loop {
            looks.tick().await;
            let may_chain = matches!(mode(), Some(PublisherMode::Chain | PublisherMode::Serial));
            if (may_chain || is_requested()) && is_reading() {
                self.look().await;
            }
            consent = if is_requested() && mode() != Some(PublisherMode::Chain) && is_reading() {
                let held = hold(consent, source).await;
                held.inspect_err(|fault| debug!(error = fault.summary(), "the replay gets no answer yet")).ok()
            } else {
                None
            };
        }
    }
}

async fn hold(consent: Option<HeldReplayLock>, source: &SourceOptions) -> Result<HeldReplayLock, Fault> {
    match consent {
        Some(held) => held.sees(ReplayLock::Consent).await.map(|_| held),
        None => ReplayLock::Consent.take(source).await,
    }
}
