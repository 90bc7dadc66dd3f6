//! The first half of `waljet repair`: finds out what keeps the relay from continuing, and plans the steps. It changes
//! nothing.
//!
//! `diagnose` looks for a lost slot, publication or stream, and for gaps (events may be missing). It checks that the
//! database is not a copy, and examines the stream for holes (messages lost from its middle).
//!
//! Most repairs end with a run of the relay, which has two ways to bring events back. A *refill* stores lost events at
//! their old sequences, from the journal (the relay's index of published events). A *catch-up* reads the outbox table,
//! and publishes the rows that the stream lacks.
//!
//! Throughout, `stored` is the relay's checkpoint, its record of how far it has published. `has_own_broker` means that
//! the stream is in the built-in NATS server of `waljet serve`.

use waljet_config::Config;
use waljet_fault::Remedy::{AcceptGap, CatchUp, ConfirmOriginal, Other};
use waljet_fault::hint::command;
use waljet_fault::{Action, Fault, Finding, counted, hint};
use waljet_jetstream::Copier;
use waljet_jetstream::error::STREAM_MISSING;
use waljet_job::{Exit, Failure, Job};
use waljet_pipeline::Checkpoint;
use waljet_pipeline::diagnosis::other_cluster;
use waljet_pipeline::error::{OTHER_CLUSTER, PUBLICATION_CHANGED};
use waljet_pipeline::journal::Holes;
use waljet_pipeline::recovery::CatchUps;
use waljet_postgres::error::{PUBLICATION_MISSING, SLOT_ACTIVE, SLOT_INVALIDATED, SLOT_MISSING};
use waljet_postgres::timers::Timers;
use waljet_postgres::{SharedControlConnection, identify, slot};
use waljet_relay::catch_up::{StreamFound, forecast};
use waljet_relay::gap::Unconfirmed;
use waljet_relay::journal::Restore;
use waljet_relay::preflight::Preflight;
use waljet_relay::{RelayOptions, checkpoint, gap, journal, takeover};

use super::servers::running_relay;
use super::{Repair, RepairRequest, StepKind, names};
use crate::admission::{Applicant, admit};
use crate::error::MAY_BE_COPY;
use crate::streams::Streams;
use crate::{copy, served};

/// A caveat for a catch-up. The journal is written together with the checkpoint, so after a crash only the stream shows
/// which later events were published.
const REPEATS_AFTER_CRASH: &str = "if the relay had crashed, the events since its last checkpoint are published again, \
    unless the stream still has them";

