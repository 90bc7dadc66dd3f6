//! Detects gaps (situations in which events may be missing from the stream) without running a relay. For example, a
//! lost slot is a gap if the stream shows that a relay had been reading that slot.
//!
//! The checks compare the slot, the stream and the checkpoint (the relay's record of how far it has published). Their
//! hints usually ask for a catch-up, which publishes the missing events from the outbox table. A history is a
//! PostgreSQL cluster and timeline. A relay that polls the table has no slot: its checkpoint is its only position.
//!
//! The `mark_` functions refine the faults that the preflight checks have found. The other checks query the servers
//! for commands that run beside the relay, and return a gap as a `Fault`.

use waljet_event::{Lsn, Position};
use waljet_fault::Remedy::{AcceptGap, CatchUp};
use waljet_fault::hint::command;
use waljet_fault::{Action, Check, Fault, Finding, Remedy, hint};
use waljet_jetstream::error::STREAM_MISSING;
use waljet_pipeline::diagnosis::gap::{self, SlotView};
use waljet_pipeline::error::{
    CHECKPOINT_MISSING, PUBLICATION_CHANGED, STREAM_AHEAD, other_databases_stream, own_stream,
};
use waljet_pipeline::{BrokerView, Checkpoint, Checkpoints, compare_stream, database_went_back, pending_gap};
use waljet_postgres::error::{SLOT_INVALIDATED, SLOT_MISSING, WAL_REMOVED};
use waljet_postgres::installation::Relays;
use waljet_postgres::{SharedControlConnection, SqlSession};

use crate::broker::NatsStreamView;
use crate::checkpoint::{self, RelayCheckpointStore};
use crate::{Call, CheckpointStore, RelayOptions};

/// Changes the fault of a lost slot, or of the lost checkpoint of a polling relay, into a gap if the stream holds an
/// event of this relay. If all events have expired, the checkpoint shows that the slot was read.
///
/// A slot that was never read from is merely missing, and `init` creates it.
pub async fn mark_lost_slot(config: &RelayOptions, checks: &mut [Check]) {
    let codes: &[_] = if config.polls() { &[CHECKPOINT_MISSING] } else { &[SLOT_MISSING, SLOT_INVALIDATED] };
    let lost_slot_fault = checks.iter_mut().find_map(|check| match &mut check.finding {
        Finding::Fault(fault) if codes.contains(&fault.code) => Some(fault),
        _ => None,
    });
    let Some(fault) = lost_slot_fault else { return };
    hint_at_catch_up(fault);
    // Look for evidence that a relay has run: first an event in the stream, and then a checkpoint. If NATS does not
    // respond, another check reports it.
    if let Ok(Some(last)) = last_stored(config).await {
        if config.polls() {
            // A fault with a cause means that the query failed because the tables are not set up for polling yet. The
            // checkpoint may still exist, so this is not known to be a gap.
            if fault.cause.is_some() {
                return;
            }
            fault.action = Action::Gap;
            fault
                .message
                .push_str(&format!("; stream {:?} already has events, the last one at {last}", config.stream.stream));
            fault.set_advice(Some(hint!("{} publishes the rows that the stream lacks", command("init --backfill"))));
            return offer_own_stream(config, fault, last).await;
        }
        describe_loss(fault, &config.source.slot, &config.stream.stream, &last);
        match checkpoint::load(config).await {
            Ok(Some(stored)) => gap::add_time(fault, &stored),
            _ => offer_own_stream(config, fault, last).await,
        }
    } else if !config.polls()
        && let Ok(Some(stored)) = checkpoint::load(config).await
        && (config.catches_up || stored.stream.as_ref().is_some_and(|stream| stream.last_sequence > 0))
    {
        // The stream has no event, but a checkpoint exists. That is a gap if the checkpoint counted messages (which
        // have expired since), or if catch-ups are enabled.
        fault.action = Action::Gap;
        fault.message.push_str(&format!("; events that were committed after {} are in no slot", stored.confirmed.lsn));
        gap::add_time(fault, &stored);
        ask_for_catch_up(fault);
    }
    // If the checkpoint comes from another cluster, the database has moved, and slots do not move with it. That case
    // has its own advice.
    if fault.action == Action::Gap
        && let Ok(Some(stored)) = checkpoint::load(config).await
        && let Ok(now) = waljet_postgres::identify(&config.source.connect).await
        && now.system_id != stored.confirmed.history.system_id
    {
        let Fault { advice, remedy, .. } = gap::other_cluster(stored.confirmed.history.system_id, now.system_id);
        fault.set_advice(advice);
        fault.remedy = remedy;
    }
    // The slot may only seem lost because its name is wrong.
    if (fault.code, fault.action) == (SLOT_MISSING, Action::Gap)
        && let Some(Fault { message, advice, .. }) = wrong_slot(config).await
    {
        fault.message = message;
        fault.set_advice(advice);
    }
}

