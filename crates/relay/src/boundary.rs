//! Background task that advances the journal's [`Boundary`], so that the journal can drop its expired entries.
//!
//! The *journal* is PostgreSQL's index of published events, and its *floor* is the lowest sequence that has not
//! expired. After a lost slot, a *catch-up* publishes the outbox rows that the journal does not list. If expired
//! entries were simply dropped, their rows would look missing and be published again. So the relay first *draws a
//! boundary*: it scans the tables (a *survey*) for the highest values of their sequence and time columns, and records
//! these as a watermark below which rows are old. The cleanup makes that unnecessary if it deletes the rows of expired
//! events anyway.

use std::convert::Infallible;
use std::future::pending;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};
use waljet_fault::Fault;
use waljet_pipeline::error::JOURNAL;
use waljet_pipeline::journal::{Boundary, Journal, Survey, Surveyor};
use waljet_pipeline::{Checkpoint, log_fault, next_aligned_tick};
use waljet_postgres::{JournalTable, SharedConnection, survey_tables};

use crate::assemble::StatusViews;
use crate::retention::{check_broker, dead_letter_ids};
use crate::{DeadLetterStore, RelayOptions, checkpoint, journal};

/// How often to poll the relay's in-memory count of checkpoint writes.
const CHECKPOINT_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The delay after recording a boundary, as a multiple of the time it took to scan the tables.
const DELAY_FACTOR: u32 = 100;

/// Caps the delay after a boundary, in units of `retention.interval` (an hour by default). The measured scan time
/// includes the login and the wait for open transactions, so it can be very long.
const MAX_DELAY_INTERVALS: u32 = 360;

/// The maximum number of intervals between two checks of whether a boundary is due.
const MAX_IDLE_INTERVALS: u64 = 64;

/// How long a round of the cleanup may take before it counts as stuck.
const CLEANUP_ROUND_TIMEOUT: Duration = Duration::from_secs(30);

/// Keeps the boundary up to date while the relay runs.
///
/// A boundary usually becomes due soon after the stream changes, so the checks back off exponentially while the stream
/// is unchanged.
pub(crate) async fn run(config: &RelayOptions, shared: SharedConnection, views: &StatusViews) -> Infallible {
    let Some(journal) = journal::table(config, Some(shared)) else { pending().await };
    let servers = ServerSurveyor { config, views, writes: AtomicU64::new(0), survey_millis: AtomicU64::new(0) };
    let (mut last_logged_code, mut missing_since) = (None, None);
    let mut previous_state = None;
    let mut unchanged_rounds = 0_u64;
    let mut cleanup_progress = None;
    servers.checkpoint_changed().await;
    // While the stream is unchanged, only rounds 1, 2, 4, ... query whether a boundary is due. A change in the stream,
    // a due boundary or a fault resets the count.
    loop {
        let messages = views.sink.borrow().messages;
        let stream_state = (views.is_reading(), views.checkpoint().stream_sequence, messages);
        unchanged_rounds =
            if previous_state.replace(stream_state) == Some(stream_state) { unchanged_rounds + 1 } else { 1 };
        let should_check = unchanged_rounds.is_power_of_two() || unchanged_rounds.is_multiple_of(MAX_IDLE_INTERVALS);
        let draw = async {
            let is_due = should_check && views.is_reading() && Boundary::is_due(&journal).await?;
            if is_due && !is_left_to_clean_up(config, &journal, &mut cleanup_progress).await? {
                Boundary::draw(&journal, &servers).await?;
            }
            Ok::<_, Fault>(is_due)
        };
        let was_due = draw.await;
        if !matches!(was_due, Ok(false)) {
            unchanged_rounds = 0;
        }
        match was_due {
            Ok(_) => last_logged_code = None,
            Err(fault) if config.is_change_of_tables(&fault, &mut missing_since) => {}
            // The relay already reports an unreachable server, and the startup checks report an unusable journal.
            Err(fault) if !views.is_reading() || fault.code == JOURNAL || last_logged_code == Some(fault.code) => {}
            Err(fault) => {
                last_logged_code = Some(fault.code);
                log_fault!(
                    warn,
                    fault,
                    "could not record which outbox rows are old, so the journal keeps its expired entries"
                );
            }
        }
        // The longer this round's survey took, the longer the pause, so that surveys put little load on the database.
        let delay = Duration::from_millis(servers.survey_millis.swap(0, Ordering::Relaxed)) * DELAY_FACTOR;
        sleep(delay.clamp(config.retention.interval, config.retention.interval * MAX_DELAY_INTERVALS)).await;
    }
}

/// Returns whether the cleanup is about to delete the rows of the expired events, which makes a new boundary
/// unnecessary. `cleanup_progress` holds the sequence that the cleanup has reached, and when that was first seen.
async fn is_left_to_clean_up(
    config: &RelayOptions,
    journal: &JournalTable,
    cleanup_progress: &mut Option<(u64, Instant)>,
) -> Result<bool, Fault> {
    if !journal::deletes_expired_rows(config) {
        return Ok(false);
    }
    let Some((Boundary { limits: Some(_), settled_to, .. }, floor)) = journal.boundary().await? else {
        return Ok(false);
    };
    // `settled_to` is the sequence that the cleanup has reached. If it has moved, restart the clock.
    cleanup_progress.take_if(|(known_sequence, _)| *known_sequence != settled_to);
    let cleanup_timeout = journal::row_margin(config) + config.retention.interval + CLEANUP_ROUND_TIMEOUT;
    if floor <= settled_to + 1 {
        // The cleanup has passed all expired events.
        return Ok(true);
    }
    let (_, unmoved_since) = cleanup_progress.get_or_insert((settled_to, Instant::now()));
    Ok(unmoved_since.elapsed() < cleanup_timeout)
}

/// Gives [`Boundary::draw`] access to PostgreSQL and NATS.
struct ServerSurveyor<'a> {
    config: &'a RelayOptions,
    views: &'a StatusViews,
    /// The relay's count of checkpoint writes when `checkpoint_changed` last looked at it.
    writes: AtomicU64,
    /// How long the last survey (a scan of the outbox tables) took.
    survey_millis: AtomicU64,
}

impl Surveyor for ServerSurveyor<'_> {
    async fn checkpoint(&self) -> Result<Option<Checkpoint>, Fault> {
        checkpoint::load(self.config).await
    }

    async fn checkpoint_changed(&self) {
        loop {
            sleep_until(next_aligned_tick(CHECKPOINT_POLL_INTERVAL)).await;
            let stored = self.views.checkpoint();
            // Remember the current count, and return if it differs from the remembered one.
            if stored.stream_sequence.is_some() && self.writes.swap(stored.writes, Ordering::Relaxed) != stored.writes {
                return;
            }
        }
    }

    async fn survey(&self) -> Result<Survey, Fault> {
        let (began, tables) = (Instant::now(), Vec::from_iter(self.config.tables()));
        let survey = survey_tables(&self.config.source, &tables).await;
        self.survey_millis.store(began.elapsed().as_millis() as u64, Ordering::Relaxed);
        survey
    }

    /// Returns the ids of the open dead letters if they are stored in NATS. Fails if NATS has lost data meanwhile.
    async fn dead_letters_in_broker(&self, checkpoint: &Checkpoint) -> Result<Vec<String>, Fault> {
        if self.config.dead_letter_store != DeadLetterStore::Nats {
            return Ok(Vec::new());
        }
        let open_ids = dead_letter_ids(self.config).await?;
        check_broker(self.config, checkpoint).await.map(|()| open_ids)
    }
}
