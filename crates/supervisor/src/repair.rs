//! `waljet repair`: executes the recovery steps that [`waljet_ops::repair`] has planned after an incident, such as a
//! lost stream or slot. Some steps run a temporary relay or NATS server, which is why they are in this crate.
//!
//! The command takes the repair lock, which keeps ordinary relays waiting, and diagnoses the installation. It then
//! repairs the relay and its stream, and finally lets the *readers* (consumers and webhooks) continue.
//!
//! A *gap* means that events may be missing. A *refill* restores the messages that NATS has lost, and a *catch-up*
//! publishes missing events from the outbox table. The *built-in store* is the temporary NATS server of `waljet serve`.

use waljet_config::{Config, Inputs};
use waljet_fault::{Action, Fault, Remedy, hint};
use waljet_job::{Failure, Job, Shutdown};
use waljet_ops::init::{self, ChangesOnlyReporter, InitRequest, StepReporter};
use waljet_ops::repair::{self, Announced, Losses, Repair, RepairRequest, StepKind};
use waljet_ops::{Effect, OperationOutcome};
use waljet_pipeline::error::{CATCH_UP_BLIND, NOT_DRAINED, OTHER_CLUSTER};
use waljet_postgres::RepairLock;
use waljet_postgres::installation::Installation;
use waljet_relay::service::{self, OnGap};
use waljet_relay::{RelayOptions, journal};

use crate::serve::Serve;

/// One invocation of `waljet repair`.
pub struct RepairCommand<'a> {
    /// The configuration.
    pub config: &'a Config,
    /// The configuration sources that `waljet serve` would use.
    pub inputs: Inputs,
    /// What the command line allows.
    pub request: RepairRequest,
    /// Reports the progress.
    pub reporter: &'a dyn StepReporter,
}

