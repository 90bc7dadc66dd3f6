//! `waljet slot`: shows, creates, drops and advances the relay's logical replication slot.
//!
//! Dropping or advancing discards unpublished events, so both count them first, and need confirmation. Advancing also
//! moves the checkpoint (the relay's record of its progress), so that the relay does not report missing events.

use std::time::Duration;

use serde::Serialize;
use waljet_event::Lsn;
use waljet_fault::Remedy::{CatchUp, Init, StartRelay};
use waljet_fault::hint::command;
use waljet_fault::{Fault, hint};
use waljet_job::units::human_bytes;
use waljet_job::{Reporter, halt};
use waljet_pipeline::Confirmed;
use waljet_pipeline::error::DROP_SLOT_WARNING;
use waljet_postgres::error::{SLOT_DATABASE, SLOT_MISSING};
use waljet_postgres::slot::{self, waits};
use waljet_postgres::{Failover, SlotState, SourceOptions, WalHolder, identify};
use waljet_relay::new_slot::BeforeNewSlot;
use waljet_relay::{RelayOptions, checkpoint, takeover};

use crate::{Effect, Operation, OperationOutcome};

/// Some slots. As JSON, a single slot is an object, otherwise it is an array.
#[derive(Debug)]
pub struct Slots(pub Vec<Slot>);

impl Serialize for Slots {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if let [one] = self.0.as_slice() { one.serialize(serializer) } else { self.0.serialize(serializer) }
    }
}

/// A slot, and the growth of the WAL that it retains.
#[derive(Debug, Serialize)]
pub struct Slot {
    /// The state of the slot in PostgreSQL.
    #[serde(flatten)]
    pub state: SlotState,
    /// `None` if it was not measured.
    pub growth: Option<Growth>,
    /// For the relay's own slot: what else keeps old WAL.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub held_back: Option<Vec<WalHolder>>,
}

/// A slot before it is dropped or advanced.
#[derive(Debug, Serialize)]
pub struct SlotBefore {
    /// The state of the slot in PostgreSQL.
    #[serde(flatten)]
    pub state: SlotState,
    /// How many unpublished events the change discards; `None` if they could not be counted.
    pub unread_events: Option<u64>,
}

/// Reads the relay's slot, or `all` slots of the server. It reads them again after `sample`, to measure their growth.
pub fn show(relay: &RelayOptions, all: bool, sample: Duration) -> Operation<'_, Slots> {
    Box::pin(async move {
        let source = &relay.source;
        let read =
            || async move { if all { slot::list(&source.connect).await } else { Ok(vec![existing(source).await?]) } };
        let before = read().await?;
        tokio::time::sleep(sample).await;
        let now = if sample.is_zero() { before.clone() } else { read().await? };
        let held_back = slot::held_back(&source.connect, &source.slot).await?;
        let describe = |state: SlotState| {
            let before = before.iter().find(|before| before.name == state.name);
            let growth = before.and_then(|before| Growth::between(before, &state, sample));
            Slot { growth, held_back: (state.name == source.slot).then(|| held_back.clone()), state }
        };
        Ok(OperationOutcome::of(Slots(now.into_iter().map(describe).collect())))
    })
}

/// Creates the slot. It sends the events that are committed afterwards.
pub fn create(relay: &RelayOptions, failover: Failover, wait: Duration) -> Operation<'_, SlotState> {
    Box::pin(async move {
        let before = Box::pin(BeforeNewSlot::read(relay)).await;
        let state = slot::create(&relay.source.connect, &relay.source.slot, failover, wait).await?;
        let warning = Box::pin(before.compare(relay)).await;
        let unreadable = why_unreadable(relay).await.map(|Fault { message, advice, .. }| {
            let (advice, drop) = (advice.unwrap_or_default(), command("slot drop --yes"));
            hint!(
                "{message}, and keeps all WAL until it is read; {} after you drop the slot ({DROP_SLOT_WARNING}): {}",
                advice,
                drop
            )
        });
        Ok(OperationOutcome::of(state)
            .remarks(warning.into_iter().chain(unreadable).map(|warning| hint!("warning: {}", warning))))
    })
}

/// Runs a command that may create a slot or wait for a lock, and warns of each session for which it waits.
pub async fn reporting_waits<T>(reporter: &dyn Reporter, work: impl Future<Output = T>) -> T {
    let show = |cause: Option<&Fault>| {
        let Some(Fault { message, advice, .. }) = cause else { return };
        let advice = advice.as_ref().map(|advice| hint!("; {}", advice)).unwrap_or_default();
        reporter.warn(&hint!("{message}{}", advice));
    };
    waits::observe(work, show).await
}

