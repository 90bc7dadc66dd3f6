//! Chooses the source of a replay (which publishes copies of old events), and counts its events there.
//!
//! The sources are the WAL that the slot retains, the outbox table, and the journal (PostgreSQL's index of published
//! events). Unless `--from` names one, a range of LSNs is read from the WAL or the journal, and any other request from
//! the WAL or the table.

use waljet_event::{Timestamp, headers, pasted};
use waljet_fault::hint::command;
use waljet_fault::{Fault, Hint, hint};
use waljet_job::{Reporter, halt};
use waljet_pipeline::locate::Bound;
use waljet_pipeline::{ReplaySelection, Survey, SurveyedEvent, survey};
use waljet_postgres::error::REPLAY_WINDOW;
use waljet_postgres::{ReplayRows, TableSource, server_time};

use super::journal::JournalSnapshot;
use super::published::Candidates;
use super::wal::SlotCoverage;
use super::{CopyIds, Events, Found, From, Removed, ReplayRequest, replay_tables, wal};
use crate::RelayOptions;
use crate::error::REPLAY;

/// The inputs for choosing a request's source and counting its events.
#[derive(Clone, Copy)]
pub(super) struct SourceSearch<'a> {
    /// The options of the running relay.
    pub(super) relay: &'a RelayOptions,
    /// With the replay's own route and stream.
    pub(super) config: &'a RelayOptions,
    pub(super) request: &'a ReplayRequest,
    /// Whether the copies get new message ids, or keep those of the original events (`CopyIds::Original`).
    pub(super) ids: CopyIds,
    pub(super) reporter: &'a dyn Reporter,
}

