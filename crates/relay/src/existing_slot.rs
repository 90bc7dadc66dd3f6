//! Decides how `waljet init` adopts a replication slot that already exists, without losing its unread events.
//!
//! A slot can decode a change only with a publication that existed when the change was written. So a slot from another
//! tool, such as Debezium, may need that tool's publication instead of the configured one. `inspect` classifies the
//! configured publication (for example as `Missing`, or as `MaybeNewer` than the slot's position), and lists the
//! `others` that have the outbox table. The checkpoint, a relay's saved position, shows whether a relay has run before.

use waljet_event::Lsn;
use waljet_fault::Remedy::{CatchUp, Init};
use waljet_fault::hint::command;
use waljet_fault::{Check, Fault, Finding, Hint, Remedy, hint};
use waljet_pipeline::error::{CHECKPOINT_MISSING, DROP_SLOT_WARNING};
use waljet_postgres::error::PUBLICATION_MISSING;
use waljet_postgres::existing_slot::{Configured, ExistingSlot, inspect};
use waljet_postgres::{SourceOptions, unread_events};

use crate::{Call, CheckpointStore, RelayOptions, checkpoint, observe};

/// Returns the hint for a slot that cannot send its events: recreate it, and backfill from the table.
pub fn recreate_slot_hint() -> Hint {
    let [drop, init] = ["slot drop --yes", "init --backfill"].map(command);
    hint!("replace the slot ({DROP_SLOT_WARNING}), and publish all rows of the outbox: {}, then {}", drop, init)
}

/// What `waljet init` does about the slot.
#[derive(Debug)]
pub enum SlotDecision {
    /// The slot can be used as it is.
    Ready,
    /// Continue, and print this warning.
    Warn(Hint),
    /// Create the publication, and advance the slot past its creation. The slot has no events to lose.
    Skip,
    /// Stop, because the slot needs the publication with this name.
    Use(String),
    /// Stop, because no publication can send the slot's unread events.
    Refuse(Fault),
}

/// Compares the slot with the publications, and changes nothing.
pub fn assess_slot(relay: &RelayOptions) -> Call<'_, Result<SlotDecision, Fault>> {
    Box::pin(async move {
        let found = if relay.polls() { None } else { inspect(&relay.source).await? };
        let Some(found) = found.filter(|found| found.configured != Configured::Fits) else {
            return Ok(SlotDecision::Ready);
        };
        // Whether a relay has run before, and the fingerprint of the publication that it used.
        let (has_run, known_fingerprint) = match checkpoint::load_as_owner(relay).await {
            Ok(Some(stored)) => (true, stored.publication),
            Ok(None) if relay.checkpoint.store == CheckpointStore::None => {
                (matches!(observe::last_stored(relay).await, Ok(Some(_))), None)
            }
            Ok(None) => (false, None),
            // The role of `init` may lack the privilege to read the checkpoint. So assume that a relay has run, unless
            // the checkpoint is known to be missing.
            Err(fault) => (fault.code != CHECKPOINT_MISSING || fault.remedy == Remedy::Grant, None),
        };
        if !has_run {
            return Ok(before_first_run(relay, &found).await);
        }
        // Prefer the publication that the relay used before. If that is gone too, a warning is enough: the relay knows
        // its position, so it can publish the skipped events from the table (a catch-up).
        let earlier_publication =
            found.others.into_iter().find(|other| Some(&other.fingerprint) == known_fingerprint.as_ref());
        Ok(match (found.configured, earlier_publication) {
            (Configured::Missing, Some(earlier_publication)) => SlotDecision::Use(earlier_publication.name),
            (Configured::Missing, None) => {
                let slot = &relay.source.slot;
                SlotDecision::Warn(hint!(
                    "slot {slot:?} cannot send what was written while its publication was missing; to publish these \
                     rows from the table, run: {}",
                    CatchUp
                ))
            }
            _ => SlotDecision::Ready,
        })
    })
}