/// Chooses the hint for a missing stream: a repair if the checkpoint shows that it had messages, and otherwise `init`.
pub(crate) async fn mark_lost_stream(config: &RelayOptions, checks: &mut [Check]) {
    let missing = checks.iter_mut().find_map(|check| match &mut check.finding {
        Finding::Fault(fault) if fault.code == STREAM_MISSING => Some(fault),
        _ => None,
    });
    // A checkpoint in NATS is lost with the stream. A first start then looks like a loss, so the hint stays as it is.
    let Some(fault) = missing.filter(|_| config.checkpoint.store == CheckpointStore::Postgres) else { return };
    match checkpoint::load_as_owner(config).await.map(|stored| stored.and_then(|stored| stored.stream)) {
        Ok(Some(known)) if known.stream == config.stream.stream && known.last_sequence > 0 => {
            fault.set_advice(Some(hint!(
                "the stream existed before, so check nats.url; if NATS has lost it, this shows how to rebuild it: {}",
                command("repair")
            )));
            fault.remedy = CatchUp;
        }
        // The checkpoint could not be read, so the hint stays as it is.
        Err(load_fault) if load_fault.code != CHECKPOINT_MISSING => {}
        _ => fault.set_advice(Some(Remedy::Init.into())),
    }
}

/// Adds the advice to use a separate stream. Without a checkpoint, the stream's `last` event may belong to another
/// service, and its position identifies only the cluster, not the database.
async fn offer_own_stream(config: &RelayOptions, fault: &mut Fault, last: Position) {
    let advice = match waljet_postgres::identify(&config.source.connect).await {
        Ok(own) if own.system_id != last.history.system_id => other_databases_stream(),
        _ => {
            let repair = fault.advice.clone().unwrap_or_default();
            hint!("{}; but if these events are another database's, {}", repair, own_stream())
        }
    };
    fault.set_advice(Some(advice));
}

/// Detects a wrong slot name: the stream's relay uses a different slot. The configured slot looks lost, but a repair
/// would create a second one.
pub fn wrong_slot(config: &RelayOptions) -> Call<'_, Option<Fault>> {
    Box::pin(async move {
        let (slot, stream) = (&config.source.slot, &config.stream.stream);
        let Relays { own, others } = Relays::read(&config.source, stream).await.ok()?;
        // `Relays` knows only the checkpoints in PostgreSQL.
        if own.is_some() || config.checkpoint.store != CheckpointStore::Postgres {
            return None;
        }
        let other = &others.first()?.slot;
        let what = format!("no relay has used slot {slot:?}: the relay of stream {stream:?} uses slot {other:?}");
        Some(Fault::acting(SLOT_MISSING, Action::Halt, what).hint(format!("repeat the command with --slot {other}")))
    })
}

/// Adds the catch-up hint to the fault of a slot whose WAL is gone. The source only knows that the slot is unusable.
pub(crate) fn hint_at_catch_up(fault: &mut Fault) {
    if [SLOT_INVALIDATED, WAL_REMOVED].contains(&fault.code) {
        ask_for_catch_up(fault);
    }
}

fn ask_for_catch_up(fault: &mut Fault) {
    fault.set_advice(Some(hint!("{} replaces the slot, and publishes what is missing from the table", CatchUp)));
    fault.remedy = CatchUp;
}

/// Returns the gap that stopped a relay, or would stop it at startup. Also `None` if the servers cannot be queried.
pub fn pending(config: &RelayOptions) -> Call<'_, Option<Fault>> {
    Box::pin(async move {
        if let Some(fault) = crate::takeover::unfinished_backfill(config).await {
            return Some(fault);
        }
        let stored = checkpoint::load(config).await;
        // The relay's position is gone if its slot is missing or invalidated or, with polling, if it has no checkpoint.
        let lost = if config.polls() {
            matches!(stored, Ok(None)).then(|| Fault::new(CHECKPOINT_MISSING, "the relay has no checkpoint"))
        } else {
            let slot = waljet_postgres::slot::show(&config.source.connect, &config.source.slot).await.ok()?;
            slot.map_or_else(|| Some(Fault::new(SLOT_MISSING, "the slot does not exist")), |slot| slot.invalidated())
        };
        if let Some(lost) = lost {
            // That is a gap only if a relay has run before, which `mark_lost_slot` finds out.
            let mut checks = [Check::fault("slot", lost)];
            mark_lost_slot(config, &mut checks).await;
            if let [Check { finding: Finding::Fault(fault), .. }] = checks
                && fault.action == Action::Gap
            {
                return Some(fault);
            }
        }
        // Give up if the checkpoint is unreadable. Without it, foreign events that an operator has accepted would be
        // reported as a gap again.
        let stored = stored.ok()?;
        if let Some(gap) = stored.as_ref().and_then(|stored| stored.gap.as_deref()) {
            return Some(pending_gap(gap));
        }
        // A relay repairs a changed publication by itself.
        match find(config).await.filter(|fault| fault.action == Action::Gap && fault.code != PUBLICATION_CHANGED) {
            None => stream_ahead(config, stored).await,
            found => found,
        }
    })
}

