//! The first half of `waljet repair`: puts the [diagnosis and the plan](waljet_pipeline::diagnosis) into words, and
//! counts what the steps will publish or lose. It changes nothing.
//!
//! Most repairs end with a run of the relay, which has two ways to bring events back. A *refill* stores lost events at
//! their old sequences, from the journal (the relay's index of published events). A *catch-up* reads the outbox table,
//! and publishes the rows that the stream lacks.
//!
//! Throughout, `stored` is the relay's checkpoint, its record of how far it has published. `has_own_broker` means that
//! the stream is in the built-in NATS server of `waljet serve`.

use waljet_config::Config;
use waljet_fault::Remedy::{AcceptGap, CatchUp, ConfirmOriginal, Init, Other};
use waljet_fault::hint::command;
use waljet_fault::{Action, Fault, Finding, counted, hint};
use waljet_jetstream::Copier;
use waljet_jetstream::error::STREAM_MISSING;
use waljet_job::{Exit, Failure, Job};
use waljet_pipeline::diagnosis::{Authority, Cause, Diagnosis, Fact, Flags, Plan, Step, Verdict, plan};
use waljet_pipeline::error::PUBLICATION_CHANGED;
use waljet_pipeline::journal::Holes;
use waljet_pipeline::restore::refill_gap;
use waljet_postgres::SharedControlConnection;
use waljet_postgres::Steps;
use waljet_postgres::error::{PUBLICATION_MISSING, SLOT_ACTIVE, SLOT_INVALIDATED, SLOT_MISSING};
use waljet_postgres::installation::Installation;
use waljet_postgres::timers::Timers;
use waljet_relay::catch_up::{StreamFound, forecast};
use waljet_relay::coverage::dropped_too_early;
use waljet_relay::journal::Restore;
use waljet_relay::observe::{Depth, add_holes, observe};
use waljet_relay::preflight::Preflight;
use waljet_relay::{CheckpointStore, RelayOptions, journal};

use super::servers::running_relay;
use super::{Repair, RepairRequest, StepKind, names};
use crate::admission::{Applicant, admit, restored_dump};
use crate::consumers::given_up;
use crate::error::MAY_BE_COPY;
use crate::problem::SystemPart;
use crate::streams::Streams;
use crate::{copy, served};

/// A caveat for a catch-up. The journal is written together with the checkpoint, so after a crash only the stream shows
/// which later events were published.
const REPEATS_AFTER_CRASH: &str = "if the relay had crashed, the events since its last checkpoint are published again, \
    unless the stream still has them";

/// Plans the steps for the relay. Fails on a fault that no repair can fix, such as an unreachable server.
pub fn diagnose(config: &Config, request: RepairRequest) -> Job<'_, Repair> {
    Box::pin(async move {
        let (relay, _steps) = (&config.relay, Steps::begin());
        let mut repair = Repair::default();
        Box::pin(repair.check_cluster(config)).await;
        if repair.only_confirms {
            return Ok(repair);
        }
        let mut facts = observe(relay, Depth::Losses).await;
        let holes = add_holes(relay, &mut facts).await;
        let mut diagnosis = waljet_pipeline::diagnosis::diagnose(&facts);
        if let Fact::Known(backfill) = facts.backfill {
            return Err(backfill.into());
        }
        // The checks below report a missing checkpoint table or bucket.
        let stored = facts.checkpoint.into_result().or_else(|fault| match fault.action {
            Action::Retry => Err(fault),
            _ => Ok(None),
        })?;
        // An installation that never existed has lost nothing. It needs `waljet init`.
        let has_existed = facts.slot.into_result()?.is_some() || stored.is_some();
        let lost = Box::pin(lost_objects(relay, has_existed)).await?;
        Box::pin(names::check(relay, stored.as_ref(), &diagnosis.source, &lost)).await?;
        // What could not be read may hide a gap.
        facts.server.into_result()?;
        facts.stream.into_result()?;
        facts.holes.into_result()?;
        let running = running_relay(config).await?;
        repair.check_is_original(config, running.is_some()).await?;
        let is_unproven = diagnosis.is_unproven() && running.is_none() && !relay.has_own_broker;
        let is_stream_missing = lost.iter().any(|fault| fault.code == STREAM_MISSING);
        if lost.iter().any(|fault| fault.code == PUBLICATION_MISSING) {
            repair.plan(StepKind::CreatePublication, format!("create publication {:?}", relay.source.publication));
        }
        repair.add_faults(&mut diagnosis, lost, running.is_some());
        // The checks know better than the facts whether a missing stream had existed.
        diagnosis.stream = if is_stream_missing { Verdict::StreamMissing } else { Verdict::Intact };
        diagnosis.causes = repair.found.iter().map(cause).collect();
        let needs_table = diagnosis.causes.iter().any(|cause| *cause != Cause::StreamWentBack);
        // The built-in server starts empty every time, so its stream needs no repair.
        if !relay.has_own_broker {
            let RepairRequest { replaces_stream, accepts_gap, .. } = request;
            let flags = Flags { authority: Authority::Repair, replaces_stream, accepts_gap, ..Flags::default() };
            let plan = plan(&diagnosis, flags);
            let after_checkpoint = |holes: &Holes| needs_table && holes.last_sequence > diagnosis.confirmed_sequence;
            let is_republished = holes.as_ref().is_some_and(after_checkpoint);
            Box::pin(repair.describe_stream_steps(relay, &plan, holes, is_republished)).await?;
            repair.awaits_refill = plan.has(Step::CreateStream) || diagnosis.has_lost_messages();
            if repair.awaits_refill {
                Box::pin(repair.predict_refill(config, plan.has(Step::CreateStream), request)).await?;
                repair.add_given_up(relay, diagnosis.confirmed_sequence).await?;
                Box::pin(repair.plan_durable_consumers(relay)).await?;
            }
        }
        // Only a run of the relay can verify an unproven checkpoint, so a dry run just lists it as unchecked.
        if !repair.found.is_empty() || is_unproven && request.effect.is_confirmed() {
            repair.plan_catch_up(relay, needs_table);
            if relay.polls() || diagnosis.causes.contains(&Cause::SlotLost) {
                repair.losses.add_dropped(&dropped_too_early(relay).await?);
            }
            if needs_table && journal::is_record_only(relay).await? {
                repair.repeats.push(REPEATS_AFTER_CRASH.into());
            }
            if !request.effect.is_confirmed() && !relay.outbox.tables.is_empty() {
                repair.count_missing(relay, needs_table).await;
            }
            repair.in_the_way = running;
        } else if is_unproven {
            let why = "the checkpoint does not cover the newest state, as after a crash or a restore of the \
                database; starting the relay checks this, as does --yes";
            repair.unchecked.push(why.into());
        }
        // A database that was restored from a backup has timers again that have fired since that backup.
        let may_be_restored = needs_table || is_unproven && diagnosis.causes.is_empty() || request.is_original;
        // If the timers cannot be read, assume that there are some: a needless warning does no harm.
        repair.may_repeat_timers =
            may_be_restored && !relay.has_own_broker && Box::pin(has_timers(relay)).await.unwrap_or(true);
        repair.steps.sort_by_key(|step| step.kind);
        Ok(repair)
    })
}

