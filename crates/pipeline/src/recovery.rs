//! Recovery: events that the slot no longer sends are published from the outbox tables, and then the relay continues with the slot.
//!
//! ```text
//!  look ── plan ──┬─ nothing is missing
//!                 ├─ the slot contains all of it: the relay continues at its position
//!                 └─ the tables contain it ── checkpoint "not finished" ── slot, with a snapshot ── publish ── checkpoint
//! ```
//!
//! Before a slot is dropped, created or moved, the stored checkpoint says that a recovery is not finished. It does not change until
//! everything is stored. After a crash, the next start detects a gap and repeats the recovery; events that are already stored are found
//! in the stream by their ids. The servers are accessed through [`Site`], [`Rows`] and [`Passes`]. These report facts and execute steps,
//! but decide nothing, so that all rules run in the simulation.

mod loss;
mod operator;
mod pass_store;
mod plan;
mod remains;
mod rows;

use std::collections::HashSet;
use std::future::Future;

use tracing::{info, warn};
use waljet_event::{Lsn, Position, Timestamp};
use waljet_fault::Fault;

use self::loss::Loss;
pub use self::operator::{after_advance, after_lost_checkpoint, after_new_slot};
pub use self::pass_store::PassStore;
use self::plan::{AFTER_LOSS, Past, Plan, Stored, UNFINISHED, plan};
pub use self::plan::{Policy, SlotPosition, closes};
pub use self::remains::Remains;
pub use self::rows::{KnownId, RowId, Rows};
use crate::error::{CATCH_UP, PUBLICATION_CHANGED, STREAM_WENT_BACK};
use crate::poll::POLLED;
use crate::{
    Checkpoint, Checkpoints, Confirmed, IdDigest, Identity, LastCommit, Replace, StreamMark, Visible, notes,
    publication_changed,
};

/// What a recovery finds at its start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    /// The identity of the server. Its publication sends the tables' rows.
    pub server: Identity,
    /// The relay's slot, if it exists.
    pub slot: Option<SlotPosition>,
    /// Whether the server is a standby. A standby does not know which transactions are still open on its primary.
    pub standby: bool,
    /// Whether the rows of all tables contain the transaction that wrote them.
    pub rows_have_xid: bool,
}

/// The rows that are read from the tables: those that are visible in one snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snapshot {
    /// Everything that was committed before this position is in the snapshot. A slot that continues from here sends the rest.
    pub at: Confirmed,
    /// The snapshot.
    pub visible: Visible,
    /// How many rows must be checked.
    pub rows: u64,
}

/// The existing slot, if the relay continues with it: it holds everything that the server did not skip.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeptSlot {
    /// The position to read from.
    pub from: Lsn,
    /// Whether the publication contained other tables at the time of the stored checkpoint.
    pub other_tables: bool,
    /// Whether the slot may be moved past WAL that cannot be decoded. Events whose rows were deleted are then lost.
    pub goes_past: bool,
}

/// One pass over events that may be missing in the stream. Events that the stream contains are skipped, by their ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pass {
    /// The slot's WAL up to a position, for tables that are no longer in the publication.
    FormerTables(KeptSlot, Lsn),
    /// The rows of the snapshot.
    Tables,
    /// The slot's WAL up to a position.
    Slot(KeptSlot, Lsn),
}

/// The result of a pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Passed {
    /// Everything is in the stream.
    All,
    /// The slot contains WAL that no server can decode; everything before it is in the stream.
    Blocked,
    /// It was asked to stop earlier.
    Stopped,
}

/// The result of a recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recovered {
    /// The stream contains every event up to the position where the relay continues with the slot.
    Done,
    /// It was asked to stop earlier; the next start repeats it.
    Stopped,
}

/// The servers, as seen by the preparation of a recovery. Only one recovery of a slot runs at a time.
pub trait Site: Rows {
    /// The store of the checkpoint.
    type Store: Checkpoints;

    /// Returns the store of the checkpoint.
    fn store(&self) -> &Self::Store;

    /// Reads the clock, for the stored checkpoint.
    fn now(&self) -> Timestamp;

    /// Returns whether two [fingerprints](Identity::publication) of the publication describe the same tables.
    fn same_tables(&self, before: Option<&str>, now: Option<&str>) -> bool;

    /// Reads the state of the stream.
    fn stream(&self) -> impl Future<Output = Result<StreamMark, Fault>>;

