//! Replay: events are published again, as marked copies, while the relay runs.
//!
//! ```text
//!  range ──► WAL, as far as the slot holds it ──┬─► count ──► once more, as copies ──► stream
//!        ├─► journal and outbox, for LSNs     ──┤
//!        └─► outbox table, otherwise          ──┘
//! ```
//!
//! See `docs/contributing/decisions/0008`.

mod journal;
mod relay;
mod removed;
mod wal;

use std::collections::BTreeSet;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use serde::Serialize;
use waljet_event::{SubjectSpace, Timestamp, headers, pasted};
use waljet_fault::hint::command;
use waljet_fault::{Fault, Hint, hint, shell_option};
use waljet_jetstream::{ModeChoice, SeekResult, SeekTarget};
use waljet_job::{Job, Reporter, Shutdown, halt};
use waljet_pipeline::locate::Bound;
use waljet_pipeline::{Columns, NoCheckpoints, OutboxTable, Places, Republish, Selection, Survey};
use waljet_postgres::error::{COLUMN_MISSING, REPLAY_WINDOW};
use waljet_postgres::{HeldReplayLock, ReplayRows, ReplaySource, ReplayTable, TableName, TableSource, server_time};

pub use self::journal::Omitted;
use self::journal::{Kept, Range};
pub use self::removed::Removed;
use crate::assemble::{Run, Views, assemble_finite};
use crate::checkpoint::Store;
use crate::drive::{Ended, OnConfigurationError, drive};
use crate::error::REPLAY;
use crate::process_state::ProcessState;
use crate::source::FiniteSource;
use crate::{Call, RelayOptions};

/// The longest name of a run: it is part of each copy's message id.
const MAX_RUN_LENGTH: usize = 64;
/// The length of a generated run name.
const RUN_LETTERS: usize = 8;

/// Where events are read from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum From {
    /// Whichever has the range
    Auto,
    /// The journal, with the rows of the outbox table
    Journal,
    /// The WAL that the slot holds
    Wal,
    /// The outbox table
    Table,
}

impl From {
    /// Returns the value of `--from`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::Journal => "journal",
            Self::Wal => "wal",
            Self::Table => "table",
        }
    }
}

/// What the user requested.
#[derive(Clone, Debug)]
pub struct ReplayRequest {
    /// Commit LSNs from here on.
    pub from_lsn: Option<Bound>,
    /// Commit LSNs before this.
    pub to_lsn: Option<Bound>,
    /// Committed from here on.
    pub since: Option<Timestamp>,
    /// Committed before this.
    pub until: Option<Timestamp>,
    /// Only these events.
    pub ids: Vec<String>,
    /// Only those of these aggregates, such as `order/42` or `42`.
    pub aggregates: Vec<String>,
    /// Where from.
    pub from: From,
    /// The template of other subjects.
    pub subject: Option<String>,
    /// The stream that stores these subjects.
    pub stream: Option<String>,
    /// Events per second.
    pub rate: Option<NonZeroU32>,
    /// The run that is continued.
    pub run: Option<String>,
    /// Whether the events are published, or only counted.
    pub publish: bool,
    /// Whether it fails if it lacks an event of its range.
    pub is_strict: bool,
}

impl ReplayRequest {
    fn has_lsns(&self) -> bool {
        self.from_lsn.is_some() || self.to_lsn.is_some()
    }

    /// Returns how many events it names, if it selects by ids alone.
    fn named_events(&self) -> Option<u64> {
        let has_more = self.has_lsns() || self.since.or(self.until).is_some() || !self.aggregates.is_empty();
        let ids: BTreeSet<_> = self.ids.iter().map(|id| id.to_ascii_lowercase()).collect();
        (!has_more).then_some(ids.len() as u64)
    }

    /// Returns what it selects beside its LSNs.
    fn filters(&self) -> Selection {
        Selection {
            since: self.since,
            until: self.until,
            ids: self.ids.iter().flat_map(|id| pasted::spellings(id)).collect(),
            aggregates: self.aggregates.clone(),
            ..Selection::default()
        }
    }

    /// Checks that its source can serve it.
    fn check(&self) -> Result<(), Fault> {
        if self.has_lsns() && self.from == From::Table {
            let what =
                "rows of the table have no LSN: --from table works only with --since, --until, --id and --aggregate";
            return Err(halt(REPLAY, what).hint("omit --from"));
        }
        if self.to_lsn.is_some() && self.from_lsn.is_none() && self.since.is_none() {
            let what = "--to-lsn alone does not say where to begin";
            return Err(halt(REPLAY, what).hint("add --from-lsn LSN or --since TIME"));
        }
        Ok(())
    }

