//! The relay step of `waljet wait`: checks whether due timers, outbox rows and retried dead letters are in the stream.
//!
//! It takes a `CommitWatermark`, and then polls the relay's checkpoint (its record of progress) until that has passed
//! the watermark. A gap in the checkpoint means that events may be missing.

use tokio::time::Instant;
use waljet_config::Config;
use waljet_config::error::CONFIG_CONFLICT;
use waljet_event::Lsn;
use waljet_fault::hint::command;
use waljet_fault::{Fault, counted};
use waljet_jetstream::error::STREAM_MISSING;
use waljet_job::halt;
use waljet_pipeline::dead_letter::{DeadLetterRecord, Scope};
use waljet_pipeline::poll::POLLED;
use waljet_pipeline::{Checkpoint, Checkpoints, DeadLetterState};
use waljet_postgres::installation::coverage::{has_unrecorded_loss, lost_tables};
use waljet_postgres::timers::Timers;
use waljet_postgres::{PolledDatabase, SharedControlConnection, SqlSession, checkpoint_target, slot};
use waljet_relay::checkpoint::RelayCheckpointStore;
use waljet_relay::dead_letters::RelayDeadLetters;
use waljet_relay::source::is_read;
use waljet_relay::{CheckpointStore, RelayOptions, coverage};

use super::report::{Unfinished, UnfinishedState};
use crate::dev_locks::HeldLocks;
use crate::overview::SystemPart;
use crate::streams::Streams;

/// A watermark that separates the transactions committed before a moment from those committed later.
pub(super) enum CommitWatermark {
    /// For a relay that polls.
    Snapshot(String),
    /// For a relay that reads the WAL.
    Position(Lsn),
}

pub(super) struct RelayProgress<'a> {
    options: &'a RelayOptions,
    database: &'a SqlSession,
    checkpoints: RelayCheckpointStore,
    polled: PolledDatabase,
    dead_letters: RelayDeadLetters,
    timers: Option<Timers>,
    streams: &'a Streams,
}

impl<'a> RelayProgress<'a> {
    pub(super) fn new(config: &'a Config, database: &'a SqlSession, streams: &'a Streams) -> Self {
        let options = &config.relay;
        Self {
            options,
            database,
            checkpoints: RelayCheckpointStore::new(options, SharedControlConnection::default()),
            polled: PolledDatabase::new(options.source.clone()),
            dead_letters: RelayDeadLetters::new(options),
            timers: None,
            streams,
        }
    }

    pub(super) fn stream_name(&self) -> &str {
        &self.options.stream.stream
    }

    /// Reports an outbox table whose first rows the relay has not published. The checkpoint says nothing about its rows.
    pub(super) async fn waiting_tables(&self) -> Result<Vec<Unfinished>, Fault> {
        let first = |options: &RelayOptions| {
            let changes = &options.source.changes;
            if let Some(Fault { message, advice, .. }) = coverage::first_waiting(options, changes) {
                return Some(Unfinished { hint: advice, ..Unfinished::waiting(SystemPart::Outbox, "", message) });
            }
            let what =
                format!("the relay has not published the first rows of table {} yet", changes.pending.first()?.0);
            Some(Unfinished::waiting(SystemPart::Outbox, "", what))
        };
        if first(self.options).is_none() {
            return Ok(Vec::new());
        }
        Ok(first(&coverage::narrow(self.options).await?).into_iter().collect())
    }

    /// Reports the timers that were due at `moment`, and have not fired. Ignores those that `waljet copy` has paused.
    pub(super) async fn due_timers(&mut self, moment: Instant) -> Result<Vec<Unfinished>, Fault> {
        let Some(options) = self.options.timers() else { return Ok(Vec::new()) };
        let timers = match self.timers.take() {
            Some(timers) => timers,
            None => Timers::connect(&options).await?,
        };
        let mut unfinished = Vec::new();
        if timers.are_used().await? && !timers.yields().await? {
            // A timer was due at `moment` if it is overdue for at least as long as has elapsed since then. Comparing
            // durations avoids any skew between this machine's clock and the database's.
            let since = moment.elapsed().as_secs_f64();
            let late = timers.late().await?;
            if late.overdue > 0 && late.overdue_seconds >= since {
                let what = format!("{} due, and not fired", counted(late.overdue, "timer"));
                unfinished.push(Unfinished::waiting(SystemPart::Timers, "", what).hint(command("status")));
            }
            unfinished.extend(late.refused_id.map(|id| {
                let what = format!("the outbox has rejected {}", counted(late.refused, "timer"));
                Unfinished::waiting(SystemPart::Timers, "", what).hint(command(format!("trace {id}")))
            }));
        }
        self.timers = Some(timers);
        Ok(unfinished)
    }

