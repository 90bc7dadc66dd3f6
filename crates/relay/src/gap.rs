//! Decides whether a lost slot leaves a gap. It does if the stream shows that a relay has read from the slot.

use waljet_event::Position;
use waljet_fault::{Action, Check, Fault, Finding};
use waljet_pipeline::Checkpoints;
use waljet_pipeline::error::CHECKPOINT_MISSING;
use waljet_pipeline::gap::{self, SlotView};
use waljet_postgres::SharedControl;
use waljet_postgres::error::{SLOT_INVALIDATED, SLOT_MISSING};

use crate::checkpoint::{self, Store};
use crate::{Call, RelayOptions};

/// Changes the fault of a lost slot, or of the lost checkpoint of a polling relay, into a gap if the stream holds an
/// event of this relay.
///
/// A slot that was never read from is merely missing, and `init` creates it.
pub async fn mark_lost_slot(config: &RelayOptions, checks: &mut [Check]) {
    let codes: &[_] = if config.polls() { &[CHECKPOINT_MISSING] } else { &[SLOT_MISSING, SLOT_INVALIDATED] };
    let gone = checks.iter_mut().find_map(|check| match &mut check.finding {
        Finding::Fault(fault) if codes.contains(&fault.code) => Some(fault),
        _ => None,
    });
    let Some(fault) = gone else { return };
    // If the broker does not answer, another check reports that.
    if let Ok(Some(last)) = last_stored(config).await {
        if config.polls() {
            // With a cause, the tables are not set up for polling yet: the checkpoint may well exist.
            if fault.cause.is_some() {
                return;
            }
            fault.action = Action::Gap;
            fault
                .message
                .push_str(&format!("; stream {:?} already has events, the last one at {last}", config.stream.stream));
            fault.hint = Some("waljet init --backfill publishes the rows that the stream lacks".to_owned());
            return;
        }
        describe_loss(fault, &config.source.slot, &config.stream.stream, &last);
        if let Ok(Some(stored)) = checkpoint::load(config).await {
            gap::add_time(fault, &stored);
        }
    }
}

/// Reads the position of the last event that the stream holds.
pub fn last_stored(config: &RelayOptions) -> Call<'_, Result<Option<Position>, Fault>> {
    Box::pin(async move {
        let client = waljet_jetstream::connect(&config.nats).await?;
        let (stream, space) = (&config.stream.stream, &config.stream.subject_space);
        Ok(waljet_jetstream::read_tail(&client, &config.nats, stream, space).await?.position)
    })
}

/// Detects a slot that is past the stored checkpoint, a checkpoint of another cluster, a gap that was found earlier,
/// and a changed publication. `None` if there is none of these, or if a server does not answer, which another check
/// reports.
pub fn find(config: &RelayOptions) -> Call<'_, Option<Fault>> {
    Box::pin(async move {
        if config.polls() {
            return waljet_postgres::polling_gap(&config.source).await.ok()?;
        }
        // The slot first: a relay that runs stores a position before it moves the slot.
        let slot = waljet_postgres::slot::show(&config.source.connect, &config.source.slot).await.ok()?;
        let store = Store::new(config, SharedControl::default());
        let stored = store.load().await.ok()??;
        let history = waljet_postgres::identify(&config.source.connect).await.ok()?;
        // Another check reports a publication that does not send the rows at all.
        let publication = waljet_postgres::publication::fingerprint(&config.source).await.ok().flatten();
        let (name, confirmed) = (config.source.slot.as_str(), slot.and_then(|slot| slot.confirmed_flush));
        let slot = SlotView { name, history, confirmed, publication: publication.as_deref() };
        gap::at_slot(&stored, store.own_wal(), slot)
    })
}

/// Adds to the fault from which position events may be missing, and how to continue.
fn describe_loss(fault: &mut Fault, slot: &str, stream: &str, last: &Position) {
    let remedy = "waljet slot create, and waljet run --accept-gap";
    let (what, remedy) = if fault.code == SLOT_MISSING {
        (format!("slot {slot:?} does not exist"), remedy.to_owned())
    } else {
        (fault.message.clone(), format!("waljet slot drop --yes, {remedy}"))
    };
    fault.action = Action::Gap;
    fault.message = format!(
        "{what}; the last event in stream {stream:?} is at {last}, and events that were committed later are in \
         no slot"
    );
    fault.hint = Some(format!(
        "waljet run --catch-up publishes what is missing from the table; or compare the ids in the table with \
         Nats-Msg-Id in the stream from there on, and publish what is missing yourself; then {remedy}"
    ));
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {

    use super::*;

    #[test]
    fn a_slot_that_is_gone_names_the_last_stored_position_and_how_to_continue() {
        let last = "7431:1:0/16B3748:0".parse().unwrap();
        let mut fault = Fault::new(SLOT_MISSING, "slot \"w\" does not exist").hint("waljet init");
        describe_loss(&mut fault, "w", "OUTBOX", &last);
        assert_eq!(fault.action, Action::Gap);
        let message = "slot \"w\" does not exist; the last event in stream \"OUTBOX\" is at 7431:1:0/16B3748:0, and \
                       events that were committed later are in no slot";
        assert_eq!(fault.message, message);
        assert!(fault.hint.unwrap().ends_with("then waljet slot create, and waljet run --accept-gap"));

        let mut fault = Fault::new(SLOT_INVALIDATED, "slot \"w\" was invalidated (wal_removed)");
        describe_loss(&mut fault, "w", "OUTBOX", &last);
        assert!(fault.message.starts_with("slot \"w\" was invalidated (wal_removed); the last event"));
        assert!(fault.hint.unwrap().contains("then waljet slot drop --yes, waljet slot create, and"));
    }
}
