//! Stores the checkpoint: each position is stored before the source may report it.
//!
//! ```text
//!  lane ── progress ──► keeper ── save ──► store
//!                         └─ once it is saved ──► intake ──► standby status
//! ```

use std::future::pending;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::{error, info, warn};
use waljet_event::{Lsn, Timestamp, headers};
use waljet_fault::{Action, Code, Fault};

use crate::checkpoint::{Checkpoint, Checkpoints, Replace};
use crate::error::{
    CHECKPOINT_UNSAVED, DATABASE_CHANGED, GAP_PENDING, OTHER_CLUSTER, PUBLICATION_CHANGED, STREAM_AHEAD,
};
use crate::retry::Backoff;
use crate::status::Monitor;
use crate::{Confirmed, FailureLog, Horizon, LastCommit, StreamMark, checkpoint};

/// The position of an idle relay moves with the WAL of other sessions. Only after this much WAL is it stored at once: each save writes
/// WAL itself, up to a page and a little more.
const SAVE_AT_ONCE: u64 = 64 * 1024;

/// After less WAL, the position is stored once it has waited this long.
const FIRST_DELAY: Duration = Duration::from_secs(3);

/// The wait doubles with each such save, up to this. So saves that cause new WAL cannot cause each other endlessly.
const LONGEST_DELAY: Duration = Duration::from_secs(300);

/// How long the last save before the end may take.
const LAST_SAVE: Duration = Duration::from_secs(2);

/// How often the relay checks whether an unusable store has become usable.
const CHECK_UNUSABLE: Duration = Duration::from_secs(30);

/// Marks the stored settings of a publication under which rows may have been skipped: it makes them different from all real ones.
const MAY_SKIP: char = '?';

/// The progress of the lane.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Progress {
    /// Everything up to here is stored.
    pub(crate) confirmed: Option<Confirmed>,
    /// The last transaction with stored events.
    pub(crate) last_commit: Option<LastCommit>,
    /// The last known state of the stream.
    pub(crate) stream: Option<StreamMark>,
    /// How many connections of the source the lane knows.
    pub(crate) connections: u64,
}

/// Stores checkpoints.
#[derive(Debug)]
pub(crate) struct Keeper<C> {
    store: C,
    interval: Duration,
    clock: fn() -> Timestamp,
    monitor: Arc<Monitor>,
    progress: watch::Receiver<Progress>,
    /// The position that the source may report.
    confirmed: watch::Sender<Option<Lsn>>,
    state: Mutex<State>,
    /// Notified after each new snapshot.
    horizon_changed: Notify,
}

/// The parameters of a keeper.
pub(crate) struct KeeperOptions<C> {
    pub(crate) store: C,
    pub(crate) interval: Duration,
    pub(crate) clock: fn() -> Timestamp,
    pub(crate) monitor: Arc<Monitor>,
    pub(crate) progress: watch::Receiver<Progress>,
    pub(crate) confirmed: watch::Sender<Option<Lsn>>,
}

#[derive(Debug)]
struct State {
    /// What the store contains. `None` if the store is unusable or not wanted: then positions are reported at once.
    saved: Option<Checkpoint>,
    /// The latest position that this process tried to store, whatever the result.
    tried: Option<Confirmed>,
    saved_at: Instant,
    /// The last snapshot, until everything before its position is stored.
    horizon: Option<Horizon>,
    /// The last snapshot for which everything before its position is stored.
    reached: Option<Horizon>,
    /// Events up to here are stored, but the saved snapshot perhaps does not show them.
    unseen: Option<Lsn>,
    /// The settings of the publication for the current connection.
    publication: Option<String>,
    warned: bool,
    /// The failures that were logged.
    logged: FailureLog,
    /// Whether the database has the history that the positions belong to. Before this is proven, no position may replace one that a
    /// restored database still knows.
    proven: bool,
    /// How many connections were reported to the lane. Until it knows the last one, its position may belong to a history that no longer
    /// exists.
    connections: u64,
    /// Whether a gap was detected. No position is stored after that.
    ended: bool,
    /// Whether that gap is stored.
    noted: bool,
    /// Whether the operator has accepted the stored gap, and that could not be stored yet.
    accepted: bool,
}