/// Plans the steps for the relay. Fails on a fault that no repair can fix, such as an unreachable server.
pub fn diagnose(config: &Config, request: RepairRequest) -> Job<'_, Repair> {
    Box::pin(async move {
        let relay = &config.relay;
        let mut repair = Repair::default();
        takeover::unfinished_backfill(relay).await.map_or(Ok(()), Err)?;
        // The checks below report a missing checkpoint table or bucket.
        let stored = checkpoint::load(relay).await.or_else(|fault| match fault.action {
            Action::Retry => Err(fault),
            _ => Ok(None),
        })?;
        let damage = Box::pin(damage(relay, stored.as_ref())).await?;
        Box::pin(names::check(relay, stored.as_ref(), &damage)).await?;
        let running = running_relay(config).await?;
        repair.check_is_original(config, stored.as_ref(), running.is_some()).await?;
        // `check_is_original` has reported another cluster, and a running relay repairs a changed publication itself.
        let is_relevant =
            |fault: &Fault| fault.code != OTHER_CLUSTER && (running.is_none() || fault.code != PUBLICATION_CHANGED);
        repair.found.extend(damage.into_iter().filter(is_relevant));
        if repair.found.iter().any(|fault| fault.code == PUBLICATION_MISSING) {
            repair.plan(StepKind::CreatePublication, format!("create publication {:?}", relay.source.publication));
        }
        // Whether the checkpoint is too old to show that nothing is missing, as after a crash.
        let mut is_unproven = false;
        if repair.found.is_empty() && running.is_none() && !relay.has_own_broker {
            match gap::unconfirmed(relay, stored.as_ref()).await? {
                Unconfirmed::Nothing => {}
                Unconfirmed::Unproven => is_unproven = true,
                Unconfirmed::Gap(fault) => repair.found.push(fault),
            }
        }
        // Any damage other than a loss in the stream needs a catch-up from the outbox table.
        let needs_table = repair.found.iter().any(|fault| !is_loss_of_stream(fault));
        // The built-in server starts empty every time, so its stream needs no repair.
        if !relay.has_own_broker {
            let checkpoint_sequence = stored.and_then(|stored| stored.stream).map_or(0, |mark| mark.last_sequence);
            Box::pin(repair.examine_stream(config, request, needs_table.then_some(checkpoint_sequence))).await?;
            if repair.awaits_refill {
                Box::pin(repair.plan_durable_consumers(relay)).await?;
            }
        }
        // Only a run of the relay can verify an unproven checkpoint, so a dry run just lists it as unchecked.
        if !repair.found.is_empty() || is_unproven && request.effect.is_confirmed() {
            repair.plan_catch_up(relay, needs_table);
            if needs_table && journal::is_record_only(relay).await? {
                repair.repeats.push(REPEATS_AFTER_CRASH.into());
            }
            if !request.effect.is_confirmed() && !relay.outbox.tables.is_empty() {
                repair.count_missing(relay, needs_table).await;
            }
            repair.in_the_way = running;
        } else if is_unproven {
            let why = "the checkpoint does not cover the newest state, as after a crash; starting the relay checks \
                this, as does --yes";
            repair.unchecked.push(why.into());
        }
        // A database that was restored from a backup has timers again that have fired since that backup.
        let may_be_restored = needs_table || is_unproven || request.is_original;
        // If the timers cannot be read, assume that there are some: a needless warning does no harm.
        repair.may_repeat_timers =
            may_be_restored && !relay.has_own_broker && Box::pin(has_timers(relay)).await.unwrap_or(true);
        repair.steps.sort_by_key(|step| step.kind);
        Ok(repair)
    })
}

/// Returns the lost objects and the gaps, each with its remedy.
async fn damage(relay: &RelayOptions, stored: Option<&Checkpoint>) -> Result<Vec<Fault>, Failure> {
    let control = SharedControlConnection::default();
    let checks = if relay.has_own_broker {
        waljet_postgres::check(&relay.source, &control).await
    } else {
        let Preflight { postgres, nats, .. } = Preflight::make(relay, &control).await;
        postgres.into_iter().chain(nats).collect()
    };
    // An installation that never existed has lost nothing. It needs `waljet init`.
    let has_existed = stored.is_some() || slot::show(&relay.source.connect, &relay.source.slot).await?.is_some();
    // `found` gets the damage that a repair can fix, and `faults` all other faults.
    let (mut found, mut faults) = (Vec::new(), Vec::new());
    for check in checks {
        let Finding::Fault(fault) = check.finding else { continue };
        let is_lost = [SLOT_MISSING, SLOT_INVALIDATED, STREAM_MISSING, PUBLICATION_MISSING].contains(&fault.code);
        if is_lost && (has_existed || fault.action == Action::Gap) {
            found.push(fault.asking_for(CatchUp));
        } else if fault.code != SLOT_ACTIVE {
            faults.push(fault);
        }
    }
    // Other faults stop the repair, except with `waljet serve`. Its setup works around some of them, for example by
    // polling, and reports the rest.
    if !faults.is_empty() && !relay.has_own_broker {
        return Err(Failure { exit: Exit::CheckFault, faults });
    }
    // Add the gap that the relay has recorded, or else the one that it would find, unless it is listed already.
    let recorded = if relay.has_own_broker { None } else { gap::pending(relay).await };
    let pending = if recorded.is_some() { recorded } else { gap::find(relay).await };
    if let Some(gap) = pending
        && found.iter().all(|known| known.code != gap.code)
    {
        found.push(if gap.remedy == Other { gap.asking_for(CatchUp) } else { gap });
    }
    Ok(found)
}

