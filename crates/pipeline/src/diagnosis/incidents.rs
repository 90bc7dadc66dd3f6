//! The rule for each incident. [`diagnose`] applies the rules to the facts, for the commands. A relay applies the same
//! `check_` functions whenever it connects to PostgreSQL or opens the stream.
//!
//! Each part gets the verdict of its first row that applies, which is the order in which a starting relay checks.
//!
//! | Part | Incident | Rule | Code |
//! | --- | --- | --- | --- |
//! | database | dump restored to another cluster, wrong address | the checkpoint has another system identifier | `other-cluster` |
//! | source | interrupted backfill | its mark is in the database | that of the backfill |
//! | | invalidated slot | PostgreSQL says so | `slot-invalidated` |
//! | | wrong slot name | there is no slot, and another one has the stream's checkpoint | `slot-missing` |
//! | | lost slot, failover without it, dump restored in place | there is no slot, although a relay has published | `slot-missing` |
//! | | lost polling checkpoint | there is none, although the stream has events | `checkpoint-missing` |
//! | | failover or restore, with polling | the checkpoint has another timeline | `database-changed` |
//! | | failover or restore, with a slot | the server's WAL lacks the checkpoint's position | `wal-behind` |
//! | | moved or recreated slot | the slot is ahead of the checkpoint | `slot-moved` |
//! | | earlier gap | the checkpoint records one | `gap-pending` |
//! | | changed publication | its settings differ from the checkpoint's | `publication-changed` |
//! | stream | deleted stream | there is none, although the checkpoint counts messages | `stream-missing` |
//! | | recreated or restored stream, promoted mirror | it lacks its last known event | `stream-went-back` |
//! | | lost dead letters, power cut in a shared stream | their store or the journal says so | `stream-went-back` |
//! | | another database's stream, failover | the WAL lacks the stream's last event | `stream-not-of-this-database` |
//! | | restored disk snapshot | the slot passes the stream's last event without sending its commit | `database-changed` |
//! | | restore, with polling | the round of the stream's last event is not recorded | `database-changed` |
//! | | hole | it lacks a journaled event, and neither its limits nor a known deletion explain that | `journal-unavailable` |
//!
//! A command learns about a disk snapshot by peeking at the slot (`lacks_commit` in `waljet-postgres`). A relay reads
//! the slot anyway, and so applies that rule to what it receives (`delivery/sink_state/lost_commit.rs`). Finding holes
//! takes a scan (`journal/removals.rs`), whose result is [`Facts::holes`]. A hole does not stop the relay, and
//! `plan.rs` decides about it.
//!
//! `plan.rs` also decides the remedy of every gap. Unless `postgres.on_gap`, `waljet serve` or an operator allows more,
//! a relay repairs only a changed publication and the loss of the stream's newest messages, and stops at the others.
//!
//! Two incidents are found before these rules apply. `admission.rs` in `waljet-ops` rejects a copy of the database, and
//! the startup checks report a dropped publication.

use waljet_event::{History, Lsn, Position};
use waljet_fault::{Action, Fault};

use super::{
    Cause, Fact, Facts, HoleFacts, Restoration, StoredEvent, StreamMark, StreamSample, gap, pending_gap,
    stream_went_back,
};
use crate::error::{PUBLICATION_CHANGED, SLOT_MISSING};
use crate::identity::POLLED;
use crate::{Checkpoint, Confirmed, Identity, Resume};

/// What the facts say about one part.
#[derive(Debug, Default)]
pub enum Verdict {
    /// The part has lost nothing.
    Intact,
    /// The part is missing, and no relay has used it. `waljet init` creates it.
    NotSetUp,
    /// The part differs from the checkpoint. Only a relay can tell whether a crash or a restore is the cause.
    Unproven,
    /// A fact that the verdict depends on could not be read.
    #[default]
    Unknown,
    /// The stream has had events, and no longer exists.
    StreamMissing,
    /// The slot only seems lost, because its name is wrong. A repair would create a second one.
    WrongSlot(Fault),
    /// Events may be missing from the stream.
    Gap(Fault),
}

impl Verdict {
    /// Returns the fault at which a relay stops.
    #[must_use]
    pub fn fault(&self) -> Option<&Fault> {
        if let Self::Gap(fault) | Self::WrongSlot(fault) = self { Some(fault) } else { None }
    }