/// Runs the relay's preflight checks, and returns the faults of a lost slot, publication or stream.
async fn lost_objects(relay: &RelayOptions, has_existed: bool) -> Result<Vec<Fault>, Failure> {
    let control = SharedControlConnection::default();
    let checks = if relay.has_own_broker {
        waljet_postgres::check(&relay.source, &control).await
    } else {
        let Preflight { postgres, nats, .. } = Preflight::make(relay, &control).await;
        postgres.into_iter().chain(nats).collect()
    };
    // `lost` gets the damage that a repair can fix, and `faults` all other faults.
    let (mut lost, mut faults) = (Vec::new(), Vec::new());
    for check in checks {
        let Finding::Fault(fault) = check.finding else { continue };
        let is_lost = [SLOT_MISSING, SLOT_INVALIDATED, STREAM_MISSING, PUBLICATION_MISSING].contains(&fault.code);
        if is_lost && (has_existed || fault.action == Action::Gap) {
            lost.push(fault.asking_for(CatchUp));
        } else if fault.code == SLOT_MISSING {
            faults.push(fault.hint(hint!("no relay has used it, so there is nothing to repair; create it: {}", Init)));
        } else if fault.code != SLOT_ACTIVE {
            faults.push(fault);
        }
    }
    // Other faults stop the repair, except with `waljet serve`. Its setup works around some of them, for example by
    // polling, and reports the rest.
    if faults.is_empty() || relay.has_own_broker { Ok(lost) } else { Err(Failure { exit: Exit::CheckFault, faults }) }
}

/// Returns the cause of what a repair has found. That includes missing objects, whose faults are no gaps.
fn cause(fault: &Fault) -> Cause {
    if fault.code == STREAM_MISSING { Cause::StreamWentBack } else { Cause::of(fault).unwrap_or(Cause::Other) }
}

async fn has_timers(relay: &RelayOptions) -> Result<bool, Fault> {
    let Some(options) = relay.timers() else { return Ok(false) };
    Timers::connect(&options).await?.are_used().await
}

impl Repair {
    /// Adds a fault if a checkpoint that no catch-up will replace was written in another cluster. The later checks
    /// report a database that cannot be read.
    async fn check_cluster(&mut self, config: &Config) {
        let Ok(installation) = Installation::inspect(&config.relay.source).await else { return };
        let foreign = installation.foreign_checkpoints().await.unwrap_or_default();
        let can_catch_up = foreign.iter().any(|checkpoint| checkpoint.is_own)
            && installation.require_schema().is_ok()
            && config.relay.checkpoint.store == CheckpointStore::Postgres;
        let Some(other) = foreign.iter().find(|checkpoint| !(checkpoint.is_own && can_catch_up)) else { return };
        self.found.push(restored_dump(config, &other.slot));
        self.plan(StepKind::ConfirmOriginal, "store that the database has replaced the one in the other cluster");
        self.only_confirms = !can_catch_up;
    }

