//! The polling source, for a database without a slot, and the store of its checkpoint (the relay's saved position).
//!
//! To connect, it claims the lease that elects one active relay, checks the checkpoint against the database and the
//! stream, and spawns a task that reads *rounds*: the rows that became visible between two MVCC snapshots.

use std::future::pending;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::vec;

use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tracing::{debug, warn};
use waljet_event::Lsn;
use waljet_fault::Fault;

use super::copy::PolledCopy;
use super::reader::{PollOptions, RoundReader};
use super::servers::{LeaseClaim, LeaseStore, StreamStateReader, Tables, keep_lease};
use crate::tables::FirstRows;
use crate::{ChangeSource, Checkpoint, Checkpoints, Confirmed, Frame, Identity, Replace, Resume, SourceChange};

/// How long a relay that ends tries to release its lease.
const LEASE_RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

/// A [`ChangeSource`] that polls the outbox tables. Its pipeline must store checkpoints in
/// [`checkpoints`](Self::checkpoints).
#[derive(Debug)]
pub struct PollSource<D, S> {
    database: Arc<D>,
    stream: S,
    options: PollOptions,
    accept_gap: bool,
    first_rows: Option<Arc<dyn FirstRows>>,
    /// The epoch of the lease at the last connection.
    epoch: Option<u64>,
    /// The end of the last round that this source knows.
    ends: watch::Sender<Lsn>,
    /// The end of the last round that has reached the pipeline, or that another relay may have read.
    shared: Lsn,
    connection: Option<PollConnection>,
}

/// A task that reads ahead and renews the lease, even if nobody takes its frames.
#[derive(Debug)]
struct PollConnection {
    task: JoinSet<Fault>,
    pages: mpsc::Receiver<Vec<Frame>>,
    frames: vec::IntoIter<Frame>,
    is_copying: Arc<AtomicBool>,
}

impl<D: LeaseStore + Tables, S: StreamStateReader> PollSource<D, S> {
    /// Creates a source without connecting to any server.
    #[must_use]
    pub fn new(database: Arc<D>, stream: S, options: PollOptions) -> Self {
        let ends = watch::Sender::new(Lsn::ZERO);
        let (epoch, shared) = (None, Lsn::ZERO);
        Self { database, stream, options, accept_gap: false, first_rows: None, epoch, ends, shared, connection: None }
    }

    /// Lets the source copy the first rows of the [new tables](Tables::followed).
    #[must_use]
    pub fn with_first_rows(self, first_rows: Option<Arc<dyn FirstRows>>) -> Self {
        Self { first_rows, ..self }
    }

    /// Lets the first connection continue despite a gap (events may be missing from the stream).
    #[must_use]
    pub fn accepting_gap(self) -> Self {
        Self { accept_gap: true, ..self }
    }

    /// Returns the store of its checkpoint.
    #[must_use]
    pub fn checkpoints(&self) -> PollCheckpoints<D> {
        PollCheckpoints(Arc::clone(&self.database))
    }

    /// Returns its database.
    #[must_use]
    pub fn database(&self) -> Arc<D> {
        Arc::clone(&self.database)
    }

    /// Accepts a gap: logs it, and replaces the stored checkpoint and rounds with ones that polling can continue from.
    async fn accept(&self, claim: &mut LeaseClaim) -> Result<(), Fault> {
        let stream = self.stream.mark().await?;
        if let Err(gap) = claim.first().and_then(|_| claim.check_stream(&stream)) {
            warn!(code = %gap.code, error = gap.summary(), "gap accepted by the operator");
        }
        claim.accept(&*self.database, stream).await?;
        self.database.replace(&claim.checkpoint, &claim.rounds).await
    }
}

