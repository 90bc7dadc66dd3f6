//! A source that yields a fixed list of frames, for one pass of a simulated catch-up (publishing missing events from
//! the tables).

use std::collections::VecDeque;

use tokio::sync::watch;
use waljet_event::Lsn;
use waljet_fault::Fault;

use super::{SimulatedSink, options, status_tracker};
use crate::journal::Recorder;
use crate::restore::catch_up::{PassStore, Passed};
use crate::{
    ChangeSource, Confirmed, DeadLetterOptions, DeadLetters, Frame, Identity, KnownRows, Pipeline, PipelineOptions,
    PipelineParts, Resume, WindowOptions,
};

/// A source with a list of frames.
#[derive(Debug)]
pub struct ListSource {
    pub(super) identity: Identity,
    frames: VecDeque<Frame>,
    to: Lsn,
    /// Stops the pipeline once the position `to` is confirmed.
    done: watch::Sender<bool>,
}

impl ListSource {
    /// Makes a source that ends at a position.
    #[must_use]
    pub fn new(identity: Identity, mut frames: VecDeque<Frame>, to: Lsn) -> Self {
        frames.push_back(Frame::Keepalive { wal_end: to });
        let identity = Identity { slot_confirmed: Lsn::ZERO, publication: None, ..identity };
        Self { identity, frames, to, done: watch::Sender::new(false) }
    }

    /// Runs a pipeline that publishes those of the source's events that neither the stream nor `known` has.
    pub async fn publish(
        self,
        sink: SimulatedSink,
        (checkpoints, dead_letters): (PassStore, impl DeadLetters),
        (known, recorder): (KnownRows, Option<Recorder>),
        seed: u64,
    ) -> Result<Passed, Fault> {
        let done = self.done.subscribe();
        let parts = PipelineParts { source: self, sink, checkpoints, dead_letters };
        let dead_letters = DeadLetterOptions { by_id: true, ..DeadLetterOptions::default() };
        let options = PipelineOptions { endless: false, dead_letters, ..options() };
        let mut pipeline =
            Pipeline::new(parts, options, status_tracker(WindowOptions::default()), seed).with_known_rows(known);
        if let Some(recorder) = recorder {
            pipeline = pipeline.with_journal(recorder);
        }
        pipeline.run(done).await.map(|_| Passed::All)
    }
}

impl ChangeSource for ListSource {
    async fn connect(&mut self, _: Option<Resume>) -> Result<Identity, Fault> {
        Ok(self.identity.clone())
    }

    async fn next(&mut self) -> Result<Frame, Fault> {
        match self.frames.pop_front() {
            Some(frame) => Ok(frame),
            None => std::future::pending().await,
        }
    }

    fn report(&mut self, flushed: Lsn) {
        if flushed >= self.to {
            self.done.send_replace(true);
        }
    }

    async fn close(&mut self, _: Option<Confirmed>) -> Result<(), Fault> {
        Ok(())
    }
}