async fn has_timers(relay: &RelayOptions) -> Result<bool, Fault> {
    let Some(options) = relay.timers() else { return Ok(false) };
    Timers::connect(&options).await?.are_used().await
}

/// Returns whether a fault only means that the stream has lost events, which a refill repairs.
fn is_loss_of_stream(fault: &Fault) -> bool {
    fault.code == STREAM_MISSING || CatchUps::is_closed_by_refill(std::slice::from_ref(fault))
}

impl Repair {
    /// Adds a fault if the database may be a copy, or is in another cluster than the checkpoint.
    async fn check_is_original(
        &mut self,
        config: &Config,
        stored: Option<&Checkpoint>,
        is_process_running: bool,
    ) -> Result<(), Failure> {
        // Use the stricter check of `waljet serve` only if no process is running. A running one has passed that check
        // already, possibly with another database address than this command has.
        let is_served = !is_process_running && served::has_used(config).await.unwrap_or(false);
        match admit(config, if is_served { Applicant::Serve } else { Applicant::Other }).await {
            Err(fault) if fault.code == MAY_BE_COPY => {
                // The usual hint suggests `serve --is-original`, which would store this command's database address as
                // the service's address. That is wrong if the operator connects through a tunnel.
                let hint = hint!(
                    "if it is a copy, such as for staging: {}; if it is the original, also through a tunnel: {}",
                    command("copy --yes"),
                    command("repair --yes --is-original")
                );
                self.found.push(fault.hint(hint).asking_for(ConfirmOriginal));
                self.plan(StepKind::ConfirmOriginal, "store that the database is the original, and not a copy");
            }
            admitted => drop(admitted?),
        }
        let now = identify(&config.relay.source.connect).await?.system_id;
        if let Some(before) = stored.map(|stored| stored.confirmed.history.system_id).filter(|before| *before != now) {
            let mut fault = other_cluster(before, now);
            copy::add_to_hint(&mut fault);
            self.found.push(fault);
        }
        Ok(())
    }