    /// Like [`fault`](Self::fault), but takes the fault.
    #[must_use]
    pub fn into_fault(self) -> Option<Fault> {
        if let Self::Gap(fault) | Self::WrongSlot(fault) = self { Some(fault) } else { None }
    }

    fn of(check: Result<(), Fault>) -> Self {
        check.map_or_else(Self::Gap, |()| Self::Intact)
    }
}

/// What is damaged.
#[derive(Debug, Default)]
pub struct Diagnosis {
    /// Whether the database is in the checkpoint's cluster.
    pub database: Verdict,
    /// Whether the slot, or polling, continues where the checkpoint ends.
    pub source: Verdict,
    /// Whether the stream has what the checkpoint counts as stored, and nothing that the database lacks.
    pub stream: Verdict,
    /// The causes of all gaps. A caller that knows more than the facts show, such as a stopped relay, changes them.
    pub causes: Vec<Cause>,
    /// The last sequence that the checkpoint counts as stored.
    pub confirmed_sequence: u64,
    /// See [`Facts::holes`].
    pub holes: Option<HoleFacts>,
    /// See [`Facts::restoration`].
    pub restoration: Option<Restoration>,
}

impl Diagnosis {
    /// Returns whether the stream lacks its newest events, or all.
    #[must_use]
    pub fn has_lost_messages(&self) -> bool {
        self.causes.contains(&Cause::StreamWentBack)
    }

    /// Returns whether only a relay can rule out a gap.
    #[must_use]
    pub fn is_unproven(&self) -> bool {
        matches!(self.source, Verdict::Unproven) || matches!(self.stream, Verdict::Unproven)
    }

    /// Returns the gap that stops a relay, if there is one. A relay repairs a changed publication by itself.
    #[must_use]
    pub fn into_gap(self) -> Option<Fault> {
        let verdicts = [self.source, self.database, self.stream];
        verdicts.into_iter().filter_map(Verdict::into_fault).find(|fault| fault.code != PUBLICATION_CHANGED)
    }
}

/// Applies all rules.
#[must_use]
pub fn diagnose(facts: &Facts) -> Diagnosis {
    let (database, source) = (of_database(facts), of_source(facts));
    // After these gaps, the stream is expected to end with an event that the database lacks.
    let explains_tail = database.fault().is_some() || source.fault().is_some_and(|gap| gap.code != PUBLICATION_CHANGED);
    let stream = of_stream(facts, explains_tail);
    let faults = [&source, &database, &stream].into_iter().filter_map(Verdict::fault);
    let mut causes = Vec::from_iter(faults.map(|fault| Cause::of(fault).unwrap_or(Cause::Other)));
    causes.extend(matches!(stream, Verdict::StreamMissing).then_some(Cause::StreamWentBack));
    let mark = facts.checkpoint.known().and_then(|checkpoint| checkpoint.stream.as_ref());
    Diagnosis {
        database,
        source,
        stream,
        causes,
        confirmed_sequence: mark.map_or(0, |mark| mark.last_sequence),
        holes: facts.holes.known().copied(),
        restoration: facts.restoration.known().cloned(),
    }
}

fn of_database(facts: &Facts) -> Verdict {
    match (&facts.checkpoint, facts.server.known()) {
        (Fact::Known(stored), Some(server)) => {
            Verdict::of(check_cluster(stored.confirmed.history, server.history).map_err(|fault| timed(fault, stored)))
        }
        (Fact::Absent, _) => Verdict::NotSetUp,
        _ => Verdict::Unknown,
    }
}

fn of_source(facts: &Facts) -> Verdict {
    if let Some(backfill) = facts.backfill.known() {
        return Verdict::Gap(gap::copy(backfill));
    }
    let invalidated = facts.slot.known().and_then(|slot| slot.invalidated.as_ref());
    match (&facts.slot, &facts.checkpoint) {
        (_, Fact::Absent) if facts.settings.polls => match facts.last_event() {
            Some(last) => Verdict::Gap(with_own_stream(facts, gap::lost_checkpoint(&facts.settings, last), last)),
            None => Verdict::NotSetUp,
        },
        _ if invalidated.is_some() => of_lost_slot(facts, invalidated),
        // The slot may never have existed: only the checkpoint says that a relay polls, or uses another slot.
        (Fact::Unreadable(_), _) | (_, Fact::Unreadable(_)) => Verdict::Unknown,
        (Fact::Absent, _) if !facts.settings.polls => match of_lost_slot(facts, None) {
            // A recorded gap outlasts the slot, even if no event was ever published.
            Verdict::NotSetUp => facts.checkpoint.known().map_or(Verdict::NotSetUp, |stored| {
                check_recorded(stored, None).map_or_else(Verdict::Gap, |()| Verdict::NotSetUp)
            }),
            lost => lost,
        },
        (_, Fact::Absent) => Verdict::Unproven,
        (slot, Fact::Known(stored)) => of_position(facts, stored, slot.known().and_then(|slot| slot.confirmed)),
    }
}