    /// Reads the message at a sequence of the stream, in the form that [`StreamMark::check`] takes.
    fn event_at(&self, sequence: u64) -> impl Future<Output = Result<Option<Option<Position>>, Fault>>;

    /// Returns whether the store of dead letters has lost some.
    fn dead_letters_went_back(&self) -> impl Future<Output = Result<bool, Fault>>;

    /// Lets the store of dead letters continue with what it has now.
    fn accept_dead_letters(&self) -> impl Future<Output = Result<(), Fault>>;

    /// Reads the state of the server and the slot.
    fn look(&mut self) -> impl Future<Output = Result<Found, Fault>>;

    /// Returns an error if another recovery of this slot has begun.
    fn check_alone(&self) -> impl Future<Output = Result<(), Fault>>;

    /// Drops the relay's slot, if it exists.
    fn drop_slot(&mut self) -> impl Future<Output = Result<(), Fault>>;

    /// Takes a snapshot of the rows that are not visible in `stored`. It begins at the position of a new slot. With `kept`, that is a
    /// temporary slot; otherwise it is the relay's own.
    fn snapshot(&mut self, kept: bool, stored: Option<&Visible>) -> impl Future<Output = Result<Snapshot, Fault>>;
}

/// The servers, as seen by the passes of a recovery.
pub trait Passes {
    /// Why a pass failed.
    type Error: From<Fault>;

    /// Publishes the events that are missing, for one pass.
    fn publish(&mut self, pass: Pass) -> impl Future<Output = Result<Passed, Self::Error>>;

    /// Moves the relay's slot.
    fn advance(&mut self, to: Lsn) -> impl Future<Output = Result<(), Fault>>;
}

/// Reads the state of the stream, and gives a new leader the time to reach the last known one.
async fn read_stream<S: Site>(site: &S, seen: Option<&StreamMark>) -> Result<StreamMark, Fault> {
    let mut now = site.stream().await?;
    for pause in StreamMark::PAUSES {
        if !seen.is_some_and(|seen| seen.is_ahead_of(&now.created, now.last_sequence)) {
            break;
        }
        tokio::time::sleep(pause).await;
        now = site.stream().await?;
    }
    Ok(now)
}

/// Returns whether the stream lost events that the relay knows. Several things may have happened, and the relay stopped at the first one.
async fn went_back<S: Site>(site: &S, seen: &StreamMark, now: &StreamMark) -> Result<bool, Fault> {
    if seen.stream != now.stream {
        return Ok(false);
    }
    let found = match seen.to_look_for(now) {
        Some(event) => site.event_at(event.sequence).await?,
        None => None,
    };
    if seen.check(now, found).is_ok() {
        return Ok(false);
    }
    Ok(!seen.may_have_expired(now, found) || site.stream_is_whole().await?)
}

/// A recovery whose snapshot was taken.
#[derive(Debug)]
pub struct Recovery {
    snapshot: Snapshot,
    kept: Option<KeptSlot>,
    /// The stored checkpoint, which says that the recovery is not finished.
    pending: Checkpoint,
    pass_store: PassStore,
    publication: Option<String>,
    dead_letters_ahead: HashSet<IdDigest>,
    not_restored: Option<u64>,
}