/// Detects that the stream has lost messages which the checkpoint counts as stored, even if no relay has noticed yet.
/// Also `None` if the servers cannot be queried.
pub fn stream_loss(config: &RelayOptions) -> Call<'_, Option<Fault>> {
    Box::pin(async move {
        // Read the checkpoint first: a running relay saves it only after the stream has the events.
        let recorded_mark = checkpoint::load(config).await.ok()??.stream?;
        match compare_stream(&NatsStreamView::new(config, None), Some(&recorded_mark)).await.ok()? {
            (now, None) => crate::journal::detect_lost_tail(config, &recorded_mark, &now).await.ok()?,
            (_, loss) => loss,
        }
    })
}

/// Detects that the stream ends with an event that the database cannot have: it is from another cluster, or beyond the
/// end of the WAL. A relay does not record this gap in its checkpoint, so it has to be detected anew.
async fn stream_ahead(config: &RelayOptions, stored: Option<Checkpoint>) -> Option<Fault> {
    let client = waljet_jetstream::connect(&config.nats).await.ok()?;
    let now = waljet_jetstream::read_stream_mark(&client, &config.nats, &config.stream).await.ok()?;
    let last = now.event?;
    // The checkpoint already accounts for that event.
    if stored.and_then(|stored| stored.stream).is_some_and(|known| known.includes(&now.created, last)) {
        return None;
    }
    let history = waljet_postgres::identify(&config.source.connect).await.ok()?;
    let (hint, remedy) = if history.system_id != last.position.history.system_id {
        (other_databases_stream(), AcceptGap)
    } else if !config.polls() && last.position.commit_lsn > wal_end(config).await? {
        (hint!("{} publishes what this database has and the stream lacks", CatchUp), CatchUp)
    } else {
        return None;
    };
    let what = format!(
        "the last event in stream {:?} is at {}, which is not part of the database's history {history}",
        now.stream, last.position
    );
    Some(Fault::new(STREAM_AHEAD, what).hint(hint).asking_for(remedy))
}

/// Detects that the last event on the relay's subjects comes from another PostgreSQL cluster. This also works before
/// `waljet init`. Also `None` if the servers cannot be queried.
pub fn other_clusters_events(config: &RelayOptions) -> Call<'_, Option<Fault>> {
    Box::pin(async move {
        let client = waljet_jetstream::connect(&config.nats).await.ok()?;
        let now = waljet_jetstream::read_stream_mark(&client, &config.nats, &config.stream).await.ok()?;
        let last = now.event?;
        let history = waljet_postgres::identify_preferring_sql(&config.source.connect).await.ok()?;
        if history.system_id == last.position.history.system_id {
            return None;
        }
        // Report nothing if the database has moved together with its checkpoint, if an operator has accepted these
        // events, or if the checkpoint cannot be read.
        match checkpoint::load_as_owner(config).await {
            Ok(Some(stored)) if stored.confirmed.history.system_id != history.system_id => return None,
            Ok(Some(Checkpoint { stream: Some(known), .. })) if known.includes(&now.created, last) => return None,
            Err(fault) if fault.code != CHECKPOINT_MISSING || fault.remedy == Remedy::Grant => return None,
            _ => {}
        }
        let what = format!(
            "stream {:?} has events of another PostgreSQL cluster on the subjects {:?}: the last one is at {}, and \
             this database's history is {history}",
            now.stream, config.stream.subject_space, last.position
        );
        Some(Fault::new(STREAM_AHEAD, what).hint(other_databases_stream()).asking_for(AcceptGap))
    })
}

/// Whether the servers are ahead of the checkpoint of a stopped relay that has no [`pending`] gap.
#[derive(Debug)]
pub enum Unconfirmed {
    /// The checkpoint matches the database's cluster and timeline, and includes the stream's last event.
    Nothing,
    /// The servers differ from the checkpoint, and only a running relay can tell whether a crash or a restore is the
    /// cause.
    Unproven,
    /// The database may have lost what was published.
    Gap(Fault),
}

