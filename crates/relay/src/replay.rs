//! Replay: publishes earlier events again, as marked copies, while the relay keeps running.
//!
//! ```text
//!  range ──► WAL, as far as the slot holds it ──┬─► count ──► once more, as copies ──► stream
//!        ├─► journal and outbox, for LSNs     ──┤
//!        └─► outbox table, otherwise          ──┘
//! ```
//!
//! `prepare` chooses the source and counts the events, which is all that a dry run needs. `PreparedReplay::publish`
//! then runs a separate relay over them. The journal is PostgreSQL's index of published events. Each replay is a named
//! *run*. By default, a copy's message id includes that name, so that NATS does not drop it as a duplicate of its
//! event.
//!
//! See `docs/contributing/decisions/0008`.

mod journal;
mod published;
mod relay;
mod removed;
mod request;
mod search;
mod wal;

use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use waljet_event::SubjectSpace;
use waljet_fault::hint::command;
use waljet_fault::{Fault, hint};
use waljet_jetstream::{ModeChoice, SeekResult, SeekTarget};
use waljet_job::{Job, Reporter, Shutdown, halt};
use waljet_pipeline::{
    Columns, EventPositions, NoCheckpoints, OutboxTable, PublishedEvents, ReplaySelection, Republish, Survey,
};
use waljet_postgres::error::COLUMN_MISSING;
use waljet_postgres::{HeldReplayLock, ReplaySource, ReplayTable, TableName, TableSource};

pub use self::journal::Omitted;
use self::journal::Range;
use self::published::Candidates;
pub(crate) use self::removed::Removed;
pub use self::request::{CopyIds, From, ReplayRequest};
use self::request::{checked_run, new_run};
use self::search::SourceSearch;
use self::wal::SlotCoverage;
use crate::assemble::{RunMode, StatusViews, assemble_finite};
use crate::checkpoint::RelayCheckpointStore;
use crate::drive::{OnConfigurationError, RunOutcome, drive};
use crate::error::REPLAY;
use crate::journal::{Restore, covers_stream, how_to_restore};
use crate::process_state::ProcessState;
use crate::source::FiniteSource;
use crate::{Call, RelayOptions};

/// A range whose events are counted, and that can be published.
pub struct PreparedReplay {
    /// The relay's options, with the replay's own route, stream and publisher mode.
    config: RelayOptions,
    /// The name of this run, by which an interrupted replay is resumed.
    run: String,
    /// Whether the user named an earlier run.
    continued: bool,
    /// While this lock is held, the running relay uses a publisher mode that tolerates other publishers.
    lock: Option<HeldReplayLock>,
    /// The events that may be copied because the relay has published them. Set if the copies keep their original ids.
    published: Option<PublishedEvents>,
    /// The duplicate window of the destination, if the copies keep their original ids.
    pub duplicate_window: Option<Duration>,
    /// What the range holds.
    pub found: Found,
    /// Why the running relay prevents this replay.
    pub conflict: Option<Fault>,
}

/// The events that match a request, in the source that was chosen for it.
pub struct Found {
    /// The request, with all missing values filled in.
    request: ReplayRequest,
    events: Events,
    /// The number of events and their range. For the table, only the number is known.
    pub survey: Survey,
    /// Whether `survey` includes the size of the payloads.
    pub has_size: bool,
    /// The events of the range whose rows were removed from the table.
    pub removed: Option<Removed>,
    /// Other events of the range that the replay leaves out.
    pub omitted: Omitted,
    /// Whether the request begins before the first event that the stream has ever had.
    pub precedes_stream: bool,
    /// The events that cannot keep their ids, because the relay is not known to have published them.
    pub unpublished: u64,
    /// The events of the WAL or the table, if the copies keep their original ids.
    candidates: Candidates,
    /// Whether the slot's WAL reaches back to the beginning of the range.
    coverage: SlotCoverage,
}

