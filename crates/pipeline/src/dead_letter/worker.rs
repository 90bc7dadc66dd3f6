//! Sends the sink task's requests to the dead-letter store, which keeps the events that cannot be published. Requests
//! run one at a time in the background, while publishing continues.

use std::fmt;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::Instant;
use tracing::debug;
use waljet_fault::Fault;

use super::{DeadLetter, DeadLetterOutcome, DeadLetters, OpenDeadLetter};
use crate::StreamMark;

/// A request to the store. After a failure, the same request is repeated.
#[derive(Debug)]
pub(crate) enum StoreRequest {
    /// Store new dead letters. The two lists are parallel: the number of each event in the sink task's queue, and its
    /// dead letter.
    Put(Vec<u64>, Vec<DeadLetter>),
    /// Store the outcomes of dead letters (published, discarded or rejected again), each with the number of its dead
    /// letter. The mark, if there is one, is the stream's state after the last published dead letter, and is stored
    /// first.
    Settle(Vec<(u64, DeadLetterOutcome)>, Option<StreamMark>),
    /// Read the dead letters with these numbers in order to publish them. The second value is the stream's last
    /// sequence. The store saves it, so that a relay knows where to search if an acknowledgement is lost.
    Take(Vec<u64>, u64),
    /// Read which dead letters an operator wants to retry or discard.
    Decisions,
    /// Remove settled dead letters older than the first duration, and payloads older than the second.
    Forget(Duration, Duration),
}

impl StoreRequest {
    fn name(&self) -> &'static str {
        match self {
            Self::Put(..) => "put",
            Self::Settle(..) => "settle",
            Self::Take(..) => "take",
            Self::Decisions => "decisions",
            Self::Forget(..) => "forget",
        }
    }

    /// Returns how many dead letters the request concerns, for the log.
    fn dead_letters(&self) -> usize {
        match self {
            Self::Put(entries, _) => entries.len(),
            Self::Settle(outcomes, _) => outcomes.len(),
            Self::Take(numbers, _) => numbers.len(),
            Self::Decisions | Self::Forget(..) => 0,
        }
    }
}

/// The response of the store.
#[derive(Debug)]
pub(crate) enum StoreResponse {
    /// The response to `Settle` and `Forget`.
    Done,
    /// The response to `Put` and `Decisions`.
    Open(Vec<OpenDeadLetter>),
    /// The response to `Take`: the dead letters with their numbers.
    Taken(Vec<(u64, DeadLetter)>),
}

/// Executes one request at a time.
pub(crate) struct DeadLetterWorker<D> {
    pub(crate) store: Arc<D>,
    running: Option<JoinHandle<(StoreRequest, Result<StoreResponse, Fault>)>>,
}

impl<D> fmt::Debug for DeadLetterWorker<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Worker").field("busy", &self.running.is_some()).finish_non_exhaustive()
    }
}

impl<D: DeadLetters> DeadLetterWorker<D> {
    pub(crate) fn new(store: D) -> Self {
        Self { store: Arc::new(store), running: None }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.running.is_none()
    }

    /// Starts a request; the previous one must have ended. The request runs in its own task, so that it progresses
    /// whatever the sink task waits for: a request that was suspended halfway would hold locks.
    ///
    /// The request is sent only after `before` has succeeded.
    pub(crate) fn start_request(
        &mut self,
        job: StoreRequest,
        before: impl Future<Output = Result<(), Fault>> + Send + 'static,
    ) {
        let store = Arc::clone(&self.store);
        self.running = Some(tokio::spawn(async move {
            let began = Instant::now();
            let response = match before.await {
                Ok(()) => execute(&*store, &job).await,
                Err(fault) => Err(fault),
            };
            debug!(
                job = job.name(),
                dead_letters = job.dead_letters(),
                seconds = began.elapsed().as_secs_f64(),
                "dead letter store"
            );
            (job, response)
        }));
    }

    /// Waits until the request has ended. Waits endlessly if there is none.
    ///
    /// # Cancel safety
    ///
    /// The request continues; the next call waits for it.
    pub(crate) async fn next_response(&mut self) -> (StoreRequest, Result<StoreResponse, Fault>) {
        let Some(running) = &mut self.running else { return pending().await };
        let done = running.await;
        self.running = None;
        match done {
            Ok(done) => done,
            // The task was not aborted, so it has panicked. Pass the panic on.
            Err(panic) => std::panic::resume_unwind(panic.into_panic()),
        }
    }

    /// Cancels the request.
    pub(crate) fn abort(&mut self) {
        if let Some(running) = self.running.take() {
            running.abort();
        }
    }
}

async fn execute<D: DeadLetters>(store: &D, job: &StoreRequest) -> Result<StoreResponse, Fault> {
    match job {
        StoreRequest::Put(_, dead_letters) => store.put(dead_letters).await.map(StoreResponse::Open),
        StoreRequest::Settle(outcomes, mark) => {
            if let Some(mark) = mark {
                store.set_published(mark).await?;
            }
            store.settle(outcomes).await.map(|()| StoreResponse::Done)
        }
        StoreRequest::Take(numbers, sequence) => store.take(numbers, *sequence).await.map(StoreResponse::Taken),
        StoreRequest::Decisions => store.decisions().await.map(StoreResponse::Open),
        StoreRequest::Forget(keep, keep_payload) => {
            store.forget(*keep, *keep_payload).await.map(|()| StoreResponse::Done)
        }
    }
}