impl State {
    /// Returns whether a position of the lane may be stored and reported to the server.
    fn accepts(&self, progress: &Progress) -> bool {
        !self.ended && self.proven && progress.connections >= self.connections
    }
}

impl<C: Checkpoints> Keeper<C> {
    pub(crate) fn new(options: KeeperOptions<C>) -> Self {
        let KeeperOptions { store, interval, clock, monitor, progress, confirmed } = options;
        monitor.checkpoint_store(store.name());
        let state = Mutex::new(State {
            saved: None,
            tried: None,
            saved_at: Instant::now(),
            horizon: None,
            reached: None,
            unseen: None,
            publication: None,
            warned: false,
            logged: FailureLog::default(),
            proven: false,
            connections: 0,
            ended: false,
            noted: false,
            accepted: false,
        });
        Self { store, interval, clock, monitor, progress, confirmed, state, horizon_changed: Notify::new() }
    }

    /// Reads the checkpoint for a new connection. `None` if there is none, or if the store is unusable.
    pub(crate) async fn load(&self) -> Result<Option<Checkpoint>, Fault> {
        match self.store.load().await {
            Ok(Some(found)) => {
                self.monitor.checkpoint_saved(&found, false);
                let mut state = self.lock();
                state.saved = Some(found.clone());
                // Keep the stored value if the server does not return one now.
                if state.publication.is_none() {
                    state.publication.clone_from(&found.publication);
                }
                Ok(Some(found))
            }
            Ok(None) => Ok(None),
            Err(fault) => match self.unusable(fault) {
                Ok(()) => Ok(None),
                // The source waits for the checkpoint. Without this prefix, the message would blame the source.
                Err(fault) => Err(Fault { message: format!("checkpoint: {}", fault.message), ..fault }),
            },
        }
    }

    /// How far the slot may be past the stored position.
    pub(crate) fn own_wal(&self) -> u64 {
        self.store.own_wal()
    }

    /// Whether the checkpoint is restored together with the database.
    pub(crate) fn in_database(&self) -> bool {
        self.store.in_database()
    }

    /// Sets whether the database has the known history. Before that is proven, no position is stored.
    pub(crate) fn prove(&self, proven: bool) {
        self.lock().proven = proven;
        self.horizon_changed.notify_one();
    }

    /// Returns whether the current connection has proven the known history.
    pub(crate) fn is_proven(&self) -> bool {
        self.lock().proven
    }

    /// Notes that a connection was reported to the lane.
    pub(crate) fn connected(&self) {
        self.lock().connections += 1;
    }

    /// Starts at a position before the stored one: the next events may be before that, and are not stored yet.
    pub(crate) fn restart_from(&self, from: Lsn) {
        if let Some(saved) = &mut self.lock().saved {
            saved.confirmed.lsn = from;
        }
        self.confirmed.send_if_modified(|confirmed| confirmed.is_some() && confirmed.replace(from) != Some(from));
    }

    /// Returns whether only another relay of this slot can have stored a position.
    pub(crate) fn is_from_another_relay(&self, stored: Confirmed) -> bool {
        self.lock().tried.is_none_or(|tried| tried.history != stored.history || tried.lsn < stored.lsn)
    }

    /// Stores the position where the first connection started, or one that the operator has `accepted`.
    pub(crate) async fn begin(&self, from: Confirmed, accepted: bool) -> Result<(), Fault> {
        if self.store.name() == checkpoint::NONE {
            return Ok(());
        }
        let publication = self.lock().publication.clone();
        let at = (self.clock)();
        // The operator accepted the position; otherwise nothing is stored yet.
        let last_commit = (!accepted && !self.store.in_database()).then_some(LastCommit::NONE);
        let first =
            Checkpoint { confirmed: from, last_commit, stream: None, visible: None, publication, gap: None, at };
        match self.store.save(&first, Replace::Anything).await {
            Ok(()) => {
                self.saved(first);
                Ok(())
            }
            Err(fault) => {
                self.lock().accepted = accepted;
                self.unusable(fault)
            }
        }
    }