/// Decides for a slot that no relay has read yet, and whose configured publication is missing or may be too new.
async fn before_first_run(relay: &RelayOptions, found: &ExistingSlot) -> SlotDecision {
    let SourceOptions { slot, publication, .. } = &relay.source;
    let may_have_events = found.has_had_rows || relay.outbox.message_prefix.is_some();
    // How many unread events the slot sends through the configured publication. `None` if it cannot use that one.
    let sent_events = match found.configured {
        Configured::MaybeNewer if !may_have_events && found.others.is_empty() => return SlotDecision::Ready,
        Configured::MaybeNewer => match count_unread_events(relay, publication).await {
            Ok(sent_events) => sent_events,
            // The events could not be counted. If the slot really is unusable, the relay reports that later.
            Err(_) => return SlotDecision::Ready,
        },
        _ => None,
    };
    if let Some(name) = better_publication(relay, found, sent_events).await {
        return SlotDecision::Use(name);
    }
    // Advancing the slot discards its unread changes, which is safe only if no other program can need them.
    let may_serve_another = found.reader.is_some() || !found.unrelated.is_empty() || !found.others.is_empty();
    match found.configured {
        Configured::Missing if may_have_events || may_serve_another => {
            SlotDecision::Refuse(no_publication(relay, found))
        }
        Configured::Missing => SlotDecision::Skip,
        Configured::MaybeNewer if may_have_events && sent_events.unwrap_or(0) == 0 => SlotDecision::Warn(hint!(
            "slot {slot:?} sends no events through publication {publication:?}, which may be newer than they are; if \
             events are unread, {}",
            recreate_slot_hint()
        )),
        _ => SlotDecision::Ready,
    }
}

fn no_publication(relay: &RelayOptions, found: &ExistingSlot) -> Fault {
    let SourceOptions { slot, publication, .. } = &relay.source;
    let what = format!(
        "publication {publication:?} does not exist, and slot {slot:?} cannot send its unread changes through a \
         publication that is created later"
    );
    let other_table = if found.unrelated.is_empty() {
        String::new()
    } else {
        format!("if one of the publications {:?} has your outbox, set outbox.table to that table; ", found.unrelated)
    };
    Fault::new(PUBLICATION_MISSING, what).hint(hint!(
        "{other_table}if another program needs the slot, choose another slot name; otherwise {}",
        recreate_slot_hint()
    ))
}

/// Returns the publication through which the slot sends the most events, if that is more than `max_events`. The catalog
/// does not record when a table was added to a publication, so this reads the slot with each candidate.
async fn better_publication(relay: &RelayOptions, found: &ExistingSlot, mut max_events: Option<u64>) -> Option<String> {
    let mut best = None;
    for other in &found.others {
        // Counting fails while another client reads the slot, or if the slot has too much WAL. The candidate then
        // counts as usable with no events, which still beats `None` (unusable).
        let events = count_unread_events(relay, &other.name).await.unwrap_or(Some(0));
        if events > max_events {
            (best, max_events) = (Some(other.name.clone()), events);
        }
    }
    best
}

/// Counts the unread events. `None` if the slot fails with this publication.
async fn count_unread_events(relay: &RelayOptions, publication: &str) -> Result<Option<u64>, Fault> {
    let source = SourceOptions { publication: publication.to_owned(), ..relay.source.clone() };
    match unread_events(&source, relay.outbox.message_prefix.as_deref(), Lsn::ZERO, None).await {
        Err(fault) if fault.code == PUBLICATION_MISSING => Ok(None),
        counted => counted.map(Some),
    }
}

/// Returns the fault for [`SlotDecision::Use`]. The hint is `command` with the slot and publication flags added.
pub fn needs_publication(relay: &RelayOptions, name: &str, command: Hint) -> Fault {
    let SourceOptions { slot, publication, .. } = &relay.source;
    let what = format!(
        "slot {slot:?} needs publication {name:?} to send its unread events, but \
         postgres.publication is {publication:?}"
    );
    let command = command.with_slot(slot, Some(name));
    Fault::new(PUBLICATION_MISSING, what)
        .hint(hint!("name that publication for this and each later command: {}", command))
}

/// Replaces the advice to create a missing publication if the slot could not use a newly created one.
pub(crate) async fn correct_advice(relay: &RelayOptions, checks: &mut [Check]) {
    let missing = checks.iter_mut().find_map(|check| match &mut check.finding {
        Finding::Fault(fault) if fault.code == PUBLICATION_MISSING => Some(fault),
        _ => None,
    });
    let Some(fault) = missing else { return };
    match assess_slot(relay).await {
        Ok(SlotDecision::Use(name)) => *fault = needs_publication(relay, &name, Init.into()),
        Ok(SlotDecision::Refuse(refusal)) => {
            fault.message = refusal.message;
            fault.set_advice(refusal.advice);
        }
        Ok(SlotDecision::Skip) => {
            let statement = fault.advice.take().unwrap_or_default();
            fault.set_advice(Some(hint!(
                "use {}, which moves the empty slot past this statement: {}",
                Init,
                statement
            )));
        }
        _ => {}
    }
}