    /// Returns the request as command-line arguments.
    fn arguments(&self) -> String {
        let mut all = Vec::new();
        let mut add = |name: &str, value: Option<String>| all.extend(value.map(|value| shell_option(name, &value)));
        add("--run", self.run.clone());
        add("--from", Some(self.from.name().to_owned()));
        add("--from-lsn", self.from_lsn.map(|lsn| lsn.to_string()));
        add("--to-lsn", self.to_lsn.map(|lsn| lsn.to_string()));
        add("--since", self.since.and_then(headers::commit_time));
        add("--until", self.until.and_then(headers::commit_time));
        for id in &self.ids {
            add("--id", Some(id.clone()));
        }
        for aggregate in &self.aggregates {
            add("--aggregate", Some(aggregate.clone()));
        }
        add("--subject", self.subject.clone());
        add("--stream", self.stream.clone());
        add("--rate", self.rate.map(|rate| rate.to_string()));
        all.extend(self.is_strict.then(|| "--strict".to_owned()));
        all.join(" ")
    }
}

/// A range whose events are counted, and that can be published.
pub struct Prepared {
    /// With the replay's own route, stream and lane.
    config: RelayOptions,
    run: String,
    /// Whether the user named an earlier run.
    continued: bool,
    /// Keeps the relay in a mode that allows copies.
    lock: Option<HeldReplayLock>,
    /// What the range holds.
    pub found: Found,
    /// Why the running relay prevents this replay.
    pub conflict: Option<Fault>,
}

/// The events of a request in one source.
pub struct Found {
    /// The request, with all missing values filled in.
    request: ReplayRequest,
    events: Events,
    /// Their number and extent. Of the table only the number is known.
    pub survey: Survey,
    /// Whether the survey has their size.
    pub has_size: bool,
    /// The events of the range whose rows were removed from the table.
    pub removed: Option<Removed>,
    /// What else it does not include.
    pub omitted: Omitted,
    /// Whether the request begins before the first event that the stream has ever had.
    pub precedes_stream: bool,
}

/// What the events are read from.
enum Events {
    Wal {
        source: Box<ReplaySource>,
        /// Holds the WAL until the source has its own copy of the slot.
        kept: Box<ReplaySource>,
        selection: Selection,
    },
    Journal(Box<Range>),
    Table(Box<TableSource>),
}

/// How a replay has ended.
pub struct Published {
    /// Whether it was stopped.
    pub ended: Ended,
    /// Its counts.
    pub views: Arc<Views>,
    /// The events of the journal whose rows were gone when it came to them.
    pub gone: u64,
}

impl Found {
    fn new(request: ReplayRequest, events: Events, survey: Survey) -> Self {
        let (has_size, omitted) = (request.from == From::Wal, Omitted::default());
        Self { request, events, survey, has_size, removed: None, omitted, precedes_stream: false }
    }

    /// Returns the source, which is never [`From::Auto`].
    pub fn source(&self) -> From {
        self.request.from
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
    reporter: &'a dyn Reporter,
) -> Call<'a, Result<Prepared, Fault>> {
    Box::pin(async move {
        let continued = request.run.is_some();
        let run = request.run.clone().map_or_else(|| Ok(new_run()), checked_run)?;
        let request = ReplayRequest { run: Some(run.clone()), ..request };
        request.check()?;
        let relay = &Box::pin(relay::find(given, request.has_lsns())).await?;
        let mut config = destination(relay, &request).await?;
        let mut found = Box::pin(Search { relay, config: &config, request: &request, reporter }.run()).await?;
        if let Some(named) = request.named_events() {
            let known = found.survey.events + found.removed.and_then(|removed| removed.events).unwrap_or(0);
            found.omitted.ids = named.saturating_sub(known);
        } else if found.source() == From::Table {
            let (removed, has_compared_all) = removed::count(relay, &found.request, found.survey.events).await;
            (found.removed, found.omitted.unchecked) = (removed, !has_compared_all);
        }
        // Without batches, copies would keep only the order of each aggregate. The table knows no more than that.
        if found.source() != From::Table && relay.lane.mode != ModeChoice::Lanes && relay::chains(&config).await? {
            config.lane.mode = ModeChoice::Serial;
        }
        let (mut lock, mut conflict) = (None, None);
        if config.stream.stream == relay.stream.stream && found.survey.events > 0 {
            if request.publish {
                lock = relay::enter(relay).await?;
            } else {
                conflict = relay::conflict(relay).await?;
            }
        }
        Ok(Prepared { config, run, continued, lock, found, conflict })
    })
}