    /// Plans the steps for a stream that is missing, has lost its newest messages, or has holes. `catches_up_after` is
    /// set if a catch-up follows, which republishes the missing events after that sequence.
    async fn examine_stream(
        &mut self,
        config: &Config,
        request: RepairRequest,
        catches_up_after: Option<u64>,
    ) -> Result<(), Fault> {
        let (relay, name) = (&config.relay, &config.relay.stream.stream);
        let mut needs_new_stream = self.found.iter().any(|fault| fault.code == STREAM_MISSING);
        if !self.found.iter().any(is_loss_of_stream) {
            self.found.extend(gap::stream_loss(relay).await);
        }
        // Holes after that sequence cannot simply be accepted, because the catch-up would publish their events anyway.
        let would_repeat = |holes: &Holes| catches_up_after.is_some_and(|sequence| holes.last_sequence > sequence);
        let holes = if needs_new_stream { None } else { journal::holes(relay).await? };
        // A shared stream also has the subjects of other publishers. Repairing its lost tail covers its holes, too.
        match holes.filter(|holes| !holes.is_in_shared_stream || !self.found.iter().any(is_loss_of_stream)) {
            Some(holes) if holes.is_in_shared_stream => {
                self.plan(StepKind::AcceptHoles, format!("give up the events that stream {name:?} lacks"));
                self.losses.push_certain(hint!(
                    "{}; the stream has other subjects, so it cannot be replaced and refilled",
                    counted(holes.events, "event")
                ));
                self.found.push(holes.into_fault());
            }
            // The operator prefers to continue without the events.
            Some(holes) if request.accepts_gap && !request.replaces_stream && !would_repeat(&holes) => {
                self.plan(StepKind::AcceptHoles, format!("give up the events that stream {name:?} lacks"));
                self.losses
                    .push_certain(hint!("{}, which --replace-stream could refill", counted(holes.events, "event")));
                self.found.push(holes.into_fault().asking_for(AcceptGap));
            }
            // NATS cannot store a message at a used sequence, so filling a hole takes a new stream.
            Some(holes) => {
                needs_new_stream = true;
                self.plan(StepKind::DeleteStream, format!("delete stream {name:?}"));
                self.found.push(if would_repeat(&holes) { holes.into_fault_of_catch_up() } else { holes.into_fault() });
                self.losses
                    .all
                    .push("any messages of other publishers in the stream, and the copies of replays".into());
            }
            None => {}
        }
        if needs_new_stream {
            self.plan(StepKind::CreateStream, format!("create stream {name:?} at {}", relay.nats.describe()));
        }
        self.awaits_refill = needs_new_stream || self.found.iter().any(is_loss_of_stream);
        if !self.awaits_refill {
            return Ok(());
        }

        // The rest predicts what the refill cannot bring back, and who gets its events twice. `intact_to` is the last
        // sequence that needs no restoring.
        let mut intact_to = if needs_new_stream { 0 } else { Streams::new(config).end(name).await? };
        match journal::how_to_restore(relay).await? {
            Restore::Refill => {}
            Restore::Republish { after } => {
                // Other publishers may have used the sequences of the lost events.
                intact_to = intact_to.min(after);
                self.report_affected_readers();
            }
            Restore::Undecidable(fault) => {
                self.uses_new_sequences = true;
                self.losses.all.push(hint!("{}; {}", fault.message, fault.advice.unwrap_or_default()));
                return Ok(());
            }
        }
        Box::pin(self.count_foreign_messages(relay, intact_to)).await?;
        match journal::without_rows(relay, intact_to).await? {
            Some(0) => {}
            Some(count) => self.losses.push_certain(hint!(
                "{} without a row in the outbox; a reader that has not passed them stops",
                counted(count, "message")
            )),
            None => {
                let loss = "messages without a row, and the old sequences, since no journal has them; consumers stop";
                self.losses.all.push(loss.into());
            }
        }
        let inherited = journal::for_new_stream(relay).await?;
        self.copiers = waljet_jetstream::copiers(&relay.nats, name, ">".into(), inherited.as_ref()).await?;
        self.copiers.retain(Copier::repeats_refill);
        Ok(())
    }

    /// Reports the readers that are affected if the lost events get new sequences.
    fn report_affected_readers(&mut self) {
        self.uses_new_sequences = true;
        self.repeats.push(
            "the lost events keep their ids, but get new sequences: a reader that the repair does not position gets \
             them again, and a worker's effects happen only once if it has the inbox option"
                .into(),
        );
    }

    /// Estimates, for a dry run, how many rows the catch-up would publish.
    async fn count_missing(&mut self, relay: &RelayOptions, needs_table: bool) {
        let stream = if relay.has_own_broker || self.steps.iter().any(|step| step.kind == StepKind::CreateStream) {
            StreamFound::Replaced
        } else if self.awaits_refill {
            StreamFound::WentBack
        } else {
            StreamFound::Intact
        };
        match forecast(relay, stream, needs_table).await {
            Ok(missing) => self.missing = Some(missing),
            Err(fault) => self.unchecked.push(hint!("how many rows will be published: {}", fault.summary())),
        }
    }

    /// Plans the relay run. `needs_table` says whether it reads the outbox table, and so misses deleted rows.
    fn plan_catch_up(&mut self, relay: &RelayOptions, needs_table: bool) {
        let lacks_slot = self.found.iter().any(|fault| [SLOT_MISSING, SLOT_INVALIDATED].contains(&fault.code));
        let parts = [
            (self.awaits_refill && !self.uses_new_sequences).then(|| "refill the stream".to_owned()),
            lacks_slot.then(|| format!("replace slot {:?}", relay.source.slot)),
            Some("publish the committed events that the stream lacks".to_owned()),
        ];
        self.plan(StepKind::CatchUp, parts.into_iter().flatten().collect::<Vec<_>>().join(", then "));
        if needs_table {
            self.losses.all.push("any unpublished event whose row was deleted, or is in a detached partition".into());
            if relay.outbox.message_prefix.is_some() {
                self.losses.all.push("any logical message that a lost slot had not sent".into());
            }
        }
    }
}