    /// Takes the settings of the publication that apply from now on.
    pub(crate) fn set_publication(&self, publication: Option<String>) {
        let mut state = self.lock();
        if publication.is_some() {
            state.publication = publication;
        }
    }

    /// Stores that rows may have been skipped, for the next process: by then, the publication may look as it did before.
    pub(crate) async fn mark_skipped(&self) {
        let checkpoint = {
            let mut state = self.lock();
            let Some(before) = state.publication.take() else { return };
            let marked = format!("{}{MAY_SKIP}", before.trim_end_matches(MAY_SKIP));
            state.publication = Some(marked.clone());
            let Some(saved) = state.saved.clone().filter(|saved| saved.publication.as_ref() != Some(&marked)) else {
                return;
            };
            let confirmed = resume(state.tried, Some(&saved)).unwrap_or(saved.confirmed);
            Checkpoint { confirmed, publication: Some(marked), ..saved }
        };
        // If it fails, the next check of the publication tries it again.
        if let Ok(Ok(())) = timeout(LAST_SAVE, self.store.save(&checkpoint, Replace::Earlier)).await {
            self.saved(checkpoint);
        }
    }

    /// Takes a new snapshot, unless an earlier one is not stored yet.
    pub(crate) fn take_horizon(&self, horizon: Horizon) {
        let confirmed = self.progress.borrow().confirmed;
        let mut state = self.lock();
        if state.horizon.as_ref().is_some_and(|before| confirmed.is_some_and(|confirmed| before.lsn <= confirmed.lsn)) {
            state.reached = state.horizon.take();
        }
        state.horizon.get_or_insert(horizon);
        drop(state);
        self.horizon_changed.notify_one();
    }

    /// Forgets the snapshot of the last connection: its position means nothing in another history.
    pub(crate) fn forget_horizon(&self) {
        let mut state = self.lock();
        (state.horizon, state.reached) = (None, None);
    }

    /// Stores new positions, at most one in each interval. Ends if another relay has stored a gap.
    pub(crate) async fn run(&self) -> Fault {
        let mut progress = self.progress.clone();
        let mut backoff = Backoff::new(crate::RetryOptions::default(), 0);
        let mut delay = SaveDelay::default();
        loop {
            let due = match self.due(&progress.borrow_and_update()) {
                Due::At(due) => {
                    delay = SaveDelay::default();
                    Some(due)
                }
                Due::AfterDelay => Some(delay.due()),
                Due::Never => None,
            };
            tokio::select! {
                changed = progress.changed() => match changed {
                    Ok(()) => continue,
                    Err(_) => pending::<()>().await,
                },
                () = self.horizon_changed.notified() => continue,
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
            }
            loop {
                // Take the latest value. The borrow must end before the save.
                let last = progress.borrow_and_update().clone();
                let Err(fault) = self.save(&last).await else { break };
                if fault.action == Action::Gap {
                    return fault;
                }
                self.failed(&fault);
                sleep(backoff.next_pause(Instant::now(), fault.retry_within)).await;
            }
            backoff.reset();
            delay.wrote();
        }
    }

    /// Stores the last position before the process ends.
    pub(crate) async fn finish(&self) {
        let progress = self.progress.borrow().clone();
        self.due(&progress);
        // Store a position now even if it was not worth a save before: the next start begins exactly there. If the store was unusable
        // until now, it may be usable again, and its position, if it has one, is old.
        let knows_stream = |saved: &Checkpoint| progress.stream.is_none() || progress.stream == saved.stream;
        let is_current = self.lock().saved.as_ref().is_some_and(knows_stream);
        if is_current && *self.confirmed.borrow() >= progress.confirmed.map(|confirmed| confirmed.lsn) {
            return;
        }
        let saved = timeout(LAST_SAVE, self.save(&progress)).await;
        let fault = match saved {
            Ok(Ok(())) => return,
            Ok(Err(fault)) => fault.summary(),
            Err(_) => format!("it took longer than {} s", LAST_SAVE.as_secs()),
        };
        warn!(code = %CHECKPOINT_UNSAVED, error = fault, "the last checkpoint was not stored; the next start reads more of the stream back");
    }