/// Drops the slot, and reports its previous state.
pub fn drop(relay: &RelayOptions, effect: Effect) -> Operation<'_, SlotBefore> {
    Box::pin(async move {
        let (state, name) = (existing(&relay.source).await?, &relay.source.slot);
        let confirmed = effect.confirm(&format!(
            "dropping slot {name:?} loses what was committed {} ({DROP_SLOT_WARNING})",
            range(&state, None)
        ));
        let outcome = with_unread(relay, state, None).await;
        if confirmed.is_err() {
            return Ok(outcome.and(confirmed));
        }
        slot::drop(&relay.source.connect, name).await?;
        Ok(outcome.remark(format!("dropped slot {name:?}")))
    })
}

/// Advances the slot and the checkpoint, and reports the slot's previous state.
pub fn advance(relay: &RelayOptions, to: Lsn, effect: Effect) -> Operation<'_, SlotBefore> {
    Box::pin(async move {
        // The remaining rows of an unfinished backfill would never be published after an advance.
        takeover::unfinished_backfill(relay).await.map_or(Ok(()), Err)?;
        let (state, SourceOptions { connect, slot: name, .. }) = (existing(&relay.source).await?, &relay.source);
        let confirmed =
            effect.confirm(&format!("advancing slot {name:?} loses what was committed {}", range(&state, Some(to))));
        let outcome = with_unread(relay, state, Some(to)).await;
        if confirmed.is_err() {
            return Ok(outcome.and(confirmed));
        }
        // Identify the server before the advance: if this failed afterwards, the slot could not be moved back.
        let history = Box::pin(identify(connect)).await?;
        let advanced = slot::advance(connect, name, to).await?;
        let recorded = checkpoint::record_advance(relay, Confirmed { history, lsn: advanced.to }).await;
        let moved = format!("advanced slot {name:?} from {} to {}", advanced.from, advanced.to);
        Ok(outcome.remark(moved).and(recorded))
    })
}

/// Reports how many events in the slot, up to `up_to`, are not in the stream. A failure to count them is not an error,
/// because a slot is often dropped precisely because it cannot be read.
async fn with_unread(relay: &RelayOptions, state: SlotState, up_to: Option<Lsn>) -> OperationOutcome<SlotBefore> {
    let counted = if relay.polls() {
        Err("the relay polls, and does not read this slot".to_owned())
    } else if let Some(pid) = state.active_pid {
        Err(format!("pid {pid} reads the slot"))
    } else {
        Box::pin(count_unread(relay, up_to)).await.map_err(|fault| fault.summary())
    };
    let remark = match &counted {
        Ok(0) => "unread events: 0".into(),
        Ok(events) => {
            hint!("unread events: {events}; to publish them first, run {} until its lag is 0", StartRelay)
        }
        Err(why) => hint!("unread events: not counted ({why})"),
    };
    OperationOutcome::of(SlotBefore { state, unread_events: counted.ok() }).remark(remark)
}

/// Counts the events in the slot that come after the checkpoint.
async fn count_unread(relay: &RelayOptions, up_to: Option<Lsn>) -> Result<u64, Fault> {
    // With `replay.window`, the slot stays behind the checkpoint, so it also has events that are already published.
    let server = Box::pin(identify(&relay.source.connect)).await?;
    let stored = checkpoint::load(relay).await.ok().flatten().map(|checkpoint| checkpoint.confirmed);
    let stored = stored.filter(|stored| stored.history == server).map_or(Lsn::ZERO, |stored| stored.lsn);
    waljet_postgres::unread_events(&relay.source, relay.outbox.message_prefix.as_deref(), stored, up_to).await
}

/// Reads the slot, and fails if it belongs to another database.
pub(crate) async fn own(source: &SourceOptions) -> Result<Option<SlotState>, Fault> {
    let SourceOptions { connect, slot: name, polled, .. } = source;
    let found = slot::show(connect, name).await?;
    // The name of a slot is unique in the server, so the relay of another database may have the configured one.
    if let Some(other) =
        found.as_ref().and_then(|slot| slot.database.as_deref()).filter(|other| *other != connect.dbname())
    {
        // For a polling relay, the name is only that of its checkpoint.
        if polled.is_some() {
            return Ok(None);
        }
        let what =
            format!("nothing was done: slot {name:?} belongs to database {other:?}, not to {:?}", connect.dbname());
        return Err(
            halt(SLOT_DATABASE, what).hint("check postgres.slot; only if you mean that slot, connect to its database")
        );
    }
    Ok(found)
}

/// Like [`own`], and also fails if the slot does not exist.
async fn existing(source: &SourceOptions) -> Result<SlotState, Fault> {
    own(source).await?.ok_or_else(|| {
        halt(SLOT_MISSING, format!("slot {:?} does not exist", source.slot)).hint(hint!(
            "if the relay has run before, {} creates it and publishes the missing events; otherwise {} or \
             {} creates it",
            CatchUp,
            Init,
            command("slot create")
        ))
    })
}

