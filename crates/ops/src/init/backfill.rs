//! Publishes the rows that a table has before its slot exists.

use waljet_fault::hint::command;
use waljet_fault::{Fault, hint};
use waljet_job::{Exit, Job, Reporter, Shutdown, halt};
use waljet_pipeline::recovery::{Compare, Terms};
use waljet_postgres::error::CATCH_UP;
use waljet_postgres::installation::remove_mark;
use waljet_postgres::{owner_below_superuser, slot};
use waljet_relay::catch_up::{self, Policy};
use waljet_relay::drive::Ended;
use waljet_relay::process_state::ProcessState;
use waljet_relay::{RelayOptions, checkpoint};

use super::warnings::warn_of_unread_slot;
use super::{InitRequest, Step, StepReporter};

/// Publishes what is in the table, and creates the slot that continues from there.
pub fn backfill<'a>(
    relay: &'a RelayOptions,
    request: &'a InitRequest,
    mut shutdown: Shutdown,
    reporter: &'a dyn StepReporter,
) -> Job<'a, Exit> {
    Box::pin(async move {
        warn_of_superuser(relay, reporter).await?;
        let name = &relay.source.slot;
        let unfinished = checkpoint::load(relay).await?.is_some_and(|stored| stored.has_gap(CATCH_UP));
        if !relay.polls() && slot::show(&relay.source.connect, name).await?.is_some() && !unfinished {
            let what = format!("slot {name:?} exists: it sends what was committed since it was created");
            let hint = hint!(
                "if no relay has ever read from it: {}, then {}",
                command("slot drop --yes"),
                command("init --backfill")
            );
            return Err(halt(CATCH_UP, what).hint(hint).into());
        }
        let process = ProcessState::default();
        let terms = Terms { compare: Compare::All, accepts_move: relay.polls(), ..Policy::Any.into() };
        let prepare = catch_up::prepare(relay, request.failover(), terms, &process);
        let Some(prepared) = prepare.await? else {
            reporter.remark("nothing is missing in the stream");
            return Ok(Exit::Done);
        };
        let ended = prepared.run(&mut shutdown, reporter.begin("backfill")).await;
        if !matches!(ended, Ok(Ended::Done)) {
            warn_of_unread_slot(relay, reporter).await;
        }
        if ended? == Ended::Stopped {
            reporter.advise(&hint!("stopped; {} continues, and publishes nothing twice", command("init --backfill")));
            return Ok(Exit::Failed);
        }
        remove_mark(&relay.source.connect).await?;
        reporter.step(Step::Created(&format!("{} {name}", if relay.polls() { "checkpoint" } else { "slot" })));
        Ok(Exit::Done)
    })
}

/// The other steps of `init` run as the schema's owner. A backfill cannot: its transactions take several requests.
pub(super) async fn warn_of_superuser(relay: &RelayOptions, reporter: &dyn Reporter) -> Result<(), Fault> {
    if let Some(owner) = owner_below_superuser(&relay.source.connect).await? {
        reporter.warn(&hint!(
            "role {owner} owns schema waljet, or its tables, so it can run code as the superuser who runs a backfill \
             or a relay; put the relay's role into postgres.url"
        ));
    }
    Ok(())
}