    /// Stores that a gap was detected, and stores nothing after it: it is unknown what a position means to the server now, and whether
    /// another relay already recovers from the gap.
    pub(crate) async fn end_at(&self, gap: &Fault) {
        self.lock().ended = true;
        self.note_gap(gap).await;
    }

    /// Stores that a gap was detected, so that a restart does not ignore it.
    ///
    /// A gap between a database and a stream that do not belong together is not stored: each start detects it until the configuration is
    /// corrected, and the checkpoint may belong to another relay.
    pub(crate) async fn note_gap(&self, fault: &Fault) {
        // The stored checkpoint describes the lost history, or was restored together with the database and describes the present one.
        let went_back = fault.code == DATABASE_CHANGED;
        let found = if went_back { self.store.load().await.ok().flatten() } else { None };
        let Some(mut checkpoint) = found.or_else(|| self.lock().saved.clone()) else { return };
        let noted = checkpoint.gap.is_some() || self.lock().noted;
        if [GAP_PENDING, OTHER_CLUSTER, STREAM_AHEAD].contains(&fault.code) || noted {
            return;
        }
        // The store may have a later position although its answer was lost. It would not replace that by an earlier one.
        if !went_back {
            checkpoint.confirmed = resume(self.lock().tried, Some(&checkpoint)).unwrap_or(checkpoint.confirmed);
        }
        checkpoint.gap = Some(note_of(fault));
        let error = match timeout(LAST_SAVE, self.store.save(&checkpoint, Replace::Earlier)).await {
            Ok(Ok(())) => {
                self.lock().noted = true;
                return;
            }
            Ok(Err(fault)) => fault.summary(),
            Err(_) => format!("it took longer than {} s", LAST_SAVE.as_secs()),
        };
        warn!(code = %CHECKPOINT_UNSAVED, error, "the gap was not stored in the checkpoint");
    }

    /// Returns when a position must be stored. Releases one that need not be stored.
    fn due(&self, progress: &Progress) -> Due {
        let Some(confirmed) = progress.confirmed else { return Due::Never };
        let state = self.lock();
        if !state.accepts(progress) {
            return Due::Never;
        }
        let Some(saved) = &state.saved else {
            self.release(confirmed.lsn);
            let again = state.warned && state.saved_at.elapsed() > CHECK_UNUSABLE;
            return if again { Due::At(Instant::now()) } else { Due::Never };
        };
        // A stored position of another timeline says nothing about the slot of this one.
        let same = confirmed.history == saved.confirmed.history;
        let moved = if same { confirmed.lsn.bytes_since(saved.confirmed.lsn) } else { u64::MAX };
        if moved <= self.store.own_wal() {
            self.release(confirmed.lsn);
        }
        // Save once after the last events, so that reads and deletions of table rows know that these events are stored.
        let shows = |horizon: &Horizon| {
            horizon.lsn <= confirmed.lsn && state.unseen.is_some_and(|unseen| horizon.lsn >= unseen)
        };
        let events = progress.stream.is_some() && progress.stream != saved.stream
            || [&state.horizon, &state.reached].into_iter().flatten().any(shows);
        if events || moved >= SAVE_AT_ONCE {
            Due::At(state.saved_at + self.interval)
        } else if moved > self.store.own_wal() {
            Due::AfterDelay
        } else {
            Due::Never
        }
    }

