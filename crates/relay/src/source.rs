//! Selects the relay's source according to `postgres.source` (replication slot or polling), and dispatches calls to it.
//!
//! `FiniteSource` does the same for a catch-up (which publishes missing events) and a replay (copies of old events).

pub(crate) mod events;

use std::sync::Arc;

use tokio::sync::watch;
use waljet_event::Lsn;
use waljet_fault::Fault;
use waljet_jetstream::{NatsOptions, StreamOptions};
use waljet_pipeline::poll::{PollSource, StreamStateReader};
use waljet_pipeline::tables::{CopyingSource, FirstRows};
use waljet_pipeline::{ChangeSource, Confirmed, Frame, Identity, Resume, StreamMark};
use waljet_postgres::{
    PolledDatabase, ReplaySource, ReplicationSource, SharedConnection, SharedControlConnection, SourceState,
    TableFinder, TableSource, slot,
};

use self::events::EventSource;
use crate::checkpoint::RelayCheckpointStore;
use crate::live_tables::LiveTables;
use crate::replay_handshake::ReplayHandshake;
use crate::{Call, RelayOptions};

/// The source of a normal, continuously running relay.
#[derive(Debug)]
pub enum RelaySource {
    /// A replication slot.
    Wal(Box<CopyingSource<ReplicationSource>>, ReplayHandshake),
    /// The outbox tables.
    Poll(Box<PollSource<PolledDatabase, RelayStream>>, ReplayHandshake),
}

impl RelaySource {
    /// Makes the configured source, with its state and the store of its checkpoint (the relay's saved position).
    pub(crate) fn new(
        config: &RelayOptions,
        tables: Option<&Arc<LiveTables>>,
    ) -> (Self, watch::Receiver<SourceState>, RelayCheckpointStore) {
        let finder = tables.map(|tables| Arc::clone(tables) as Arc<dyn TableFinder>);
        let first_rows = tables.map(|tables| Arc::clone(tables) as Arc<dyn FirstRows>);
        if !config.polls() {
            let source = ReplicationSource::new(config.source.clone()).following(finder);
            let (watch, store) = (source.watch(), RelayCheckpointStore::new(config, source.control_connection()));
            let replays = ReplayHandshake::new(config, SharedConnection::Control(source.control_connection()));
            return (Self::Wal(Box::new(CopyingSource::new(source, first_rows)), replays), watch, store);
        }
        let database = Arc::new(PolledDatabase::new(config.source.clone()).following(finder));
        let watch = database.watch();
        let source = PollSource::new(database, RelayStream(config.nats.clone(), config.stream.clone()), config.poll)
            .with_first_rows(first_rows);
        let store = RelayCheckpointStore::Poll(source.checkpoints());
        let replays = ReplayHandshake::new(config, SharedConnection::Lease(source.database()));
        (Self::Poll(Box::new(source), replays), watch, store)
    }

    /// Lets the first connection continue although events may be missing (a gap). For a slot, the pipeline does that.
    pub fn accepting_gap(self) -> Self {
        match self {
            Self::Wal(..) => self,
            Self::Poll(source, replays) => Self::Poll(Box::new(source.accepting_gap()), replays),
        }
    }

    /// Returns the connection over which the checkpoint is stored.
    pub(crate) fn shared_connection(&self) -> SharedConnection {
        match self {
            Self::Wal(source, _) => SharedConnection::Control(source.slot().control_connection()),
            Self::Poll(source, _) => SharedConnection::Lease(source.database()),
        }
    }

    /// Returns the relay's side of the handshake with replays.
    pub(crate) fn replays(&self) -> &ReplayHandshake {
        let (Self::Wal(_, replays) | Self::Poll(_, replays)) = self;
        replays
    }

    /// Returns the shared control connection, in which the preflight checks leave their session for reuse.
    pub fn control(&self) -> SharedControlConnection {
        match self {
            Self::Wal(source, _) => source.slot().control_connection(),
            Self::Poll(source, _) => source.database().checked.clone(),
        }
    }
}