/// Chooses the source of a request.
#[derive(Clone, Copy)]
struct Search<'a> {
    relay: &'a RelayOptions,
    /// With the replay's own route and stream.
    config: &'a RelayOptions,
    request: &'a ReplayRequest,
    reporter: &'a dyn Reporter,
}

impl Search<'_> {
    async fn run(self) -> Result<Found, Fault> {
        let Self { relay, request, .. } = self;
        match request.from {
            From::Table => self.in_table().await,
            From::Wal => wal::find(self).await,
            From::Journal => match Kept::open(relay).await? {
                Some(kept) => self.in_journal(kept).await,
                None => Err(no_journal(relay).await),
            },
            From::Auto if request.has_lsns() => match Kept::open(relay).await? {
                None if relay.polls() => Err(no_journal(relay).await),
                None => wal::find(self).await,
                Some(kept) if relay.replay_window.age.is_zero() => self.in_journal(kept).await,
                Some(kept) => match self.in_wal().await? {
                    Some(found) => Ok(found),
                    None => self.in_journal(kept).await,
                },
            },
            // Logical messages exist only in the WAL.
            From::Auto if request.since.is_none() && !relay.outbox.tables.is_empty() => self.in_table().await,
            From::Auto => match self.in_wal().await? {
                Some(found) => Ok(found),
                None => self.in_table().await,
            },
        }
    }

    /// Returns `None` unless the WAL has the whole range.
    async fn in_wal(self) -> Result<Option<Found>, Fault> {
        if self.relay.polls() {
            return Ok(None);
        }
        match wal::find(self).await {
            Err(fault) if fault.code == REPLAY_WINDOW => Ok(None),
            found => found.map(Some),
        }
    }

    async fn in_journal(self, kept: Kept) -> Result<Found, Fault> {
        let Self { relay, config, request, reporter } = self;
        let range = Box::pin(kept.find(relay, request, reporter)).await?;
        // Also without a window, the slot has the WAL that a stopped relay has not read.
        let has_choice = request.from == From::Auto && wal::may_have(relay, request).await?;
        // The replay itself finds the rows that are gone, so it need not read each row twice.
        let count = if request.publish && request.aggregates.is_empty() && !has_choice {
            Box::pin(range.count_entries(config, reporter)).await?
        } else {
            Box::pin(range.count_rows(config, reporter)).await?
        };
        if has_choice
            && !count.is_complete()
            && let Ok(found) = wal::find(self).await
        {
            return Ok(found);
        }
        let request = ReplayRequest {
            from: From::Journal,
            from_lsn: request.from_lsn.or_else(|| request.since.is_none().then_some(Bound::FIRST)),
            to_lsn: count.end().or(request.to_lsn),
            ..request.clone()
        };
        Ok(Found {
            has_size: count.gone.is_some(),
            removed: count.gone.filter(|gone| *gone > 0).map(|gone| Removed { events: Some(gone) }),
            omitted: count.omitted,
            precedes_stream: range.precedes_stream,
            ..Found::new(request, Events::Journal(Box::new(range)), count.survey)
        })
    }

    async fn in_table(self) -> Result<Found, Fault> {
        let (config, mut request) = (self.config, ReplayRequest { from: From::Table, ..self.request.clone() });
        let text = |time: Option<Timestamp>| time.and_then(headers::commit_time);
        let rows = ReplayRows {
            connect: config.source.connect.clone(),
            tables: replay_tables(config, request.ids.len() == 1)?,
            since: text(request.since),
            until: text(request.until),
            ids: request.ids.iter().flat_map(|id| pasted::spellings(id)).collect(),
            aggregates: request.aggregates.clone(),
            last: None,
        };
        let (source, events) = TableSource::replay(&rows).await?;
        // What is committed from now on is not included, also if this run is continued later; ids need no such limit.
        // There is none either if it would leave out a row, such as one with a time in the future.
        if request.until.is_none() && request.ids.is_empty() {
            let now = server_time(&config.source.connect).await?;
            if let Some(time) = headers::commit_time(now)
                && source.is_before(&rows.tables, &time).await?
            {
                request.until = Some(now);
            }
        }
        Ok(Found::new(request, Events::Table(Box::new(source)), Survey { events, ..Survey::default() }))
    }
}