impl Recovery {
    /// Determines what is missing, stores that a recovery has begun, and takes a snapshot of the tables. `None` if the relay can continue
    /// without a recovery.
    ///
    /// # Errors
    ///
    /// Any fault of the site, and a gap that the tables cannot close.
    pub async fn prepare<S: Site>(site: &mut S, policy: Policy) -> Result<Option<Self>, Fault> {
        // The slot comes first: a running relay stores a position before it moves the slot.
        let found = site.look().await?;
        let stored = site.store().load().await?;
        // If the stream cannot be read, a lost slot is created again nevertheless, so that new events are safe.
        let seen = stored.as_ref().and_then(|stored| stored.stream.as_ref());
        let stream = read_stream(site, seen).await;
        let stream = stream
            .inspect_err(|fault| warn!(code = %fault.code, error = fault.summary(), "the stream could not be read"))
            .ok();
        let stream_lost = match seen.zip(stream.as_ref()) {
            Some((seen, now)) => went_back(site, seen, now).await?,
            None => false,
        };
        // The events of lost dead letters are missing just as those that the stream lost.
        let letters_lost = stream.is_some() && site.dead_letters_went_back().await?;
        let stream_lost = stream_lost || letters_lost;
        let of_store = stored.as_ref().map(|checkpoint| Stored {
            checkpoint,
            own_wal: site.store().own_wal(),
            in_database: site.store().in_database(),
            same_tables: site.same_tables(checkpoint.publication.as_deref(), found.server.publication.as_deref()),
        });
        let (held, kept, may_be_nothing, history) = match plan(&found, stream.as_ref(), stream_lost, of_store, policy)?
        {
            Plan::Nothing => return Ok(None),
            Plan::Slot(checkpoint) => {
                rows::check_ids_in_slot(site, &found.server, checkpoint.visible.as_ref()).await?;
                let checkpoint = Checkpoint { at: site.now(), ..*checkpoint };
                site.store().save(&checkpoint, Replace::Anything).await?;
                info!(from = %checkpoint.confirmed.lsn, "the slot contains all missing events: continuing at its position");
                return Ok(None);
            }
            Plan::Tables { held, kept, may_be_nothing, history } => (held, kept, may_be_nothing, history),
        };
        let may_be_of_another_history = history == Past::Unknown && !site.store().in_database();
        let noted = |stored: &Checkpoint| stored.gap.as_ref().is_some_and(|gap| notes(gap, STREAM_WENT_BACK));
        let only_end_lost = (stream_lost || stored.as_ref().is_some_and(noted)) && history != Past::Lost;
        let visible = stored.as_ref().and_then(|stored| stored.visible.as_ref());
        let known = match held.as_deref().filter(|_| found.rows_have_xid) {
            Some(_) if only_end_lost => remains::stored_before(site, visible, letters_lost).await?,
            Some(held) => rows::certainly_stored(site, held, may_be_of_another_history).await?,
            None => None,
        };
        rows::check_unique_ids(site, known.as_ref()).await?;
        if let (Some(kept), Some(visible), Some(held)) = (&kept, &known, &held)
            && may_be_nothing
        {
            let has_all = rows::nothing_is_missing(site, &found.server, kept, visible).await?;
            // The steps before may have taken long.
            site.check_alone().await?;
            if site.store().load().await? != stored {
                let what = "the checkpoint was changed while the relay determined which events are missing";
                return Err(Fault::new(CATCH_UP, what));
            }
            if has_all {
                let publication = found.server.publication;
                let good = Checkpoint { publication, gap: None, at: site.now(), ..(**held).clone() };
                site.store().save(&good, Replace::Anything).await?;
                info!("the publication was changed, and no row is missing");
                return Ok(None);
            }
        }
        if kept.is_none() && policy == Policy::Publication {
            return Err(publication_changed(stored.map_or(Lsn::ZERO, |stored| stored.confirmed.lsn)));
        }
        let proven_to = held.as_ref().map_or(Lsn::ZERO, |held| held.confirmed.lsn);
        let ids = rows::ReusedIds { server: &found.server, history, proven_to };
        ids.check(site, known.as_ref()).await?;
        rows::check_comparable(site, known.as_ref()).await?;
        // Once the recovery is stored, nothing shows any more what the stream had.
        let not_restored = match seen.zip(stream.as_ref()).filter(|_| stream_lost) {
            Some((seen, now)) => {
                Loss { seen, visible, now }.report(site, &found, (kept.as_ref(), known.as_ref())).await
            }
            None => None,
        };
        // The next start repeats it for the same reason.
        let code = if kept.is_some() { PUBLICATION_CHANGED } else { CATCH_UP };
        let reason = if history == Past::Lost { AFTER_LOSS } else { "" };
        let server = &found.server;
        let stream = stream.or_else(|| held.as_ref().and_then(|held| held.stream.clone()));
        let unread = || Checkpoint {
            confirmed: Confirmed { history: server.history, lsn: Lsn::ZERO },
            last_commit: None,
            stream: None,
            visible: None,
            publication: None,
            gap: None,
            at: site.now(),
        };
        // Keep the time: events may be missing since then, however often the recovery is repeated. Events from the tables have no
        // position in the WAL, so the last known transaction proves nothing about them.
        let held = held.map_or_else(unread, |held| *held);
        let pending = Checkpoint {
            last_commit: None,
            // The operator has decided about this loss. A repeated recovery must be able to tell it from another one.
            stream: if stream_lost { stream.clone() } else { held.stream.clone() },
            visible: known.clone(),
            gap: Some(format!("{UNFINISHED}{reason} was not finished [{code}]")),
            ..held
        };
        site.store().save(&pending, Replace::Anything).await?;
        if letters_lost {
            site.accept_dead_letters().await?;
        }
        if kept.is_none() {
            site.drop_slot().await?;
        }
        let snapshot = site.snapshot(kept.is_some(), known.as_ref()).await?;
        // Services have written more rows meanwhile.
        rows::check_unique_ids(site, known.as_ref()).await?;
        ids.check(site, known.as_ref()).await?;
        let confirmed = Confirmed { lsn: Lsn::ZERO, ..pending.confirmed };
        let pass_store =
            PassStore::new(site.store().name(), Checkpoint { confirmed, gap: None, stream, ..pending.clone() });
        let dead_letters_ahead = site.open_dead_letters(known.as_ref()).await?;
        Ok(Some(Self {
            snapshot,
            kept,
            pending,
            pass_store,
            publication: found.server.publication,
            dead_letters_ahead,
            not_restored,
        }))
    }