/// Judges a slot that is missing or `invalidated`. A missing slot is a gap only if a relay has read from it.
fn of_lost_slot(facts: &Facts, invalidated: Option<&Fault>) -> Verdict {
    let (settings, stored) = (&facts.settings, facts.checkpoint.known());
    let has_published = |stored: &&Checkpoint| stored.stream.as_ref().is_some_and(|mark| mark.last_sequence > 0);
    let since = match (facts.last_event(), stored.filter(|stored| settings.catches_up || has_published(stored))) {
        (Some(last), _) => format!(
            "; the last event in stream {:?} is at {last}, and events that were committed later are in no slot",
            settings.stream
        ),
        // The events have expired, or the stream cannot be read.
        (None, Some(stored)) => format!("; events that were committed after {} are in no slot", stored.confirmed.lsn),
        (None, None) if invalidated.is_some() => String::new(),
        (None, None) => return Verdict::NotSetUp,
    };
    if let (None, Some(other)) = (invalidated, facts.other_slot.known()) {
        return Verdict::WrongSlot(gap::wrong_slot(settings, other));
    }
    let fault = gap::with_new_slot(match invalidated {
        Some(fault) => Fault::new(fault.code, format!("{}{since}", fault.message)),
        None => Fault::acting(SLOT_MISSING, Action::Gap, format!("slot {:?} does not exist{since}", settings.slot)),
    });
    Verdict::Gap(match (stored, facts.last_event(), of_database(facts)) {
        // The database has moved, and slots do not move with it.
        (Some(stored), _, Verdict::Gap(moved)) => {
            timed(fault, stored).with_advice(moved.advice).asking_for(moved.remedy)
        }
        (Some(stored), ..) => timed(fault, stored),
        (None, Some(last), _) => with_own_stream(facts, fault, last),
        (None, None, _) => fault,
    })
}

/// Compares the checkpoint with the server, and with the position of the `slot`.
fn of_position(facts: &Facts, stored: &Checkpoint, slot: Option<Lsn>) -> Verdict {
    let settings = &facts.settings;
    let recorded = || check_recorded(stored, facts.publication.known().map(String::as_str));
    let unless_recorded = |verdict| recorded().map_or_else(Verdict::Gap, |()| verdict);
    let Some(server) = facts.server.known() else { return unless_recorded(Verdict::Unknown) };
    // Positions of different clusters cannot be compared. The database has the verdict.
    if check_cluster(stored.confirmed.history, server.history).is_err() {
        return Verdict::Unknown;
    }
    if settings.polls {
        return Verdict::of(check_polling(stored, server.history).map(drop));
    }
    let Some(identity) = server.identity_for(stored.confirmed.history) else {
        return unless_recorded(Verdict::Unproven);
    };
    let identity = Identity { slot_confirmed: slot.unwrap_or(Lsn::ZERO), ..identity };
    let (confirmed, own_wal) = (stored.confirmed, settings.own_wal);
    let resume = Resume { confirmed, last_commit: None, own_wal, from_slot: true, stored: true };
    match check_resume(&settings.slot, resume, &identity, !settings.has_own_broker) {
        Err(fault) => Verdict::Gap(timed(fault, stored)),
        Ok(()) if confirmed.history == server.history => unless_recorded(Verdict::Intact),
        Ok(()) => unless_recorded(Verdict::Unproven),
    }
}