/// What the events are read from.
enum Events {
    Wal {
        source: Box<ReplaySource>,
        /// The source that has counted the events. Its slot retains the WAL until `source` has its own copy of it.
        kept: Box<ReplaySource>,
        selection: ReplaySelection,
    },
    Journal(Box<Range>),
    Table(Box<TableSource>),
}

/// How a replay has ended.
pub struct Published {
    /// Whether the replay finished or was stopped.
    pub ended: RunOutcome,
    /// The replay's status, with its event counts.
    pub views: Arc<StatusViews>,
    /// The number of journal events whose rows were already deleted when the replay reached them.
    pub gone: u64,
}

impl Found {
    fn new(request: ReplayRequest, events: Events, survey: Survey) -> Self {
        let (has_size, omitted) = (request.from == From::Wal, Omitted::default());
        Self {
            request,
            events,
            survey,
            has_size,
            removed: None,
            omitted,
            precedes_stream: false,
            unpublished: 0,
            candidates: Candidates::default(),
            coverage: SlotCoverage::Complete,
        }
    }

    /// Returns the source, which is never [`From::Auto`].
    pub fn source(&self) -> From {
        self.request.from
    }

    /// Returns whether the source is the WAL, and the range may have events from before the slot's position.
    pub fn may_precede_slot(&self) -> bool {
        self.coverage != SlotCoverage::Complete
    }
}

/// Finds the range and counts what is in it; publishes nothing.
///
/// # Errors
///
/// The range is not available, or the destination cannot accept the events.
pub fn prepare<'a>(
    given: &'a RelayOptions,
    request: ReplayRequest,
    ids: CopyIds,
    reporter: &'a dyn Reporter,
) -> Call<'a, Result<PreparedReplay, Fault>> {
    Box::pin(async move {
        let continued = request.run.is_some();
        let run = request.run.clone().map_or_else(|| Ok(new_run()), checked_run)?;
        let request = ReplayRequest { run: Some(run.clone()), ..request };
        request.check()?;
        // `relay` has the options of the running relay, and `config` those with which the copies are published.
        let relay = &Box::pin(relay::find(given, request.has_lsns())).await?;
        let mut config = destination(relay, &request).await?;
        let mut found =
            Box::pin(SourceSearch { relay, config: &config, request: &request, ids, reporter }.run()).await?;
        if let Some(named) = request.named_events() {
            // The request names its events by id. Those that are neither found nor known to be deleted are omitted.
            let known = found.survey.events + found.removed.and_then(|removed| removed.events).unwrap_or(0);
            found.omitted.ids = named.saturating_sub(known);
        } else if found.source() == From::Table {
            // The table cannot show which rows were deleted, so compare it with the stream.
            let (removed, has_compared_all) = removed::count(relay, &found.request, found.survey.events).await;
            (found.removed, found.omitted.unchecked) = (removed, !has_compared_all);
        }
        // The journal has counted these periods itself, and a range of LSNs that the slot holds has none.
        let is_by_time = found.source() == From::Table || found.source() == From::Wal && request.from_lsn.is_none();
        if is_by_time && request.named_events().is_none() {
            match journal::count_unread_periods(relay, &request).await {
                Ok(periods) => found.omitted.unread_periods = periods,
                // A role that may not read the journal can still replay.
                Err(_) => found.omitted.unchecked = true,
            }
        }
        // If the stream has no atomic batches, the automatic mode would keep only the order within each aggregate. Use
        // `serial` to keep the total order, unless the source is the table, which does not have that order anyway.
        if found.source() != From::Table
            && relay.lane.mode != ModeChoice::Lanes
            && relay::needs_exclusive_stream(&config).await?
        {
            config.lane.mode = ModeChoice::Serial;
        }
        if config.stream.stream == relay.stream.stream {
            Box::pin(check_restored(relay, ids)).await?;
        }
        let (mut published, mut duplicate_window) = (None, None);
        if ids == CopyIds::Original {
            published = Some(Box::pin(published::restrict(relay, &mut found, reporter)).await?);
            let client = waljet_jetstream::connect(&config.nats).await?;
            duplicate_window =
                Some(waljet_jetstream::duplicate_window(&client, &config.nats, &config.stream.stream).await?);
            // With their original ids, copies can be duplicates, and the acknowledgement of a batch does not say which
            // ones were. So use a mode without batches.
            config.lane.mode =
                if relay.lane.mode == ModeChoice::Lanes { ModeChoice::Lanes } else { ModeChoice::Serial };
        }
        let (mut lock, mut conflict) = (None, None);
        // Copies in the relay's own stream could disturb its order. A dry run only reports that.
        if config.stream.stream == relay.stream.stream && found.survey.events > 0 {
            if request.publish {
                lock = relay::acquire_replay_lock(relay).await?;
            } else {
                conflict = relay::conflict(relay).await?;
            }
        }
        Ok(PreparedReplay { config, run, continued, lock, published, duplicate_window, found, conflict })
    })
}