    /// Returns how many of the messages that the stream lost have no row any more, if they were counted.
    #[must_use]
    pub fn not_restored(&self) -> Option<u64> {
        self.not_restored
    }

    /// Returns the ids of the open dead letters whose rows are read, for
    /// [`Pipeline::with_dead_letters_ahead`](crate::Pipeline::with_dead_letters_ahead).
    #[must_use]
    pub fn dead_letters_ahead(&self) -> HashSet<IdDigest> {
        self.dead_letters_ahead.clone()
    }

    /// Returns the rows that are read from the tables.
    #[must_use]
    pub fn snapshot(&self) -> &Snapshot {
        &self.snapshot
    }

    /// Returns up to which position everything was stored before the gap, and when.
    #[must_use]
    pub fn since(&self) -> (Lsn, Timestamp) {
        (self.pending.confirmed.lsn, self.pending.at)
    }

    /// Returns the store for the passes. Its checkpoint says that no event is stored because of its position: events in the stream are
    /// identified by their ids alone.
    #[must_use]
    pub fn pass_store(&self) -> PassStore {
        self.pass_store.clone()
    }

    /// Publishes the missing events, and lets the relay continue with the slot after them.
    ///
    /// # Errors
    ///
    /// Any fault of a pass or of the site; the recovery must then be prepared again.
    pub async fn run<S: Site, P: Passes>(self, site: &S, passes: &mut P) -> Result<Recovered, P::Error> {
        let Self { snapshot, kept, pending, pass_store, publication, .. } = self;
        let end = snapshot.at.lsn;
        let next = if publication.as_deref() == Some(POLLED) { "polling" } else { "the slot" };
        let former = kept.filter(|kept| kept.other_tables).map(|kept| Pass::FormerTables(kept, end));
        let order = [former, Some(Pass::Tables), kept.map(|kept| Pass::Slot(kept, end))];
        let mut blocked = false;
        for pass in order.into_iter().flatten() {
            match passes.publish(pass).await? {
                Passed::All => {}
                Passed::Blocked => blocked = true,
                Passed::Stopped => return Ok(Recovered::Stopped),
            }
        }
        if blocked {
            warn!(up_to = %end, "the slot is moved past WAL that cannot be decoded: events in it whose rows were deleted are lost");
        }
        site.check_alone().await?;
        let seen = pass_store.stream();
        let stream = read_stream(site, seen.as_ref()).await?;
        if let Some(seen) = seen
            && went_back(site, &seen, &stream).await?
        {
            let what = format!("stream {:?} lost messages during the catch-up", stream.stream);
            return Err(Fault::new(CATCH_UP, what).into());
        }
        let (confirmed, visible, stream) = (snapshot.at, Some(snapshot.visible), Some(stream));
        // A slot that was created for the recovery never goes back before its beginning. An existing one may, and would send events again
        // that were published from the tables under other positions. After that position, no event counts as stored until one was received:
        // the database may go back.
        let last_commit = Some(if kept.is_none() { LastCommit::NONE } else { LastCommit::before(end) });
        let reached = Checkpoint { confirmed, last_commit, visible, publication, stream, at: site.now(), ..pending };
        if kept.is_some() {
            // This WAL lacks the events that the server skipped. If it is read again, that must not count as complete.
            // The slot is not there yet, which must not look like a database that went back.
            site.store().save(&Checkpoint { last_commit: None, ..reached.clone() }, Replace::Anything).await?;
            passes.advance(end).await?;
        }
        site.store().save(&Checkpoint { gap: None, ..reached }, Replace::Anything).await?;
        info!(up_to = %end, "caught up; continuing with {next}");
        Ok(Recovered::Done)
    }
}
