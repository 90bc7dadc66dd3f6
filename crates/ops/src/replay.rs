//! `waljet replay`: publishes a range of past events once more, while the relay keeps running. The new messages are
//! called copies, and a header marks them with the name of their replay (its "run").
//!
//! `prepare` finds and counts the events in the WAL, the outbox table or the journal (the relay's index of published
//! events). `Replay::dry_run` reports that plan, and `Replay::publish` carries it out. The work is done by
//! `waljet_relay::replay`. This file builds the report, and explains which events the replay cannot include, such as
//! those whose outbox rows were deleted. A replay that may lack events is "partial".

use std::num::NonZeroU32;
use std::time::{Duration, Instant};

use serde::Serialize;
use waljet_event::{Lsn, Timestamp, headers};
use waljet_fault::hint::command;
use waljet_fault::{Hint, counted, hint};
use waljet_jetstream::Copier;
use waljet_job::error::CONFIRMATION;
use waljet_job::units::format_duration;
use waljet_job::{Exit, Failure, Job, Reporter, Shutdown, halt};
use waljet_pipeline::Survey;
use waljet_postgres::error::REPLAY_WINDOW;
use waljet_relay::RelayOptions;
use waljet_relay::assemble::StatusViews;
use waljet_relay::drive::RunOutcome;
use waljet_relay::replay::{self, CopyIds, From, Omitted, PreparedReplay, Published, ReplayRequest};

use crate::{HOW_TO_ASK, OperationOutcome};

/// What a replay publishes, and where.
#[derive(Debug, Serialize)]
pub struct ReplayPlan {
    /// The name of the run.
    pub run: String,
    /// Where the events are read from.
    pub from: From,
    /// How many events the range has.
    pub events: u64,
    /// The total size of the events, if they were read in order to count them.
    pub bytes: Option<u64>,
    /// The first commit.
    pub first: Option<Commit>,
    /// Whether the range begins before the first event that the stream has ever had.
    pub precedes_stream: bool,
    /// The last commit.
    pub last: Option<Commit>,
    /// The arguments that continue this run.
    again: String,
    /// Rows that can never be published.
    pub refused: u64,
    /// The number of events in the range whose rows were removed.
    pub removed: Option<u64>,
    /// Whether any rows in the range were removed, even if their number is unknown.
    pub rows_removed: bool,
    /// Whether the replay lacks, or may lack, some events of the range.
    pub partial: bool,
    /// Other events that the replay does not include.
    omitted: Omitted,
    /// Whether the range may have events from before the WAL that the slot holds.
    may_precede_slot: bool,
    /// Whether the copies keep their original ids.
    keep_ids: bool,
    /// The events left out because of `keep_ids`: the relay is not known to have published them.
    unpublished: u64,
    /// Why the running relay prevents the replay.
    #[serde(rename = "hindrance")]
    conflict: Option<String>,
    /// The stream of the copies.
    pub stream: String,
    /// The subjects of the copies.
    pub subjects: String,
    /// The destinations to which NATS forwards the copies.
    pub copied_to: Vec<Copier>,
    /// The rate limit, in events per second.
    pub rate: Option<NonZeroU32>,
    /// Set once the replay has published.
    #[serde(flatten)]
    result: Option<PublishCounts>,
}

/// The commit of an event.
#[derive(Debug, Serialize)]
pub struct Commit {
    /// The LSN of the commit.
    pub commit_lsn: String,
    /// The time of the commit.
    pub commit_time: Timestamp,
}

#[derive(Debug, Serialize)]
struct PublishCounts {
    published: u64,
    already_published: u64,
    /// The part of `already_published` that NATS dropped as duplicates.
    duplicates: u64,
    seconds: f64,
}

/// A prepared replay, which has counted its events but not published any yet.
pub struct Replay {
    /// What the replay would publish.
    pub plan: ReplayPlan,
    prepared: PreparedReplay,
    /// Whether the events are selected by id or aggregate.
    selects_by_name: bool,
    /// Whether any partial replay counts as a failure.
    is_strict: bool,
}