/// Fails if the relay's stream has lost events, and copies would get in the way of restoring them.
async fn check_restored(relay: &RelayOptions, ids: CopyIds) -> Result<(), Fault> {
    let Some(loss) = crate::observe::stream_loss(relay).await else { return Ok(()) };
    let is_in_the_way = match how_to_restore(relay).await? {
        // The copies would take the sequences of the lost events, and reach subscribers before their predecessors.
        Restore::Refill if covers_stream(relay).await? => true,
        // No repair restores the events of a stream that removes consumed messages.
        Restore::Undecidable(_) => false,
        // NATS would drop the restored events as duplicates of the copies, which workers and webhooks ignore.
        _ => ids == CopyIds::Original,
    };
    if is_in_the_way { Err(loss) } else { Ok(()) }
}

/// Finds a position in the relay's stream.
fn seek(relay: &RelayOptions, target: SeekTarget) -> Call<'_, Result<SeekResult, Fault>> {
    Box::pin(async move {
        let client = waljet_jetstream::connect(&relay.nats).await?;
        waljet_jetstream::find_commit(&crate::journal::kept_events(relay, &client, 0).await?, target).await
    })
}

/// Returns the columns to read from each table. If only `one` event is selected, no order column is required.
pub fn replay_tables(config: &RelayOptions, one: bool) -> Result<Vec<ReplayTable>, Fault> {
    if config.outbox.tables.is_empty() {
        let what = "there is no table to read from: events are logical messages";
        return Err(halt(REPLAY, what)
            .hint(hint!("use {}; replay.window sets how long WAL is kept", command("replay --from wal"))));
    }
    let read = |(table, name): (&OutboxTable, &TableName)| {
        let Columns { id, aggregate_type, aggregate_id, event_type, sequence, created_at, .. } =
            Columns::clone(&table.columns);
        // Order by the sequence column, or else by the time column. For a single event, the id will do.
        let Some(order) = sequence.or_else(|| created_at.clone()).or_else(|| one.then(|| id.clone())) else {
            let what = format!(
                "cannot replay from the table: the order in which the rows of {name} were inserted is not known"
            );
            return Err(halt(COLUMN_MISSING, what).hint(
                "set outbox.columns.sequence to a column that grows with each insert, or outbox.columns.created_at to \
                 one with its time",
            ));
        };
        Ok(ReplayTable {
            table: name.clone(),
            order,
            id,
            ids: config.outbox.event_ids(table),
            aggregate_type,
            aggregate_id,
            event_type,
            created_at,
            zone: table.columns.created_at_zone.clone(),
        })
    };
    config.tables().map(read).collect()
}