    async fn save(&self, progress: &Progress) -> Result<(), Fault> {
        let Some(confirmed) = progress.confirmed else { return Ok(()) };
        let (unusable, confirmed, visible, publication, replace) = {
            let mut state = self.lock();
            if !state.accepts(progress) {
                return Ok(());
            }
            let replace = if state.accepted { Replace::Anything } else { Replace::Earlier };
            let reached =
                state.horizon.take_if(|horizon| horizon.lsn <= confirmed.lsn).or_else(|| state.reached.take());
            if progress.stream.is_some() && state.saved.as_ref().is_none_or(|saved| progress.stream != saved.stream) {
                state.unseen = Some(confirmed.lsn);
            }
            // If the save fails, the next one must show as much.
            let shown = reached.as_ref().map(|horizon| horizon.lsn);
            state.unseen.take_if(|unseen| shown.is_some_and(|shown| shown >= *unseen));
            let before = || state.saved.as_ref().and_then(|saved| saved.visible.clone());
            let known = before()
                .filter(|_| state.saved.as_ref().is_some_and(|saved| saved.confirmed.history == confirmed.history));
            let visible = reached.map(|horizon| horizon.visible.with(known.as_ref())).or_else(before);
            let confirmed = resume(Some(confirmed), state.saved.as_ref()).unwrap_or(confirmed);
            (state.saved.is_none(), confirmed, visible, state.publication.clone(), replace)
        };
        // The position of an idle relay moves even if it has never reached the broker.
        let stream = progress.stream.clone().or_else(|| self.lock().saved.as_ref()?.stream.clone());
        let before = || self.lock().saved.as_ref().and_then(|saved| saved.last_commit);
        let last_commit = if self.store.in_database() { None } else { progress.last_commit.or_else(before) };
        let next = Checkpoint { confirmed, last_commit, stream, visible, publication, gap: None, at: (self.clock)() };
        if unusable && self.store.name() == checkpoint::NONE {
            self.release(confirmed.lsn);
            return Ok(());
        }
        self.lock().tried = Some(confirmed);
        match self.store.save(&next, replace).await {
            Ok(()) if unusable => info!(store = self.store.name(), "checkpoints are stored from now on"),
            Ok(()) => {}
            Err(fault) if unusable => {
                self.lock().saved_at = Instant::now();
                self.release(confirmed.lsn);
                return self.unusable(fault);
            }
            Err(fault) => return Err(fault),
        }
        self.saved(next);
        self.release(confirmed.lsn);
        Ok(())
    }

    /// Lets the source report a position.
    fn release(&self, lsn: Lsn) {
        self.confirmed.send_if_modified(|confirmed| {
            let raise = *confirmed < Some(lsn);
            if raise {
                *confirmed = Some(lsn);
            }
            raise
        });
    }

    fn saved(&self, checkpoint: Checkpoint) {
        self.monitor.checkpoint_saved(&checkpoint, true);
        let mut state = self.lock();
        state.saved = Some(checkpoint);
        state.saved_at = Instant::now();
        state.warned = false;
        state.accepted = false;
        if state.logged.is_over() {
            info!("checkpoint stored again");
        }
    }

    /// Handles the fault of a store that never contained anything: the relay continues without a checkpoint, and logs a warning.
    fn unusable(&self, fault: Fault) -> Result<(), Fault> {
        let mut state = self.lock();
        if state.saved.is_some() || matches!(fault.action, Action::Retry) {
            return Err(fault);
        }
        self.monitor.checkpoint_fault(&fault);
        if !std::mem::replace(&mut state.warned, true) {
            let (code, error, hint) = (fault.code, fault.summary(), fault.hint.as_deref().unwrap_or(""));
            warn!(%code, error, hint, "continuing without a stored checkpoint: changes of the slot or the stream while the relay is not running cannot be detected");
        }
        Ok(())
    }