impl RepairCommand<'_> {
    /// Repairs everything that the request allows, unless a signal arrives first. Each step is crash-safe, so a signal
    /// cancels it without draining.
    pub fn run(&self, mut signals: Shutdown) -> Job<'_, OperationOutcome<Repair>> {
        Box::pin(async move {
            tokio::select! {
                outcome = self.plan_and_repair() => outcome,
                () = signals.draining() => {
                    let what = "the repair was interrupted: a gap that it has not closed stays pending, so events may \
                                still be missing";
                    Err(Fault::acting(NOT_DRAINED, Action::Gap, what).hint("repeat the command").into())
                }
            }
        })
    }

    async fn plan_and_repair(&self) -> Result<OperationOutcome<Repair>, Failure> {
        let Self { config, mut request, .. } = *self;
        let lock = if request.effect.is_confirmed() { Some(repair::lock(&config.relay).await?) } else { None };
        let mut plan = repair::diagnose(config, request).await?;
        // If the plan needs a flag that was not given, only show the plan.
        if !plan.is_allowed_by(request) {
            request.effect = Effect::DryRun;
        }
        let steps = async {
            if let Some(lock) = lock.as_ref().filter(|_| request.effect.is_confirmed()) {
                if !plan.steps.is_empty() {
                    let repaired = Box::pin(self.repair_relay(&mut plan, lock)).await;
                    // `admit_service` runs even if a later step has failed.
                    repaired.and(Box::pin(self.admit_service(&plan)).await)?;
                }
                lock.check().await?;
            }
            if !plan.only_confirms {
                repair::repair_readers(config, request, &mut plan).await?;
            }
            Ok::<_, Failure>(())
        };
        let ended = steps.await;
        Ok(match ended {
            Ok(()) => plan.into_outcome(request),
            failed => OperationOutcome::of(plan).and(failed),
        })
    }

    /// Runs the steps that concern the relay and the stream, and marks each as done in `plan`.
    async fn repair_relay(&self, plan: &mut Repair, lock: &RepairLock) -> Result<(), Failure> {
        let (config, relay) = (self.config, &self.config.relay);
        repair::require_no_relay(config).await?;
        // No relay runs any more, so the report need not name a process to stop.
        plan.in_the_way = None;
        // A copier is another stream or a subscriber that receives whatever is published to this stream.
        for copier in &plan.copiers {
            self.reporter.warn(&hint!("the refill may repeat events for {copier}"));
        }
        let (count, announced, losses) = (plan.steps.len(), plan.announced, &mut plan.losses);
        for (index, step) in plan.steps.iter_mut().enumerate() {
            // If this process lost its lock meanwhile, another one may have made the plan obsolete.
            lock.check().await?;
            self.reporter.remark(&format!("step {} of {count}: {}", index + 1, step.what));
            match step.kind {
                StepKind::ConfirmOriginal => Box::pin(self.confirm_original(plan.only_confirms)).await?,
                StepKind::DeleteStream => repair::delete_stream(relay).await?,
                StepKind::AcceptHoles => journal::accept_holes(relay).await?,
                StepKind::CreateStream => repair::create_stream(relay, self.reporter).await?,
                StepKind::CreatePublication if !relay.has_own_broker => {
                    let request = InitRequest { keeps_position: true, ..InitRequest::default() };
                    let _steps = waljet_postgres::Steps::begin();
                    init::init(config, &request, &ChangesOnlyReporter(self.reporter)).await?;
                }
                StepKind::CatchUp if relay.has_own_broker => {
                    let catch_up =
                        async |relay: &RelayOptions| self.catch_up(relay, announced, lock, &mut *losses).await;
                    Box::pin(self.serve().await?.with_own_store(relay, self.reporter, catch_up)).await?;
                }
                StepKind::CatchUp => self.catch_up(relay, announced, lock, losses).await?,
                // Nothing to do here. With the built-in store, its setup creates the publication. Consumers and
                // webhooks are continued afterwards, by `repair_readers`.
                StepKind::CreatePublication | StepKind::ContinueConsumer | StepKind::ContinueWebhooks => {}
            }
            step.done = true;
        }
        plan.awaits_refill = false;
        Ok(())
    }

    async fn confirm_original(&self, is_only_step: bool) -> Result<(), Failure> {
        let installation = Installation::inspect(&self.config.relay.source).await?;
        if is_served(&installation).await {
            self.serve().await?.confirm_original().await?;
        }
        Ok(installation.confirm_cluster(is_only_step).await?)
    }

    /// Lets a `waljet serve` continue that has been waiting because the database has moved to a new address. This has
    /// to come after the steps: they use the location that is stored in the database, and the service replaces it.
    async fn admit_service(&self, plan: &Repair) -> Result<(), Failure> {
        if plan.steps.iter().any(|step| step.kind == StepKind::ConfirmOriginal && step.done) {
            let installation = Installation::inspect(&self.config.relay.source).await?;
            if is_served(&installation).await {
                installation.note_confirmation().await?;
            }
        }
        Ok(())
    }

    /// Runs a relay until it has caught up. Accepts its gap instead only if the request allows that, and the catch-up
    /// itself says that it cannot close it.
    async fn catch_up(
        &self,
        relay: &RelayOptions,
        Announced { keeps_sequences, needs_replay }: Announced,
        lock: &RepairLock,
        losses: &mut Losses,
    ) -> Result<(), Failure> {
        let run = || service::repair(relay, OnGap::CatchUp, keeps_sequences, self.reporter);
        let mut repaired = run().await;
        let refusal = repaired.as_ref().err().and_then(|failure| failure.faults.last());
        // Accepting the whole gap, as below, would also give up the events of a lost slot.
        if self.request.accepts_gap && needs_replay && refusal.is_some_and(|fault| fault.code == CATCH_UP_BLIND) {
            lock.check().await?;
            losses.push_certain("the lost messages of the stream, unless you have replayed their events".into());
            journal::accept_lost_messages(relay).await?;
            repaired = run().await;
        }
        let Err(mut failure) = repaired.map(|restored| losses.add_restored(restored)) else { return Ok(()) };
        let Some(refusal) = failure.faults.last_mut() else { return Err(failure) };
        // The operator has confirmed that the other cluster is the original, so only the gap is left to decide.
        if refusal.code == OTHER_CLUSTER && self.request.is_original {
            refusal.remedy = Remedy::AcceptGap;
            refusal.set_advice(Some(hint!(
                "after a move to another cluster, missing events can be recovered only with a checkpoint in \
                 PostgreSQL; to continue without recovering them: {} --accept-gap",
                Remedy::ConfirmOriginal
            )));
        }
        if refusal.remedy != Remedy::AcceptGap || !self.request.accepts_gap {
            return Err(failure);
        }
        lock.check().await?;
        losses.push_certain(hint!("all events of the gap, since no catch-up is possible: {}", refusal.summary()));
        repair::replace_lost_slot(relay).await?;
        // Creating the slot may have waited very long for open transactions, so check that the lock is still held.
        lock.check().await?;
        service::repair(relay, OnGap::Accept, false, self.reporter).await.map(drop)
    }

    async fn serve(&self) -> Result<Serve, Failure> {
        Box::pin(Serve::on_behalf_of_service(self.inputs.clone())).await
    }
}

/// Returns whether `waljet serve` has recorded where it ran. Its role can read that record.
async fn is_served(installation: &Installation) -> bool {
    installation.location().await.is_ok_and(|location| location.is_some())
}