    /// Adds a fault if the database may be a copy.
    async fn check_is_original(&mut self, config: &Config, is_process_running: bool) -> Result<(), Failure> {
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
        Ok(())
    }

    /// Lists the `lost` objects, and takes the gaps out of the diagnosis.
    fn add_faults(&mut self, diagnosis: &mut Diagnosis, lost: Vec<Fault>, is_relay_running: bool) {
        let [database, source, stream] = [&mut diagnosis.database, &mut diagnosis.source, &mut diagnosis.stream]
            .map(|verdict| std::mem::take(verdict).into_fault());
        if let Some(mut moved) = database {
            copy::add_to_hint(&mut moved);
            self.found.push(moved);
        }
        self.found.extend(lost);
        // A running relay repairs a changed publication itself.
        for gap in source.filter(|gap| !is_relay_running || gap.code != PUBLICATION_CHANGED).into_iter().chain(stream) {
            let is_loss = |fault: &Fault| Cause::of(fault) == Some(Cause::StreamWentBack);
            if !self.found.iter().any(|known| known.code == gap.code || is_loss(known) && is_loss(&gap)) {
                self.found.push(if gap.remedy == Other { gap.asking_for(CatchUp) } else { gap });
            }
        }
    }

    /// Describes the steps for a stream that is missing or has holes. `is_republished` says that a catch-up would
    /// publish the events of the holes, so that they cannot be given up.
    async fn describe_stream_steps(
        &mut self,
        relay: &RelayOptions,
        plan: &Plan,
        holes: Option<Holes>,
        is_republished: bool,
    ) -> Result<(), Fault> {
        let name = &relay.stream.stream;
        match holes {
            Some(holes) if plan.has(Step::AcceptHoles) => {
                self.plan(StepKind::AcceptHoles, format!("give up the events that stream {name:?} lacks"));
                let why = if holes.is_in_shared_stream {
                    "; the stream has other subjects, so it cannot be replaced and refilled"
                } else {
                    ", which --replace-stream could refill"
                };
                self.losses.push_certain(hint!("{}{why}", counted(holes.events, "event")));
                self.found.push(holes.into_fault().asking_for(AcceptGap));
            }
            Some(holes) if plan.has(Step::DeleteStream) => {
                self.plan(StepKind::DeleteStream, format!("delete stream {name:?}"));
                self.found.push(if is_republished { holes.into_fault_of_catch_up() } else { holes.into_fault() });
                self.losses
                    .all
                    .push("any messages of other publishers in the stream, and the copies of replays".into());
            }
            _ => {}
        }
        if plan.has(Step::CreateStream) {
            self.plan(StepKind::CreateStream, format!("create stream {name:?} at {}", relay.nats.describe()));
        }
        Ok(())
    }

    /// Predicts what the refill cannot bring back, and who gets its events twice.
    async fn predict_refill(
        &mut self,
        config: &Config,
        needs_new_stream: bool,
        request: RepairRequest,
    ) -> Result<(), Fault> {
        let (relay, name) = (&config.relay, &config.relay.stream.stream);
        // The last sequence that needs no restoring.
        let mut intact_to = if needs_new_stream { 0 } else { Streams::new(config).end(name).await? };
        match journal::how_to_restore(relay).await? {
            Restore::Refill => {}
            Restore::Republish { after } => {
                // Other publishers may have used the sequences of the lost events.
                intact_to = intact_to.min(after);
                self.report_affected_readers();
            }
            Restore::Undecidable(fault) => {
                (self.uses_new_sequences, self.announced.needs_replay) = (true, true);
                // Whoever accepts the gap has had the advice, and must not replay a second time.
                if !(request.accepts_gap && request.effect.is_confirmed()) {
                    self.losses.all.push(hint!("{}; {}", fault.message, fault.advice.unwrap_or_default()));
                }
                return Ok(());
            }
        }
        Box::pin(self.count_foreign_messages(relay, intact_to)).await?;
        self.announced.keeps_sequences = !self.uses_new_sequences && journal::covers_stream(relay).await?;
        match journal::without_rows(relay, intact_to).await? {
            Some(0) => {}
            Some(count) => self.losses.push_certain(hint!(
                "{} without a row in the outbox; if they are unread, workers and webhooks stop, and other subscribers miss them",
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

    /// Adds the messages that an interrupted refill up to the sequence `confirmed` has already left out. The prediction
    /// covers only the sequences after the stream's present end.
    async fn add_given_up(&mut self, relay: &RelayOptions, confirmed: u64) -> Result<(), Fault> {
        if !self.announced.keeps_sequences {
            return Ok(());
        }
        let (notes, name) = (given_up::read_of(&relay.source.connect, SystemPart::Relay).await?, refill_gap(confirmed));
        if notes.iter().any(|note| note.gap == name) {
            self.losses.push_certain("the messages without a row that an earlier refill has left out".into());
        }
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