/// Finds the range, and counts what is in it.
pub fn prepare<'a>(
    relay: &'a RelayOptions,
    request: ReplayRequest,
    ids: CopyIds,
    reporter: &'a dyn Reporter,
) -> Job<'a, Replay> {
    Box::pin(async move {
        let selects_by_name = !request.ids.is_empty() || !request.aggregates.is_empty();
        let is_strict = request.is_strict;
        let prepared = replay::prepare(relay, request, ids, reporter).await?;
        let mut plan = ReplayPlan::of(&prepared);
        plan.partial = plan.lacks_events() || plan.omitted.relay_at.is_some();
        // Look for streams that would receive the copies too. Skip that for the built-in server, which keeps no other
        // streams, and may be on another machine.
        if plan.events > 0 && !relay.has_own_broker {
            // Tolerate an error here, because some dry runs must work without NATS.
            let (stream, subjects) = prepared.destination();
            let found = waljet_jetstream::copiers(&relay.nats, stream, subjects.clone(), None).await;
            plan.copied_to = found.unwrap_or_else(|_| vec![Copier::Unknown]);
        }
        Ok(Replay { plan, prepared, selects_by_name, is_strict })
    })
}

impl Replay {
    /// Reports the plan, and why nothing was published.
    pub fn dry_run(self) -> OperationOutcome<ReplayPlan> {
        let ReplayPlan { events, stream, .. } = &self.plan;
        let fails = self.plan.fails(self.is_strict);
        if *events == 0 {
            if self.plan.omitted.expired > 0 {
                let fault =
                    halt(REPLAY_WINDOW, "nothing can be replayed: the journal no longer has any event of the range");
                let hint = self.plan.expired_hint();
                return OperationOutcome::of(self.plan).and(Err(fault.hint(hint))).shows_fault(fails);
            }
            let why =
                if self.plan.from == From::Table { ": the table has no such rows, or they were removed" } else { "" };
            let how_to_ask = self.selects_by_name.then_some(HOW_TO_ASK);
            let result = if self.plan.partial {
                "no event can be published, but the range may have events that are not included".to_owned()
            } else {
                format!("there is nothing to publish{why}")
            };
            let outcome = OperationOutcome::of(self.plan).remark(result);
            return outcome.remarks(how_to_ask).shows_fault(fails);
        }
        let conflict = self.prepared.conflict.map(|fault| {
            hint!("not possible while the relay runs: {}; {}", fault.message, fault.advice.unwrap_or_default())
        });
        let what = format!("{} would be published to stream {stream:?} once more", counted(*events, "event"));
        // A dry run is no error, but it still prints the error code and exits with `Usage`: scripts rely on both.
        let result = format!("dry run: {what}; add --yes to do it [{CONFIRMATION}]");
        let ids = ids_remark(self.prepared.duplicate_window);
        OperationOutcome {
            exit: Exit::Usage,
            ..OperationOutcome::of(self.plan).remarks(conflict).remark(ids).remark(result)
        }
        .shows_fault(fails)
    }