/// Says which part of the WAL would not be read any more.
fn range(state: &SlotState, to: Option<Lsn>) -> String {
    let from = state.confirmed_flush.unwrap_or(Lsn::ZERO);
    let end = to.or(state.restart_lsn.zip(state.retained_bytes).map(|(start, bytes)| Lsn(start.0 + bytes)));
    match end {
        Some(end) => {
            format!("from {from} to {end} ({} of WAL) and was not published", human_bytes(end.bytes_since(from)))
        }
        None => format!("from {from} on and was not published"),
    }
}

/// How the WAL that is kept for a slot changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Growth {
    /// WAL that the server writes, in bytes per second.
    pub wal_bytes_per_second: u64,
    /// The growth of the retained WAL per second; negative while the relay catches up.
    pub retained_bytes_per_second: i64,
    /// The time until the slot reaches its limit at this rate; `None` if it does not grow or has no limit.
    pub seconds_to_limit: Option<u64>,
}

impl Growth {
    /// Compares two samples; `None` if a position is unknown, or no time passed between them.
    fn between(before: &SlotState, now: &SlotState, time: Duration) -> Option<Self> {
        let millis = i64::try_from(time.as_millis()).ok().filter(|millis| *millis > 0)?;
        let retained = |slot: &SlotState| i64::try_from(slot.retained_bytes?).ok();
        let end = |slot: &SlotState| Some(i64::try_from(slot.restart_lsn?.0).ok()? + retained(slot)?);
        let per_second = |bytes: i64| bytes.saturating_mul(1000) / millis;
        let written = u64::try_from(per_second(end(now)? - end(before)?)).unwrap_or(0);
        let grown = per_second(retained(now)? - retained(before)?);
        // Divide by the rate at which WAL is written, because `safe_wal_size` is the amount that may still be written.
        let safe = now.safe_wal_size.and_then(|safe| u64::try_from(safe).ok());
        let seconds_to_limit = safe.filter(|_| grown > 0).and_then(|safe| safe.checked_div(written));
        Some(Self { wal_bytes_per_second: written, retained_bytes_per_second: grown, seconds_to_limit })
    }
}

/// Returns why a slot could not be read at this address, as behind a pooler.
pub(crate) async fn why_unreadable(relay: &RelayOptions) -> Option<Fault> {
    let fault = Box::pin(identify(&relay.source.connect)).await.err()?;
    let message = format!("the slot cannot be read at this address, as behind a pooler ({})", fault.summary());
    let advice = "let the relay connect to PostgreSQL directly, or set WALJET_POSTGRES__SOURCE=poll";
    Some(halt(fault.code, message).hint(advice))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use super::*;

    #[test]
    fn growth_shows_how_long_the_slot_is_safe() {
        let at = |restart, retained, safe| SlotState {
            restart_lsn: Some(Lsn(restart)),
            retained_bytes: Some(retained),
            safe_wal_size: safe,
            ..SlotState::default()
        };
        let growth = |before, now| Growth::between(&before, &now, Duration::from_secs(2)).unwrap();
        // Over 2 s, the server writes 2000 bytes. The arguments are `restart_lsn`, retained bytes and `safe_wal_size`.
        let stands = growth(at(100, 1000, Some(9000)), at(100, 3000, Some(7000)));
        assert_eq!((stands.wal_bytes_per_second, stands.retained_bytes_per_second), (1000, 1000));
        assert_eq!(stands.seconds_to_limit, Some(7));
        let follows = growth(at(100, 3000, Some(9000)), at(4100, 1000, Some(7000)));
        assert_eq!((follows.wal_bytes_per_second, follows.retained_bytes_per_second), (1000, -1000));
        assert_eq!(follows.seconds_to_limit, None);
        assert_eq!(growth(at(1, 0, None), at(1, 10, None)).seconds_to_limit, None);
        assert!(Growth::between(&at(1, 0, None), &at(1, 10, None), Duration::ZERO).is_none());
    }

    #[test]
    fn what_would_be_lost_is_named_by_positions_and_bytes() {
        let (confirmed_flush, restart_lsn) = (Some(Lsn(0x1000)), Some(Lsn(0x800)));
        let state = SlotState { confirmed_flush, restart_lsn, retained_bytes: Some(0x1000), ..SlotState::default() };
        assert_eq!(range(&state, None), "from 0/1000 to 0/1800 (2.0 KiB of WAL) and was not published");
        assert_eq!(range(&state, Some(Lsn(0x1400))), "from 0/1000 to 0/1400 (1.0 KiB of WAL) and was not published");
    }
}