async fn no_journal(relay: &RelayOptions) -> Fault {
    if let Some(journal) = crate::journal::table(relay, None)
        && let Err(refusal) = waljet_pipeline::journal::Journal::head(&journal).await
        && refusal.remedy == waljet_fault::Remedy::Grant
    {
        return halt(REPLAY, refusal.summary()).with_advice(refusal.advice);
    }
    let (why, check) = match relay.against_journal() {
        Some(why) => (format!(": {why}"), Hint::default()),
        None => (String::new(), hint!("{} says why; ", command("check"))),
    };
    let (slot, stream) = (&relay.source.slot, &relay.stream.stream);
    halt(REPLAY, format!("there is no journal of slot {slot:?} and stream {stream:?} to replay from{why}")).hint(hint!(
        "{}select the rows of the table instead: {}",
        check,
        command("replay --since TIME")
    ))
}

/// Finds a place in the relay's stream.
fn seek(relay: &RelayOptions, target: SeekTarget) -> Call<'_, Result<SeekResult, Fault>> {
    Box::pin(async move {
        let client = waljet_jetstream::connect(&relay.nats).await?;
        waljet_jetstream::find_commit(&crate::journal::kept_events(relay, &client, 0).await?, target).await
    })
}

/// Returns what is read of each table. For `one` event, the order of the rows does not matter.
pub fn replay_tables(config: &RelayOptions, one: bool) -> Result<Vec<ReplayTable>, Fault> {
    if config.outbox.tables.is_empty() {
        let what = "there is no table to read from: events are logical messages";
        return Err(halt(REPLAY, what)
            .hint(hint!("use {}; replay.window sets how long WAL is kept", command("replay --from wal"))));
    }
    let read = |(table, name): (&OutboxTable, &TableName)| {
        let Columns { id, aggregate_type, aggregate_id, event_type, sequence, created_at, .. } = table.columns.clone();
        let Some(order) = sequence.or_else(|| created_at.clone()).or_else(|| one.then(|| id.clone())) else {
            let what = format!("the order in which the rows of {name} were inserted is not known");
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
        })
    };
    config.tables().map(read).collect()
}