fn of_stream(facts: &Facts, is_tail_explained: bool) -> Verdict {
    let (settings, known) = (&facts.settings, facts.last_known_stream());
    let sample = match (&facts.stream, &facts.checkpoint) {
        _ if settings.has_own_broker => return Verdict::Intact,
        // Without the checkpoint, events that an operator has accepted would look like a gap again.
        (Fact::Unreadable(_), _) | (_, Fact::Unreadable(_)) => return Verdict::Unknown,
        (Fact::Known(sample), _) => sample,
        (Fact::Absent, _) => {
            return match known {
                Some(known) if known.stream == settings.stream && known.last_sequence > 0 => Verdict::StreamMissing,
                // A checkpoint in NATS is lost with the stream, so a loss looks like a first start.
                _ if !settings.in_database => Verdict::Unknown,
                _ => Verdict::NotSetUp,
            };
        }
    };
    if facts.has_lost_dead_letters.known() == Some(&true) {
        return Verdict::Gap(gap::lost_dead_letters(&settings.stream));
    }
    let loss = known.as_ref().and_then(|known| known.check(sample).err());
    if let Some(loss) = loss.or_else(|| facts.lost_end.known().map(gap::copy)) {
        return Verdict::Gap(loss);
    }
    let now = &sample.now;
    let is_new = |tail: &StoredEvent| !known.as_ref().is_some_and(|known| known.includes(&now.created, *tail));
    let Some(tail) = now.event.filter(is_new).map(|tail| tail.position) else { return Verdict::Intact };
    let Some(server) = facts.server.known() else { return Verdict::Unknown };
    let is_foreign = tail.history.system_id != server.history.system_id;
    // A checkpoint explains the events of its own cluster. Without one, they are another database's.
    if is_tail_explained && (!is_foreign || facts.checkpoint.known().is_some()) {
        return Verdict::Unproven;
    }
    let server = server.identity_for(tail.history).filter(|_| !settings.polls || is_foreign);
    let mut checked = server.map_or(Ok(()), |server| check_tail(&now.stream, tail, &server));
    if let (Err(fault), true) = (&mut checked, is_foreign) {
        gap::add_subjects(fault, settings);
    }
    if checked.is_ok() && facts.lacks_last_event.known() == Some(&true) {
        checked = Err(gap::lost_commit(tail));
    }
    checked.map_or_else(Verdict::Gap, |()| Verdict::Unproven)
}

fn check_cluster(before: History, now: History) -> Result<(), Fault> {
    if before.system_id == now.system_id { Ok(()) } else { Err(gap::other_cluster(before.system_id, now.system_id)) }
}

/// Checks that the relay can resume at its position in the slot without missing events. PostgreSQL itself accepts any
/// start position, even one of another cluster or one that the slot has already passed.
///
/// `keeps_stream` is false for the built-in NATS server. After a failover, its stream is rebuilt from the database, and
/// so lacks the events between the promoted server's checkpoint and its slot.
///
/// # Errors
///
/// A gap: the server is in another cluster or has lost WAL, or the slot was moved.
pub fn check_resume(slot: &str, resume: Resume, server: &Identity, keeps_stream: bool) -> Result<(), Fault> {
    let Resume { confirmed, own_wal, stored, .. } = resume;
    check_cluster(confirmed.history, server.history)?;
    if !server.includes(confirmed) {
        return Err(gap::wal_behind(confirmed, server));
    }
    // A position that was only in memory is outdated once another relay has read the slot.
    let is_outdated = server.handed_over && !stored;
    if is_outdated || !is_moved(server.slot_confirmed, (confirmed, own_wal), server, stored && keeps_stream) {
        return Ok(());
    }
    Err(gap::slot_moved(slot, server.slot_confirmed, confirmed.lsn))
}

/// Returns whether another program has moved a slot to `position`. The relay saves each position before it confirms it,
/// so its slot is ahead only by the `own_wal` bytes that saving writes.
///
/// A standby copies the slot independently of the WAL, and may have been promoted with a newer slot than checkpoint.
/// With `trusts_promotion`, a position before the promotion counts as one that the relay has confirmed.
pub(super) fn is_moved(
    position: Lsn,
    (Confirmed { history, lsn }, own_wal): (Confirmed, u64),
    server: &Identity,
    trusts_promotion: bool,
) -> bool {
    let is_promoted =
        history.timeline != server.history.timeline && server.includes(Confirmed { history, lsn: position });
    position.bytes_since(lsn) > own_wal && !(trusts_promotion && is_promoted)
}