    /// Takes the watermark for everything that is committed now.
    pub(super) async fn mark(&self) -> Result<CommitWatermark, Fault> {
        if !self.options.polls() {
            return checkpoint_target(self.database).await.map(CommitWatermark::Position);
        }
        let snapshot = self.database.first_column("note what is committed now", "SELECT pg_current_snapshot()").await?;
        Ok(CommitWatermark::Snapshot(snapshot.concat()))
    }

    /// Returns what was committed before `mark` but is not stored yet. If nothing is pending, sets the stream's `end`.
    pub(super) async fn unfinished(&mut self, mark: &CommitWatermark, end: &mut u64) -> Result<Vec<Unfinished>, Fault> {
        let waiting = |what: &str| Ok(vec![Unfinished::waiting(SystemPart::Relay, "", what).hint(command("status"))]);
        if HeldLocks::read(self.database).await?.shows_set_up() {
            return waiting("waljet dev is starting its parts");
        }
        let checkpoint = self.checkpoints.load().await?;
        if let Some(gap) = checkpoint.as_ref().and_then(|checkpoint| checkpoint.gap.as_ref()) {
            return waiting(&format!("events may be missing: {gap}"));
        }
        if !Box::pin(self.has_passed(mark, checkpoint.as_ref())).await? {
            let is_running = is_read(self.options).await?;
            return waiting(if is_running { "it has not stored all events yet" } else { "no relay reads the outbox" });
        }

        let mut unfinished = Vec::new();
        if self.options.tables_may_change() {
            if self.options.polls() && Box::pin(has_unrecorded_loss(&self.options.source)).await? {
                return waiting("a table was dropped with rows that may not have been published");
            }
            let lost = |Fault { message, code, advice: hint, .. }| Unfinished {
                state: UnfinishedState::Dead,
                hint,
                ..Unfinished::waiting(SystemPart::Outbox, "", format!("{message} [{code}]"))
            };
            unfinished.extend(Box::pin(lost_tables(&self.options.source)).await?.into_iter().map(lost));
        }

        // Check the dead letters before reading the stream's end, because a retried one still extends the stream.
        let (mut dead, mut parked, mut retried) = (0, 0, 0);
        let count = |record: DeadLetterRecord| match record.letter.state {
            DeadLetterState::Dead => dead += 1,
            DeadLetterState::Parked => parked += 1,
            DeadLetterState::Retry => retried += 1,
            DeadLetterState::Stored | DeadLetterState::Discarded => {}
        };
        Box::pin(self.dead_letters.list(&Scope::Open, count)).await?;
        // Parked events wait behind a dead letter. Without one, they are about to be published.
        if retried > 0 || dead == 0 && parked > 0 {
            return waiting("it has not stored the released dead letters yet");
        }

        *end = match self.streams.end(self.stream_name()).await {
            Err(fault) if fault.code == STREAM_MISSING => return waiting(&fault.summary()),
            end => end?,
        };
        if checkpoint.and_then(|checkpoint| checkpoint.stream).is_some_and(|stored| stored.last_sequence > *end) {
            return waiting("the stream has lost messages, which are not stored again yet");
        }
        unfinished.extend((dead > 0).then(|| Unfinished::dead(SystemPart::Relay, "", (dead, parked), "")));
        Ok(unfinished)
    }

    /// Returns whether the relay has published all that precedes `mark`. Fails if it uses another source than
    /// configured.
    async fn has_passed(&self, mark: &CommitWatermark, checkpoint: Option<&Checkpoint>) -> Result<bool, Fault> {
        let Some(checkpoint) = checkpoint else {
            // Rely on the slot only if checkpoints are disabled. Otherwise a missing checkpoint means "not yet": the
            // slot may be a replacement for a lost one, and be ahead of what was published.
            let (CommitWatermark::Position(position), CheckpointStore::None) = (mark, self.options.checkpoint.store)
            else {
                return Ok(false);
            };
            let slot = slot::show(&self.options.source.connect, &self.options.source.slot).await?;
            return Ok(slot.and_then(|slot| slot.confirmed_flush) >= Some(*position));
        };
        match (mark, checkpoint.publication.as_deref() == Some(POLLED)) {
            (CommitWatermark::Position(position), false) => Ok(checkpoint.confirmed.lsn >= *position),
            (CommitWatermark::Snapshot(snapshot), true) => match &checkpoint.visible {
                Some(stored) => Ok(!self.polled.has_rows_between(&stored.snapshot, snapshot).await?),
                None => Ok(false),
            },
            (_, polls) => {
                let source = if polls { "poll" } else { "wal" };
                let what = format!(
                    "cannot wait for the relay: the relay of this database has postgres.source = \
                     {source:?}, but this command does not"
                );
                Err(halt(CONFIG_CONFLICT, what).hint(format!("export WALJET_POSTGRES__SOURCE={source}")))
            }
        }
    }
}