/// Returns the configuration with the replay's own route, stream and lane.
async fn destination(relay: &RelayOptions, request: &ReplayRequest) -> Result<RelayOptions, Fault> {
    let mut config = relay.clone();
    if let Some(template) = &request.subject {
        config = routed(config, template)?;
        let client = waljet_jetstream::connect(&config.nats).await?;
        // The subjects of a template have one prefix.
        let space = config.stream.subject_space.single_filter().unwrap_or_default();
        let stream = waljet_jetstream::stream_of(&client, &config.nats, space).await?;
        if let Some(named) = request.stream.as_ref().filter(|named| **named != stream) {
            let what = format!("stream {named:?} does not take subjects of {space:?}: {stream:?} does");
            return Err(halt(REPLAY, what).hint("choose another --subject, or omit --stream"));
        }
        // No relay makes room in another stream.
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
    config.outbox = config.outbox.reading(&config.route.columns_of(""));
    Ok(config)
}

/// Generates a name for a run.
fn new_run() -> String {
    std::iter::repeat_with(fastrand::lowercase).take(RUN_LETTERS).collect()
}

fn checked_run(run: String) -> Result<String, Fault> {
    let fits = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    if !run.is_empty() && run.len() <= MAX_RUN_LENGTH && run.chars().all(fits) {
        return Ok(run);
    }
    let what = format!("--run {run:?}: expected up to {MAX_RUN_LENGTH} letters, digits, '-', '_' and '.'");
    Err(halt(REPLAY, what).hint("use the name that the interrupted replay printed"))
}

impl Prepared {
    /// The name of the run.
    pub fn run(&self) -> &str {
        &self.run
    }

    /// The arguments that continue this run at any time.
    pub fn again(&self) -> String {
        self.found.request.arguments()
    }

    /// The stream, and the subjects in it.
    pub fn destination(&self) -> (&str, &SubjectSpace) {
        (&self.config.stream.stream, &self.config.stream.subject_space)
    }

    /// Events per second at most.
    pub fn rate(&self) -> Option<NonZeroU32> {
        self.found.request.rate
    }

    /// Publishes the range. `on_progress` is called now and then with its state.
    ///
    /// # Errors
    ///
    /// A fault that only a person can fix.
    pub fn publish<'a>(self, shutdown: &'a mut Shutdown, on_progress: &'a mut dyn FnMut(&Views)) -> Job<'a, Published> {
        Box::pin(async move {
            let Self { config, run, continued, lock, found: Found { request, events, .. }, .. } = self;
            let gone = Arc::<AtomicU64>::default();
            let (source, selection, places, _kept) = match events {
                Events::Wal { source, kept, selection } => {
                    (FiniteSource::Wal(source), selection, Places::Known, Some(kept))
                }
                Events::Journal(range) => {
                    let source = Box::new(range.read(config.clone(), Arc::clone(&gone)));
                    (FiniteSource::Journal(source), request.filters(), Places::Known, None)
                }
                Events::Table(source) => (FiniteSource::Table(source), Selection::default(), Places::Unknown, None),
            };
            let republish = Box::new(Republish { run, selection, places, rate: request.rate });
            let run = Run::Copy { republish, continued };
            let relay = assemble_finite(&config, source, Store::None(NoCheckpoints), run, &ProcessState::default())?;
            let (ended, views) = tokio::select! {
                biased;
                driven = Box::pin(drive(relay, OnConfigurationError::Stop, shutdown, on_progress)) => driven?,
                fault = relay::lost(lock) => return Err(fault.into()),
            };
            Ok(Published { ended, views, gone: gone.load(Ordering::Relaxed) })
        })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use waljet_event::Lsn;

    use super::wal::selection;
    use super::*;

    fn lsn(lsn: u64) -> Option<Bound> {
        Some(Bound::Lsn(Lsn(lsn)))
    }

    fn request() -> ReplayRequest {
        ReplayRequest {
            from_lsn: None,
            to_lsn: None,
            since: None,
            until: None,
            ids: Vec::new(),
            aggregates: Vec::new(),
            from: From::Auto,
            subject: None,
            stream: None,
            rate: None,
            run: None,
            publish: false,
            is_strict: false,
        }
    }

    #[test]
    fn a_range_of_lsns_needs_a_beginning_and_a_source_that_has_lsns() {
        let to = ReplayRequest { to_lsn: lsn(9), ..request() };
        assert_eq!(to.check().unwrap_err().code, REPLAY);
        assert!(ReplayRequest { since: Some(Timestamp(1)), ..to.clone() }.check().is_ok());
        assert_eq!(ReplayRequest { from_lsn: lsn(1), from: From::Table, ..to }.check().unwrap_err().code, REPLAY);
    }

    #[test]
    fn a_run_is_continued_with_its_resolved_range_and_not_with_what_was_typed() {
        let table = ReplayRequest {
            run: Some("r".to_owned()),
            from: From::Table,
            since: Some(Timestamp::from_unix_micros(0)),
            aggregates: vec!["order/it's 7".to_owned()],
            rate: NonZeroU32::new(5),
            ..request()
        };
        let typed = "--run r --from table --since 1970-01-01T00:00:00.000000Z --aggregate 'order/it'\\''s 7' --rate 5";
        assert_eq!(table.arguments(), typed);
        let wal = ReplayRequest { from: From::Wal, from_lsn: lsn(16), to_lsn: lsn(32), ..request() };
        assert_eq!(wal.arguments(), "--from wal --from-lsn 0/10 --to-lsn 0/20");
    }

    #[test]
    fn nothing_is_asked_for_that_is_committed_after_the_replay_began() {
        assert_eq!(selection(&request(), Lsn(9)).to, Lsn(9));
        assert_eq!(selection(&ReplayRequest { to_lsn: lsn(20), ..request() }, Lsn(9)).to, Lsn(9));
        assert_eq!(selection(&ReplayRequest { to_lsn: lsn(5), ..request() }, Lsn(9)).to, Lsn(5));
    }

    #[test]
    fn a_run_has_a_name_that_fits_into_a_message_id() {
        assert_eq!(checked_run("2026-11_a.b".to_owned()).unwrap(), "2026-11_a.b");
        assert!(checked_run(new_run()).is_ok());
        for run in ["", "a b", "a\r\n", "ä", &"a".repeat(65)] {
            assert_eq!(checked_run(run.to_owned()).unwrap_err().code, REPLAY, "{run:?}");
        }
    }
}