/// Checks that a checkpoint records no gap, and has the current settings of the `publication`, if those are known.
pub(crate) fn check_recorded(stored: &Checkpoint, publication: Option<&str>) -> Result<(), Fault> {
    if let Some(gap) = &stored.gap {
        return Err(pending_gap(gap));
    }
    let has_changed = stored.publication.as_deref().zip(publication).is_some_and(|(before, now)| before != now);
    if has_changed { Err(gap::publication_changed(stored.confirmed.lsn)) } else { Ok(()) }
}

/// Returns the snapshot of a checkpoint, if it shows exactly the stored rows on a server with this history. Transaction
/// ids are comparable only within one history.
///
/// # Errors
///
/// A gap: the checkpoint has one, or belongs to another cluster, timeline or source.
pub fn check_polling(stored: &Checkpoint, now: History) -> Result<&str, Fault> {
    let before = stored.confirmed.history;
    check_cluster(before, now)?;
    check_recorded(stored, None)?;
    let snapshot = polling_snapshot(stored).ok_or_else(gap::not_polled)?;
    if before == now { Ok(snapshot) } else { Err(gap::other_timeline(before, now)) }
}

/// Returns the snapshot of a checkpoint, if a polling relay has stored it.
pub(crate) fn polling_snapshot(checkpoint: &Checkpoint) -> Option<&str> {
    let visible = checkpoint.visible.as_ref().filter(|_| checkpoint.publication.as_deref() == Some(POLLED))?;
    Some(&visible.snapshot)
}

/// Checks that the last event of a stream is part of the server's history.
pub(crate) fn check_tail(stream: &str, tail: Position, server: &Identity) -> Result<(), Fault> {
    if server.covers(&tail) { Ok(()) } else { Err(gap::stream_ahead(stream, tail, server)) }
}

impl StreamMark {
    /// Checks that the stream has lost nothing since this mark. A message that a limit removed is not lost.
    ///
    /// Older servers report the time of a restart as the creation time of a stream that was edited. So another creation
    /// time does not count if the event is still there, or if all events have expired.
    ///
    /// # Errors
    ///
    /// A gap: the stream was recreated, or lacks messages that were acknowledged.
    pub fn check(&self, sample: &StreamSample) -> Result<(), Fault> {
        let Self { stream, created, last_sequence, event } = self;
        let StreamSample { now, found, has_removed } = sample;
        // All messages have expired. A new stream that was created to continue the sequences is also empty at the same
        // sequence, but has removed nothing.
        let has_expired = *has_removed && now.last_sequence == *last_sequence && now.event.is_none() && found.is_none();
        if *last_sequence == 0 || has_expired {
            return Ok(());
        }
        let has_event = event.is_some_and(|event| now.event == Some(event) || *found == Some(Some(event.position)));
        let what = if now.stream != *stream {
            // An operator may start afresh with another stream. But one that has our earlier events is a mirror or a
            // backup, and must have all of them.
            let ends = now.event.zip(*event).map(|(tail, last)| (tail.position, last.position));
            let ends_earlier = |(tail, last): &(Position, Position)| {
                tail.history.system_id == last.history.system_id && tail != last && tail.at_or_before(last)
            };
            let Some((tail, last)) = ends.filter(|ends| !has_event && ends_earlier(ends)) else { return Ok(()) };
            format!("ends with the event at {tail}, but the relay has published up to {last} to stream {stream:?}")
        } else if now.created != *created && !has_event {
            format!("was recreated: it was created at {created}, now at {}", now.created)
        } else if now.last_sequence < *last_sequence {
            format!("went back: its last sequence was {last_sequence}, now it is {}", now.last_sequence)
        } else if let (Some(StoredEvent { sequence, position }), Some(found)) = (event, found)
            && *found != Some(*position)
        {
            format!("lost messages: at sequence {sequence} it had the event at {position}, and has another message now")
        } else {
            return Ok(());
        };
        Err(stream_went_back(format!("stream {:?} {what}", now.stream)))
    }
}

fn timed(mut fault: Fault, stored: &Checkpoint) -> Fault {
    gap::add_time(&mut fault, stored);
    fault
}

/// Adds the advice to use a separate stream. Without a checkpoint, the stream's `last` event may belong to another
/// service, and its position identifies only the cluster, not the database.
fn with_own_stream(facts: &Facts, fault: Fault, last: Position) -> Fault {
    let is_foreign = facts.server.known().is_some_and(|server| server.history.system_id != last.history.system_id);
    gap::with_own_stream(fault, is_foreign)
}