/// Looks for signs of a failover or a restore that no relay has recorded yet.
pub fn unconfirmed<'a>(
    config: &'a RelayOptions,
    stored: Option<&'a Checkpoint>,
) -> Call<'a, Result<Unconfirmed, Fault>> {
    Box::pin(async move {
        let Some(stored) = stored else { return Ok(Unconfirmed::Unproven) };
        let connect = &config.source.connect;
        let now = NatsStreamView::new(config, None).stream().await?;
        let history = waljet_postgres::identify(connect).await?;
        let is_known = |last| stored.stream.as_ref().is_some_and(|known| known.includes(&now.created, last));
        // If the checkpoint knows the stream's last event, only the database can still differ from it.
        let Some(last) = now.event.filter(|last| !is_known(*last)).map(|last| last.position) else {
            let is_behind = !config.polls() && wal_end(config).await.is_some_and(|end| end < stored.confirmed.lsn);
            let is_same = stored.confirmed.history == history && !is_behind;
            return Ok(if is_same { Unconfirmed::Nothing } else { Unconfirmed::Unproven });
        };
        // A round is one query of a polling relay, and is recorded in the database. If no round after the stream's last
        // event is recorded, the database may have been restored to an earlier state.
        let lacks_round = format!(
            "NOT EXISTS (SELECT FROM waljet.round WHERE lsn > '{0}') \
             AND NOT EXISTS (SELECT FROM waljet.checkpoint WHERE confirmed_lsn > '{0}')",
            last.commit_lsn
        );
        let may_be_lost = last.history != history
            || config.polls() && SqlSession::read_only(connect).await?.holds("read the rounds", &lacks_round).await?;
        let fault = database_went_back(&format!("it has no record of the event at {last}, which is in the stream"));
        Ok(if may_be_lost { Unconfirmed::Gap(fault) } else { Unconfirmed::Unproven })
    })
}

/// Reads where the WAL ends, without writing any.
async fn wal_end(config: &RelayOptions) -> Option<Lsn> {
    let session = SqlSession::read_only(&config.source.connect).await.ok()?;
    let query = "SELECT pg_current_wal_insert_lsn()::text WHERE NOT pg_is_in_recovery()";
    session.first_column("find the end of the WAL", query).await.ok()?.first()?.parse().ok()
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
/// and a changed publication. `None` if there is none of these, or if a server does not respond, which another check
/// reports.
pub fn find(config: &RelayOptions) -> Call<'_, Option<Fault>> {
    Box::pin(async move {
        if let Some(fault) = crate::takeover::unfinished_backfill(config).await {
            return Some(fault);
        }
        if config.polls() {
            return waljet_postgres::polling_gap(&config.source).await.ok()?;
        }
        // Read the slot first: a running relay saves a position before it advances the slot.
        let slot = waljet_postgres::slot::show(&config.source.connect, &config.source.slot).await.ok()?;
        let store = RelayCheckpointStore::new(config, SharedControlConnection::default());
        let stored = checkpoint::load_as_owner(config).await.ok()??;
        let history = waljet_postgres::identify_preferring_sql(&config.source.connect).await.ok()?;
        // Another check reports a publication that does not send the rows at all.
        let publication = waljet_postgres::publication::fingerprint(&config.source).await.ok().flatten();
        let (name, confirmed) = (config.source.slot.as_str(), slot.and_then(|slot| slot.confirmed_flush));
        let slot = SlotView { name, history, confirmed, publication: publication.as_deref() };
        gap::at_slot(&stored, store.own_wal(), slot)
    })
}

/// Adds to the fault from which position events may be missing, and how to continue.
fn describe_loss(fault: &mut Fault, slot: &str, stream: &str, last: &Position) {
    let what = if fault.code == SLOT_MISSING { format!("slot {slot:?} does not exist") } else { fault.message.clone() };
    fault.action = Action::Gap;
    fault.message = format!(
        "{what}; the last event in stream {stream:?} is at {last}, and events that were committed later are in \
         no slot"
    );
    ask_for_catch_up(fault);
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
        assert!(fault.hint.unwrap().starts_with("waljet repair --yes replaces the slot"));

        let mut fault = Fault::new(SLOT_INVALIDATED, "slot \"w\" was invalidated (wal_removed)");
        describe_loss(&mut fault, "w", "OUTBOX", &last);
        assert!(fault.message.starts_with("slot \"w\" was invalidated (wal_removed); the last event"));
        assert_eq!(fault.remedy, CatchUp);
    }
}