    /// Publishes the copies.
    pub fn publish<'a>(
        self,
        shutdown: &'a mut Shutdown,
        reporter: &'a dyn Reporter,
    ) -> Job<'a, OperationOutcome<ReplayPlan>> {
        Box::pin(async move {
            let Self { mut plan, prepared, is_strict, .. } = self;
            let to_continue =
                hint!("to continue without duplicates: {}", command(format!("replay {} --yes", plan.again)));
            let events = plan.events;
            let began = Instant::now();
            let mut progress = reporter.begin("replay");
            let mut show = |views: &StatusViews| {
                progress.show(views.settled().min(events), events);
                progress.waits_for(views.reason());
            };
            let duplicate_window = prepared.duplicate_window;
            let published = prepared.publish(shutdown, &mut show).await;
            let Published { ended, views, gone } =
                published.inspect_err(|_: &Failure| reporter.advise(&to_continue))?;

            // Correct the plan for rows that turned out to be gone. Either the plan counted their events without
            // reading the rows, or they were deleted in the meantime.
            let newly_gone = gone.saturating_sub(plan.removed.unwrap_or(0));
            if newly_gone > 0 {
                plan.events = events.saturating_sub(newly_gone);
                plan.removed = Some(gone);
                plan.rows_removed = true;
            }
            let omissions = if plan.from == From::Journal { plan.omissions() } else { Vec::new() };
            let omissions = omissions.into_iter().map(|what| hint!("not included: {}", what));

            let counts = views.events();
            let seconds = began.elapsed().as_secs_f64();
            let published = counts.stored;
            let already_there = counts.duplicate + counts.skipped;
            plan.result = Some(PublishCounts {
                published,
                already_published: already_there,
                duplicates: counts.duplicate,
                seconds,
            });
            // With new ids, a duplicate means that this run has published the copy before. With the original ids, it
            // means that NATS still remembers the original, so the event gets no copy at all.
            let dropped = if plan.keep_ids { counts.duplicate } else { 0 };
            let done = format!(
                "run {}: published {} in {seconds:.1} s; {} {} published already",
                plan.run,
                counted(published, "event"),
                already_there - dropped,
                if already_there - dropped == 1 { "was" } else { "were" }
            );
            let dropped_remark = duplicate_window.filter(|_| dropped > 0).map(|window| {
                hint!(
                    "NATS dropped {dropped} of the copies as duplicates, because the stream stored their ids within \
                     its duplicate window; wait {}, then publish them: {}",
                    format_duration(window),
                    command(format!("replay {} --yes", plan.again))
                )
            });

            let events_left = plan.events.saturating_sub(views.settled());
            let unfinished = match (ended, events_left) {
                (RunOutcome::Done, 0) => None,
                (RunOutcome::Done, left) if plan.from == From::Journal => Some(hint!(
                    "{} could not be published: expired meanwhile, or rejected by the stream",
                    counted(left, "event")
                )),
                (RunOutcome::Done, left) => {
                    Some(hint!("{} could not be published; the log says why", counted(left, "event")))
                }
                (RunOutcome::Stopped, _) => Some(to_continue),
            };
            plan.partial |= plan.rows_removed || unfinished.is_some() || dropped > 0;
            let exit = match unfinished {
                Some(_) => Exit::Failed,
                None if plan.fails(is_strict) || plan.is_known_to_lack_events() || dropped > 0 => Exit::CheckFault,
                None => Exit::Done,
            };
            Ok(OperationOutcome {
                exit,
                ..OperationOutcome::of(plan).remark(done).remarks(omissions).remarks(dropped_remark).remarks(unfinished)
            })
        })
    }
}

/// Says what the ids of the copies mean for consumers. There is a duplicate window if the copies keep their ids.
fn ids_remark(duplicate_window: Option<Duration>) -> Hint {
    match duplicate_window {
        Some(window) => hint!(
            "the copies keep their original Nats-Msg-Id, so NATS drops a copy if the stream stored that id within its \
             duplicate window of {}",
            format_duration(window)
        ),
        None => hint!(
            "the copies get new ids, so a consumer that deduplicates by Nats-Msg-Id does not recognize them; add \
             --keep-ids to keep the original ids, or let one consumer read the stream again: {}",
            command("seek --time TIME --consumer NAME")
        ),
    }
}

impl ReplayPlan {
    /// Says how much of its range a partial replay has published.
    pub fn shortfall(&self) -> Option<String> {
        let counts = self.result.as_ref().filter(|_| self.partial)?;
        let removed = self.removed.map(|gone| format!("; not included: {} without a row", counted(gone, "event")));
        let dropped = if self.keep_ids { counts.duplicates } else { 0 };
        let rest = match (dropped, removed) {
            (0, removed) => removed.unwrap_or_else(|| "; the range may have more".to_owned()),
            (_, removed) => format!("; NATS dropped {}{}", counted(dropped, "duplicate"), removed.unwrap_or_default()),
        };
        Some(format!(
            "published only {}{rest}",
            counted(counts.published + counts.already_published - dropped, "event")
        ))
    }

    /// Returns whether events of the range certainly exist that the replay does not include.
    fn is_known_to_lack_events(&self) -> bool {
        self.rows_removed || self.refused + self.unpublished + self.omitted.ids + self.omitted.dead_letters > 0
    }

    /// Returns whether events may be missing. Those that a stopped relay has not read do not count: it will publish them.
    fn lacks_events(&self) -> bool {
        self.is_known_to_lack_events()
            || self.may_precede_slot
            || Omitted { relay_at: None, ..self.omitted } != Omitted::default()
    }

    /// Returns whether even a dry run must exit with a fault: events may be missing, and either the replay `is_strict`
    /// or there are none to publish.
    fn fails(&self, is_strict: bool) -> bool {
        if is_strict { self.partial } else { self.events == 0 && self.lacks_events() }
    }