impl SourceSearch<'_> {
    pub(super) async fn run(self) -> Result<Found, Fault> {
        let Self { relay, request, .. } = self;
        match request.from {
            From::Table => self.in_table().await,
            From::Wal => wal::find(self).await,
            From::Journal => match JournalSnapshot::open(relay).await? {
                Some(snapshot) => self.in_journal(snapshot).await,
                None => Err(no_journal(relay).await),
            },
            From::Auto if request.has_lsns() => match JournalSnapshot::open(relay).await? {
                None if relay.polls() => Err(no_journal(relay).await),
                None => wal::find(self).await,
                // Without `replay.window`, the slot keeps no WAL for replays, so try the journal first.
                Some(snapshot) if relay.replay_window.age.is_zero() => self.in_journal(snapshot).await,
                Some(snapshot) => match self.in_wal().await? {
                    Some(found) => Ok(found),
                    None => self.in_journal(snapshot).await,
                },
            },
            // Without `--since`, read the table. If there is none, the events are logical messages, which only the WAL
            // has.
            From::Auto if request.since.is_none() && !relay.outbox.tables.is_empty() => self.in_table().await,
            From::Auto => match self.in_wal().await? {
                Some(found) => Ok(found),
                None => self.in_table().await,
            },
        }
    }

    /// Returns `None` if the WAL lacks a part of the range.
    async fn in_wal(self) -> Result<Option<Found>, Fault> {
        if self.relay.polls() {
            return Ok(None);
        }
        match wal::find(self).await {
            Err(fault) if fault.code == REPLAY_WINDOW => Ok(None),
            found => Ok(Some(found?).filter(|found| found.coverage != SlotCoverage::LacksRows)),
        }
    }

    /// Counts the events in the journal. If some are unavailable there, the WAL may be chosen instead.
    async fn in_journal(self, snapshot: JournalSnapshot) -> Result<Found, Fault> {
        let Self { relay, config, request, reporter, .. } = self;
        let range = Box::pin(snapshot.find(relay, request, reporter)).await?;
        // Even without `replay.window`, the slot retains the WAL that a stopped relay has not read.
        let may_use_wal = request.from == From::Auto && wal::may_have(relay, request).await?;
        // A replay that publishes will notice missing rows by itself, so counting need not read the rows too. They are
        // read for a dry run, to filter by aggregate, or to decide whether the WAL is the better source.
        let count = if request.publish && request.aggregates.is_empty() && !may_use_wal {
            Box::pin(range.count_entries(config, reporter)).await?
        } else {
            Box::pin(range.count_rows(config, reporter)).await?
        };
        if may_use_wal
            && !count.is_complete()
            && let Ok(Some(found)) = self.in_wal().await
        {
            return Ok(found);
        }
        // Pin the source and the bounds, so that a resumed run selects the same events.
        let request = ReplayRequest {
            from: From::Journal,
            from_lsn: request.from_lsn.or_else(|| request.since.is_none().then_some(Bound::FIRST)),
            to_lsn: count.end().or(request.to_lsn),
            ..request.clone()
        };
        Ok(Found {
            // `gone` counts the journal's events whose rows were deleted from the table. It is `None` if the rows were
            // not read, and then the size of the payloads is unknown too.
            has_size: count.gone.is_some(),
            // The same count for the report, which mentions deleted rows only if some were found.
            removed: count.gone.filter(|gone| *gone > 0).map(|gone| Removed { events: Some(gone) }),
            // What the replay leaves out for other reasons, such as expired messages, accepted gaps and dead letters.
            omitted: count.omitted,
            // Whether the request begins before the first event that the stream has ever had.
            precedes_stream: range.precedes_stream,
            ..Found::new(request, Events::Journal(Box::new(range)), count.survey)
        })
    }

    /// Returns the rows that the request selects.
    fn rows(self) -> Result<ReplayRows, Fault> {
        let Self { config, request, .. } = self;
        let text = |time: Option<Timestamp>| time.and_then(headers::commit_time);
        Ok(ReplayRows {
            connect: config.source.connect.clone(),
            tables: replay_tables(config, request.ids.len() == 1)?,
            since: text(request.since),
            until: text(request.until),
            ids: request.ids.iter().flat_map(|id| pasted::spellings(id)).collect(),
            aggregates: request.aggregates.clone(),
            last: None,
        })
    }

    /// Adds the events of the selected rows to `events`, and returns the number of rows that can never be published.
    pub(super) async fn read_table(self, events: &mut Candidates) -> Result<u64, Fault> {
        let (mut source, _) = TableSource::replay(&self.rows()?).await?;
        let selection = ReplaySelection { to: source.end(), ..ReplaySelection::default() };
        let each = |found: SurveyedEvent<'_>| {
            if let SurveyedEvent::Event(message) = found {
                events.add(message);
            }
        };
        let counts = Box::pin(survey(&mut source, self.config.message_options(), &selection, each, |_| {})).await?;
        Ok(counts.refused)
    }

    async fn in_table(self) -> Result<Found, Fault> {
        let (config, mut request) = (self.config, ReplayRequest { from: From::Table, ..self.request.clone() });
        // A copy may keep its original id only if the relay is known to have published the event. So in that case, read
        // the selected events in advance: `published::restrict` later drops the unpublished ones from these
        // `candidates`. `refused` counts the rows that can never be published.
        let mut candidates = Candidates::default();
        let refused = if self.ids == CopyIds::Original { self.read_table(&mut candidates).await? } else { 0 };
        let rows = self.rows()?;
        let (source, events) = TableSource::replay(&rows).await?;
        // Pin the upper bound to the present, so that a resumed run excludes later commits too. A request by id needs
        // no bound. None is set either if it would exclude a row, such as one with a timestamp in the future.
        if request.until.is_none() && request.ids.is_empty() {
            let now = server_time(&config.source.connect).await?;
            if let Some(time) = headers::commit_time(now)
                && source.is_before(&time).await?
            {
                request.until = Some(now);
            }
        }
        let counts = Survey { events, refused, ..Survey::default() };
        Ok(Found { candidates, ..Found::new(request, Events::Table(Box::new(source)), counts) })
    }
}

/// Explains why there is no journal to replay from.
async fn no_journal(relay: &RelayOptions) -> Fault {
    if let Some(journal) = crate::journal::table(relay, None)
        && let Err(refusal) = waljet_pipeline::journal::Journal::head(&journal).await
        && refusal.remedy == waljet_fault::Remedy::Grant
    {
        return halt(REPLAY, refusal.summary()).with_advice(refusal.advice);
    }
    let (why, check) = match relay.why_no_journal() {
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