impl<D: LeaseStore + Tables, S: StreamStateReader> ChangeSource for PollSource<D, S> {
    async fn connect(&mut self, resume: Option<Resume>) -> Result<Identity, Fault> {
        self.connection = None;
        let mut claim = self.database.claim().await?;
        self.database.open().await?;
        if self.accept_gap {
            self.accept(&mut claim).await?;
        }
        let mut first = claim.first()?;
        if self.epoch != Some(claim.epoch) {
            // This relay has just got the lease, and only the stream shows what others have published. Read the
            // rounds again after the stream: another relay may have taken over and published a new round in between.
            let stream = self.stream.mark().await?;
            claim = self.database.claim().await?;
            first = claim.first()?;
            claim.check_stream(&stream)?;
        }
        let known = *self.ends.borrow();
        claim.check_round_is_recorded(known)?;
        claim.check_round_is_recorded(resume.map_or(Lsn::ZERO, |resume| resume.confirmed.lsn))?;
        let handed_over = self.epoch.replace(claim.epoch).is_some_and(|epoch| epoch != claim.epoch);
        self.accept_gap = false;
        self.shared = claim.rounds.last().unwrap_or(&first).end;
        self.ends.send_replace(self.shared);
        let identity = Identity { handed_over, ..claim.identity() };
        let (frames, pages) = mpsc::channel(1);
        let (database, ends) = (Arc::clone(&self.database), self.ends.clone());
        let (tables, new) = self.database.followed().unzip();
        let copy = new.filter(|new| !new.is_empty()).zip(self.first_rows.clone());
        let copy = copy.map(|(tables, first_rows)| PolledCopy::new(tables, first_rows));
        let (options, history, is_copying) = (self.options, claim.history, Arc::default());
        let reader = RoundReader { database, options, history, frames, ends, is_copying: Arc::clone(&is_copying) };
        let mut task = JoinSet::new();
        task.spawn(async move {
            tokio::select! {
                biased;
                fault = Box::pin(keep_lease(&*reader.database)) => fault,
                fault = Box::pin(reader.run(first, claim.rounds, copy)) => fault,
            }
        });
        let frames = Vec::from_iter(tables.map(Frame::Tables)).into_iter();
        self.connection = Some(PollConnection { task, pages, frames, is_copying });
        Ok(identity)
    }

    async fn next(&mut self) -> Result<Frame, Fault> {
        let Some(connection) = &mut self.connection else { return pending().await };
        loop {
            if let Some(frame) = connection.frames.next() {
                return Ok(frame);
            }
            let Some(page) = connection.pages.recv().await else { break };
            match page.first() {
                Some(Frame::Keepalive { wal_end }) => self.shared = self.shared.max(*wal_end),
                // The first rows of a new table rest on the round that follows them.
                Some(Frame::Change { change: SourceChange::Begin { commit_lsn, .. }, .. })
                    if commit_lsn.is_from_table() =>
                {
                    self.shared = *self.ends.borrow();
                }
                Some(Frame::Change { change: SourceChange::Begin { commit_lsn, .. }, .. }) => {
                    self.shared = self.shared.max(Lsn(commit_lsn.0 + 1));
                }
                _ => {}
            }
            connection.frames = page.into_iter();
        }
        match connection.task.join_next().await {
            Some(Ok(fault)) => Err(fault),
            Some(Err(error)) if error.is_panic() => resume_unwind(error.into_panic()),
            // The runtime is ending.
            _ => pending().await,
        }
    }

    fn ready(&mut self) -> Option<Result<Frame, Fault>> {
        self.connection.as_mut()?.frames.next().map(Ok)
    }

    fn wal_ends(&self) -> Option<watch::Receiver<Lsn>> {
        Some(self.ends.subscribe())
    }

    fn checks_stream(&self) -> bool {
        true
    }

    fn is_copying(&self) -> bool {
        self.connection.as_ref().is_some_and(|connection| connection.is_copying.load(Ordering::Relaxed))
    }

    fn has_met_relay(&self) -> bool {
        true
    }

    fn activity(&self) -> &'static str {
        "polling"
    }

    /// Does nothing: there is no slot to report to, and the stored checkpoint is the only position.
    fn report(&mut self, _: Lsn) {}

    async fn close(&mut self, _: Option<Confirmed>) -> Result<(), Fault> {
        let was_reading = self.connection.take().is_some();
        let release = async {
            // A round that was only read ahead would bind the next relay to its tables and to its order. That relay may
            // have other tables, or be of a release that does not know the order by commit.
            if was_reading {
                self.database.withdraw(self.shared).await.ok();
            }
            self.database.release().await
        };
        if !matches!(timeout(LEASE_RELEASE_TIMEOUT, release).await, Ok(Ok(()))) {
            debug!("the lease was not released; it will expire");
        }
        Ok(())
    }
}

/// Stores the checkpoints of a [`PollSource`].
#[derive(Debug)]
pub struct PollCheckpoints<D>(Arc<D>);

impl<D: LeaseStore> Checkpoints for PollCheckpoints<D> {
    fn name(&self) -> &'static str {
        "postgres"
    }

    fn in_database(&self) -> bool {
        true
    }

    async fn load(&self) -> Result<Option<Checkpoint>, Fault> {
        self.0.load().await
    }

    async fn save(&self, checkpoint: &Checkpoint, replace: Replace) -> Result<(), Fault> {
        match (replace, &checkpoint.gap) {
            // This is the initial save. `connect` has already stored the start position, with its snapshot.
            (Replace::Anything, _) => Ok(()),
            (Replace::Earlier, Some(gap)) => self.0.note_gap(gap).await,
            (Replace::Earlier, None) => self.0.confirm(checkpoint.confirmed.lsn, checkpoint.stream.as_ref()).await,
        }
    }
}