    fn failed(&self, fault: &Fault) {
        self.monitor.checkpoint_fault(fault);
        if !self.lock().logged.should_log(fault.code) {
            return;
        }
        let (code, error, hint) = (fault.code, fault.summary(), fault.hint.as_deref().unwrap_or(""));
        if fault.action == Action::Retry {
            warn!(%code, error, hint, "checkpoint not stored yet; events are still published, but no position is confirmed until it is stored");
        } else {
            error!(%code, error, hint, "checkpoint not stored; events are still published, but no position is confirmed until it is stored");
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// When a position must be stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Due {
    /// At this time.
    At(Instant),
    /// Once it has waited for a while.
    AfterDelay,
    /// Not at all.
    Never,
}

/// How long a position that is hardly worth a save has waited, and how long it must wait.
#[derive(Debug, Default)]
struct SaveDelay {
    since: Option<Instant>,
    writes: u32,
}

impl SaveDelay {
    /// Returns when it has waited long enough.
    fn due(&mut self) -> Instant {
        let since = *self.since.get_or_insert_with(Instant::now);
        since + FIRST_DELAY.saturating_mul(1 << self.writes.min(16)).min(LONGEST_DELAY)
    }

    /// Notes a save, whatever its reason.
    fn wrote(&mut self) {
        self.writes += u32::from(self.since.take().is_some());
    }
}

/// Returns where to resume: at the position that this process knows, unless the store has a later one. Then another relay had this slot,
/// and may have followed the database to a later timeline.
pub(crate) fn resume(own: Option<Confirmed>, stored: Option<&Checkpoint>) -> Option<Confirmed> {
    match (own, stored.map(|stored| stored.confirmed)) {
        (Some(own), Some(stored)) if own.follows(stored) => Some(own),
        (own, stored) => stored.or(own),
    }
}

/// Adds to the fault of a gap since when events may be missing.
pub fn date(fault: &mut Fault, stored: &Checkpoint) {
    if let Some(at) = headers::commit_time(stored.at) {
        fault.message.push_str(&format!("; the last checkpoint is from {at}"));
    }
}

/// Creates the fault of a server that may have skipped rows past a position because the publication was changed.
#[must_use]
pub fn publication_changed(confirmed: Lsn) -> Fault {
    let what = format!(
        "the publication was changed: rows that were committed after {confirmed} may have been skipped by the server"
    );
    Fault::new(PUBLICATION_CHANGED, what)
        .hint("waljet run publishes from the table what is missing; waljet run --accept-gap continues without it")
}

/// Returns the text of a gap for the checkpoint.
fn note_of(fault: &Fault) -> String {
    format!("{} [{}]", fault.summary(), fault.code)
}

/// Returns whether the text of a stored gap has this code.
#[must_use]
pub fn notes(gap: &str, code: Code) -> bool {
    gap.strip_suffix(']').and_then(|gap| gap.strip_suffix(code.name())).is_some_and(|gap| gap.ends_with('['))
}

#[cfg(test)]
mod tests {
    use waljet_event::History;

    use super::*;
    use crate::checkpoint::pending_gap;

    #[test]
    fn a_stored_gap_is_identified_by_its_code() {
        let gap = note_of(&Fault::new(PUBLICATION_CHANGED, "what"));
        assert!(notes(&gap, PUBLICATION_CHANGED) && !notes(&gap, GAP_PENDING));
        assert!(notes(&pending_gap(&gap).message, PUBLICATION_CHANGED));
    }

    fn confirmed(timeline: u32, lsn: u64) -> Confirmed {
        Confirmed { history: History { system_id: 7, timeline }, lsn: Lsn(lsn) }
    }

    fn checkpoint(timeline: u32, lsn: u64) -> Checkpoint {
        Checkpoint {
            confirmed: confirmed(timeline, lsn),
            last_commit: None,
            stream: None,
            visible: None,
            publication: None,
            gap: None,
            at: Timestamp(0),
        }
    }

    #[test]
    fn the_later_position_of_one_history_counts() {
        assert_eq!(resume(None, None), None);
        assert_eq!(resume(Some(confirmed(1, 5)), None), Some(confirmed(1, 5)));
        assert_eq!(resume(None, Some(&checkpoint(1, 5))), Some(confirmed(1, 5)));
        assert_eq!(resume(Some(confirmed(1, 5)), Some(&checkpoint(1, 9))), Some(confirmed(1, 9)));
        assert_eq!(resume(Some(confirmed(1, 9)), Some(&checkpoint(1, 5))), Some(confirmed(1, 9)));
    }

    #[test]
    fn of_two_timelines_the_later_one_counts() {
        assert_eq!(resume(Some(confirmed(1, 9)), Some(&checkpoint(2, 5))), Some(confirmed(2, 5)));
        assert_eq!(resume(Some(confirmed(2, 5)), Some(&checkpoint(1, 9))), Some(confirmed(2, 5)));
    }
}