/// Returns whether a relay reads the configured source now.
pub fn is_read(config: &RelayOptions) -> Call<'_, Result<bool, Fault>> {
    Box::pin(async move {
        if config.polls() {
            return PolledDatabase::new(config.source.clone()).is_owned().await;
        }
        Ok(slot::show(&config.source.connect, &config.source.slot).await?.is_some_and(|slot| slot.active_pid.is_some()))
    })
}

impl ChangeSource for RelaySource {
    async fn connect(&mut self, resume: Option<Resume>) -> Result<Identity, Fault> {
        let identity = match self {
            Self::Wal(source, _) => source.connect(resume).await,
            Self::Poll(source, _) => Box::pin(source.connect(resume)).await,
        }?;
        // A replay that started while no relay was reading did not wait for an acknowledgement, so check for one now.
        self.replays().poll_request().await;
        Ok(identity)
    }

    async fn next(&mut self) -> Result<Frame, Fault> {
        forward!(self, [Wal, Poll], source => source.next().await)
    }

    fn ready(&mut self) -> Option<Result<Frame, Fault>> {
        forward!(self, [Wal, Poll], source => source.ready())
    }

    fn wal_ends(&self) -> Option<watch::Receiver<Lsn>> {
        forward!(self, [Wal, Poll], source => source.wal_ends())
    }

    fn checks_stream(&self) -> bool {
        forward!(self, [Wal, Poll], source => source.checks_stream())
    }

    fn activity(&self) -> &'static str {
        forward!(self, [Wal, Poll], source => source.activity())
    }

    fn expect_publication(&mut self, stored: Option<&str>) {
        forward!(self, [Wal, Poll], source => source.expect_publication(stored));
    }

    fn is_copying(&self) -> bool {
        forward!(self, [Wal, Poll], source => source.is_copying())
    }

    fn has_met_relay(&self) -> bool {
        forward!(self, [Wal, Poll], source => source.has_met_relay())
    }

    fn skips(&self) -> bool {
        forward!(self, [Wal, Poll], source => source.skips())
    }

    fn report(&mut self, flushed: Lsn) {
        forward!(self, [Wal, Poll], source => source.report(flushed));
    }

    async fn close(&mut self, flushed: Option<Confirmed>) -> Result<(), Fault> {
        forward!(self, [Wal, Poll], source => source.close(flushed).await)
    }
}

/// The source of a catch-up or a replay. One enum covers all of them, so that their pipeline is compiled only once.
#[derive(Debug)]
pub(crate) enum FiniteSource {
    /// A part of the WAL.
    Wal(Box<ReplaySource>),
    /// Rows of the outbox tables.
    Table(Box<TableSource>),
    /// Events of the journal, PostgreSQL's index of what was published.
    Journal(Box<EventSource>),
}

impl FiniteSource {
    /// Becomes true when everything is stored.
    pub(crate) fn done(&self) -> watch::Receiver<bool> {
        forward!(self, [Wal, Table, Journal], source => source.done())
    }
}

// The trait's methods with defaults are not forwarded, because none of these sources overrides one.
impl ChangeSource for FiniteSource {
    async fn connect(&mut self, resume: Option<Resume>) -> Result<Identity, Fault> {
        forward!(self, [Wal, Table, Journal], source => source.connect(resume).await)
    }

    async fn next(&mut self) -> Result<Frame, Fault> {
        forward!(self, [Wal, Table, Journal], source => source.next().await)
    }

    fn ready(&mut self) -> Option<Result<Frame, Fault>> {
        forward!(self, [Wal, Table, Journal], source => source.ready())
    }

    fn report(&mut self, flushed: Lsn) {
        forward!(self, [Wal, Table, Journal], source => source.report(flushed));
    }

    async fn close(&mut self, flushed: Option<Confirmed>) -> Result<(), Fault> {
        forward!(self, [Wal, Table, Journal], source => source.close(flushed).await)
    }
}

/// Lets a polling source read the state of the relay's stream. Each read opens a new connection.
#[derive(Debug)]
pub struct RelayStream(NatsOptions, StreamOptions);

impl StreamStateReader for RelayStream {
    async fn mark(&self) -> Result<StreamMark, Fault> {
        let Self(nats, stream) = self;
        let client = Box::pin(waljet_jetstream::connect(nats)).await?;
        waljet_jetstream::read_stream_mark(&client, nats, stream).await
    }
}