    /// Says which events of the range are not included, and how to get them.
    pub fn omissions(&self) -> Vec<Hint> {
        let Omitted {
            ids, unchecked, expired, unknown, gaps, gaps_since, unread_periods, dead_letters, relay_at, ..
        } = self.omitted;
        let mut all = Vec::from_iter(self.rows_removed.then(|| self.removed_rows_hint()));
        let source = self.from.name();
        all.extend((ids > 0).then(|| hint!("{ids} of the ids, which the {source} lacks: {}", command("trace ID"))));
        all.extend(unchecked.then(|| {
            "any events without a row in the part of the range that the stream lacks, or that could not be read".into()
        }));
        all.extend(self.may_precede_slot.then(|| {
            hint!(
                "any events from before the WAL that the slot holds; if they have rows in the table: {}",
                command("replay --since TIME --from table")
            )
        }));
        all.extend((self.unpublished > 0).then(|| {
            hint!(
                "{} that neither the journal nor the stream shows as published; only a replay without --keep-ids \
                 copies such events",
                counted(self.unpublished, "event")
            )
        }));
        all.extend((expired > 0).then(|| {
            let (messages, hint) = (counted(expired, "message"), self.expired_hint());
            hint!("any events among the first {messages}, which have expired from the stream and the journal; {}", hint)
        }));
        all.extend((unknown > 0).then(|| {
            let messages = counted(unknown, "message");
            hint!(
                "{messages} that neither the journal nor the stream has; {} reads the table",
                command("replay --since TIME")
            )
        }));
        all.extend(gaps_since.and_then(headers::commit_time).map(|since| {
            hint!(
                "any events of {} that the relay has continued without; the table may have their rows: {}",
                counted(gaps, "accepted gap"),
                command(format!("replay --since {since} --from table"))
            )
        }));
        all.extend((unread_periods > 0).then(|| {
            hint!(
                "any events whose rows were deleted in {} in which no slot had them",
                counted(unread_periods, "period")
            )
        }));
        all.extend((dead_letters > 0).then(|| {
            hint!(
                "{} that the relay could not publish: {}",
                counted(dead_letters, "event"),
                command("dead-letters list")
            )
        }));
        all.extend(relay_at.map(|lsn| {
            hint!(
                "any events after {lsn} that the relay has not published yet, since it is stopped or behind: {}",
                command("status")
            )
        }));
        all
    }

    /// Describes the events whose outbox rows were deleted.
    fn removed_rows_hint(&self) -> Hint {
        let events = self.removed.map_or_else(|| "an unknown number of events".into(), |gone| counted(gone, "event"));
        let rows = if self.removed == Some(1) { "row is" } else { "rows are" };
        let start_flag = if self.from == From::Journal { "--lsn LSN" } else { "--time TIME" };
        let seek = command(format!("seek {start_flag} --consumer NAME"));
        hint!("{events} whose {rows} gone; a consumer can read what the stream still has: {}", seek)
    }

    /// Returns the hint for events that have expired from the stream and the journal.
    fn expired_hint(&self) -> Hint {
        let until = self.omitted.expired_before.unwrap_or_else(waljet_job::now);
        let until = headers::commit_time(until).unwrap_or_default();
        hint!("the table may still have their rows: {}", command(format!("replay --until {until}")))
    }

    fn of(prepared: &PreparedReplay) -> Self {
        let found = &prepared.found;
        let Survey { events, bytes, first, last, refused } = found.survey;
        let (stream, subjects) = prepared.destination();
        let commit = |(lsn, commit_time): (Lsn, Timestamp)| Commit { commit_lsn: lsn.to_string(), commit_time };
        Self {
            run: prepared.run().to_owned(),
            from: found.source(),
            events,
            bytes: found.has_size.then_some(bytes),
            first: first.map(commit),
            precedes_stream: found.precedes_stream,
            last: last.map(commit),
            again: prepared.again(),
            refused,
            removed: found.removed.and_then(|removed| removed.events),
            rows_removed: found.removed.is_some(),
            partial: false,
            omitted: found.omitted,
            may_precede_slot: found.may_precede_slot(),
            keep_ids: prepared.duplicate_window.is_some(),
            unpublished: found.unpublished,
            conflict: prepared.conflict.as_ref().map(|fault| fault.message.clone()),
            stream: stream.to_owned(),
            subjects: subjects.to_string(),
            copied_to: Vec::new(),
            rate: prepared.rate(),
            result: None,
        }
    }
}
