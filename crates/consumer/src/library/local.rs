//! A consumer that reads the stream itself, without a dispatcher.
//!
//! The process stands by until it becomes the *owner*, the one process that works for the consumer. It then runs the
//! engine, which gives the events to this process's handlers. If it loses the ownership, it stands by again.
//!
//! The *engine* is the `waljet-engine` crate: it reads the stream, and its `KeyedScheduler` decides which event may
//! start, one at a time for each aggregate. `LocalHandlers` connects the scheduler to the handlers. It sends them
//! events through one channel, and receives their outcomes through another.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::{sleep_until, timeout};
use waljet_engine::db_writer::{DbJob, DbWriter};
use waljet_engine::executor::{Executor, OwnershipEnd};
use waljet_engine::ownership::Ownership;
use waljet_engine::rules::{FailedTry, FailureKind, KeyedScheduler};
use waljet_engine::service::{ConsumerService, stopped};
use waljet_fault::Fault;
use waljet_stream::Event;

use super::delivery::{Delivery, DeliveryOutcome};
use super::failure::Failed;
use super::hints::PREPARE;

/// The pause between two attempts to upgrade tables that are in use.
const UPGRADE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Creates or upgrades the consumer's tables, and waits while open transactions prevent that. Returns `false` if the
/// service stops meanwhile.
pub(crate) async fn prepare(keeper: &DbWriter, stop: &mut watch::Receiver<bool>) -> Result<bool, Fault> {
    let mut has_warned = false;
    while !keeper.prepare(PREPARE).await? {
        if !std::mem::replace(&mut has_warned, true) {
            tracing::warn!("the consumer's tables need an upgrade, but open transactions are using them; retrying");
        }
        if timeout(UPGRADE_RETRY_DELAY, stopped(stop)).await.is_ok() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Gives events to the handlers of this process until the service stops, or the consumer cannot continue.
///
/// `is_declared` becomes true when the database has a position for the consumer.
pub(crate) async fn run(
    mut service: ConsumerService,
    deliveries: mpsc::Sender<Delivery>,
    is_declared: watch::Sender<bool>,
) -> Result<(), Fault> {
    // Only the first attempt may create the consumer. If it is missing later, an operator has removed it.
    let mut may_add = true;
    loop {
        let mut stop = service.stop.clone();
        // Wait until this process is the owner. `takeover` has the consumer's stored state, such as its position.
        let (ownership, takeover) = tokio::select! {
            takeover = service.stand_by(may_add, || _ = is_declared.send_replace(true)) => takeover?,
            () = stopped(&mut stop) => return Ok(()),
            () = deliveries.closed() => return Ok(()),
        };
        is_declared.send_replace(true);
        may_add = false;
        if !takeover.added_subjects.is_empty() {
            tracing::warn!(
                consumer = service.name,
                subjects = takeover.added_subjects.join(" "),
                after = takeover.position.sequence,
                hint = "to get their earlier events, too, give them a consumer with a name of its own",
                "new subjects count only from the consumer's position on"
            );
        }
        let owned = takeover.owned;
        // The watchdog lets the server terminate this owner's transactions if the process freezes.
        let watchdog = Box::pin(service.keeper.run_watchdog(owned));
        let stopping = Arc::new(AtomicBool::new(false));
        // This never completes. It only tells the running handlers about a stop, while `own` finishes the work.
        let announce_stop = async {
            stopped(&mut stop).await;
            stopping.store(true, Ordering::Relaxed);
            std::future::pending().await
        };
        let own = async {
            let Some((takeover, scheduler)) = service.open(takeover).await? else { return Ok(OwnershipEnd::TakenOver) };
            let handlers = LocalHandlers::new(deliveries.clone(), ownership.clone(), stopping.clone());
            service.own(ownership, &takeover, scheduler, handlers).await
        };
        let end = tokio::select! {
            end = own => end,
            never = announce_stop => never,
            () = watchdog => Ok(OwnershipEnd::TakenOver),
        };
        // Ask the handlers that still run to end early. Once the ownership is gone, they cannot commit anyway.
        stopping.store(true, Ordering::Relaxed);
        if let Ok(OwnershipEnd::TakenOver) = end {
            tracing::warn!(
                consumer = service.name,
                "not the owner any more: disconnected, taken over, rewound or removed"
            );
            continue;
        }
        service.release([DbJob::Release(owned)]).await;
        return end.map(drop).map_err(|halt| halt.fault);
    }
}

/// The handlers of this process.
struct LocalHandlers {
    deliveries: mpsc::Sender<Delivery>,
    ownership: Arc<Ownership>,
    /// Tells the running handlers that they should end early.
    stopping: Arc<AtomicBool>,
    /// The channel through which the deliveries report their outcomes, each with the key of its aggregate.
    outcome_sender: mpsc::Sender<(Arc<str>, DeliveryOutcome)>,
    outcomes: mpsc::Receiver<(Arc<str>, DeliveryOutcome)>,
}

impl LocalHandlers {
    fn new(deliveries: mpsc::Sender<Delivery>, ownership: Arc<Ownership>, stopping: Arc<AtomicBool>) -> Self {
        // Each event in progress sends one outcome, so with this capacity the channel is never full.
        let (outcome_sender, outcomes) = mpsc::channel(deliveries.max_capacity() + 1);
        Self { deliveries, ownership, stopping, outcome_sender, outcomes }
    }
}

impl Executor for LocalHandlers {
    async fn wait(&mut self, scheduler: &mut KeyedScheduler<Event>, may_start: bool) -> Result<(), OwnershipEnd> {
        // The scheduler measures all times from the start of the ownership.
        let since = self.ownership.since;
        let next_start = scheduler.next_start().filter(|_| may_start);
        let can_start = next_start.is_some_and(|at| at <= since.elapsed());
        tokio::select! {
            // A handler has finished.
            Some((key, outcome)) = self.outcomes.recv() => match outcome {
                DeliveryOutcome::Succeeded => scheduler.record_success(&key, 1),
                DeliveryOutcome::Failed(Failed { failure, reason, stack, .. }) => {
                    // A dispatcher answers conflicts by lowering the concurrency, and this process cannot. So they are
                    // treated as server failures, which eventually count as attempts. Otherwise they could repeat
                    // forever.
                    let failure = if failure == FailureKind::Conflict { FailureKind::Server } else { failure };
                    scheduler.record_failure(&key, FailedTry { stack, ..FailedTry::new(failure, reason) }, since.elapsed());
                }
                DeliveryOutcome::TakenOver => return Err(OwnershipEnd::TakenOver),
            },
            // An event may start, and the handlers' queue has capacity for it.
            permit = self.deliveries.reserve(), if can_start => {
                let permit = permit.map_err(|_| OwnershipEnd::Stopped)?;
                if let Some(work) = scheduler.start_next(since.elapsed()) {
                    work.message.follow(&self.stopping);
                    permit.send(Delivery::of_owner(work, self.ownership.clone(), self.outcome_sender.clone()));
                }
            }
            // The next event is not due yet, for example because it waits for a retry.
            () = sleep_until(since + next_start.unwrap_or_default()), if next_start.is_some() && !can_start => {}
            () = self.deliveries.closed() => return Err(OwnershipEnd::Stopped),
        }
        Ok(())
    }
}