/// Returns the options with the replay's own route, stream and publisher mode.
async fn destination(relay: &RelayOptions, request: &ReplayRequest) -> Result<RelayOptions, Fault> {
    let mut config = relay.clone();
    if let Some(template) = &request.subject {
        config = routed(config, template)?;
        let client = waljet_jetstream::connect(&config.nats).await?;
        // All subjects of a template begin with the same fixed text, so a single filter matches them.
        let space = config.stream.subject_space.single_filter().unwrap_or_default();
        let stream = waljet_jetstream::stream_of(&client, &config.nats, space).await?;
        if let Some(named) = request.stream.as_ref().filter(|named| **named != stream) {
            let what = format!("the subjects {space:?} belong to stream {stream:?}, not to stream {named:?}");
            return Err(halt(REPLAY, what).hint("choose another --subject, or omit --stream"));
        }
        // Only the relay's own stream is a size-limited cache. Another stream is treated like one of any server.
        config.has_own_broker &= stream == relay.stream.stream;
        config.stream.stream = stream;
    }
    config.lane.mode = ModeChoice::Auto;
    Ok(config)
}

/// Returns the configuration with other subjects.
pub fn routed(mut config: RelayOptions, template: &str) -> Result<RelayOptions, Fault> {
    config.route = config.route.with_template(template).map_err(|why| {
        halt(REPLAY, format!("--subject {template:?} is not a valid subject template: {why}"))
            .hint("begin with fixed text and put fields in braces, such as replay.{aggregate_type}.{event_type}")
    })?;
    config.stream.subject_space = config.route.subject_space();
    config.outbox = config.outbox.with_columns_of(&config.route);
    Ok(config)
}

impl PreparedReplay {
    /// The name of the run.
    pub fn run(&self) -> &str {
        &self.run
    }

    /// The command-line arguments that resume this run later.
    pub fn again(&self) -> String {
        self.found.request.arguments() + if self.published.is_some() { " --keep-ids" } else { "" }
    }

    /// The stream, and the subjects in it.
    pub fn destination(&self) -> (&str, &SubjectSpace) {
        (&self.config.stream.stream, &self.config.stream.subject_space)
    }

    /// Events per second at most.
    pub fn rate(&self) -> Option<NonZeroU32> {
        self.found.request.rate
    }

    /// Publishes the range. `on_progress` is called periodically with the replay's status.
    ///
    /// # Errors
    ///
    /// A fault that needs an operator.
    pub fn publish<'a>(
        self,
        shutdown: &'a mut Shutdown,
        on_progress: &'a mut dyn FnMut(&StatusViews),
    ) -> Job<'a, Published> {
        Box::pin(async move {
            let Self { config, run, continued, lock, published, found: Found { request, events, .. }, .. } = self;
            let gone = Arc::<AtomicU64>::default();
            let (source, selection, places, _kept) = match events {
                Events::Wal { source, kept, selection } => {
                    (FiniteSource::Wal(source), selection, EventPositions::Known, Some(kept))
                }
                Events::Journal(range) => {
                    let source = Box::new(range.read(config.clone(), Arc::clone(&gone)));
                    (FiniteSource::Journal(source), request.filters(), EventPositions::Known, None)
                }
                Events::Table(source) => {
                    (FiniteSource::Table(source), ReplaySelection::default(), EventPositions::Unknown, None)
                }
            };
            let republish = Box::new(Republish { run, selection, places, rate: request.rate });
            let run = RunMode::Copy { republish, continued };
            let mut relay = assemble_finite(
                &config,
                source,
                RelayCheckpointStore::None(NoCheckpoints),
                run,
                &ProcessState::default(),
            )?;
            if let Some(published) = published {
                relay.pipeline = relay.pipeline.keeping_ids(published);
            }
            let (ended, views) = tokio::select! {
                biased;
                driven = Box::pin(drive(relay, OnConfigurationError::Stop, shutdown, on_progress)) => driven?,
                fault = relay::lost(lock) => return Err(fault.into()),
            };
            Ok(Published { ended, views, gone: gone.load(Ordering::Relaxed) })
        })
    }
}
