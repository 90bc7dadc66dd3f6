//! `waljet copy`: declares that a database is a copy. waljet cannot distinguish a copy from a failover by itself.
//!
//! Run on the original, the command would destroy positions and dead letters. So before it changes anything, it checks
//! for signs of the original: a process that is using the database, or a stream that is in use.
//!
//! It then pauses the copy's consumers, webhook targets and timers, removes the original's positions and unfinished
//! events, and sets up the relay with a new stream. A gap is the error that events may be missing from the stream.

mod report;
mod stream;

use waljet_config::Config;
use waljet_fault::hint::command;
use waljet_fault::{Action, Code, Fault, hint};
use waljet_job::{Failure, Job, halt};
use waljet_pipeline::error as gap;
use waljet_postgres::ConnectOptions;
use waljet_postgres::error::{PRIVILEGE, SCHEMA_OLDER, STANDBY};
use waljet_postgres::installation::{Contents, Counted, Installation};
use waljet_relay::RelayOptions;

pub use self::report::Separation;
pub use self::stream::forget_earlier_copy;
use crate::admission::unfinished_restore;
use crate::consumers::reader::database_name;
use crate::error::DATABASE_IN_USE;
use crate::init::relay_alone;
use crate::loss::LostEventCount;
use crate::{Effect, OperationOutcome};

/// The `application_name` of the command's sessions. A pooler may keep them open after the command, and under a relay's
/// name they would look like a running relay.
const APPLICATION_NAME: &str = "waljet copy";

/// The gap errors that a copy typically causes if `waljet copy` has not been run for it.
const SIGNS_OF_A_COPY: [Code; 9] = [
    gap::OTHER_CLUSTER,
    gap::STREAM_AHEAD,
    gap::DATABASE_CHANGED,
    gap::SLOT_MISSING,
    gap::SLOT_MOVED,
    gap::WAL_BEHIND,
    gap::STREAM_WENT_BACK,
    gap::POLL_START,
    waljet_deliver::error::GAP,
];

/// Which database the command applies to.
#[derive(Debug)]
pub enum Scope {
    /// The database of `postgres.url`, and the stream of the configuration. A relay can start afterwards.
    Configured,
    /// Only this database.
    Database(Box<ConnectOptions>),
    /// The database of `waljet dev`, which sets up its relay by itself.
    Dev {
        /// Whether `waljet dev` starts its own NATS server, which cannot have the original's stream.
        starts_nats: bool,
    },
    /// The database of `waljet serve`, which also sets up its relay by itself.
    Serve {
        /// Whether `waljet serve` starts its own NATS server.
        starts_nats: bool,
    },
}

/// Pauses the consumers, targets and timers of a copy, and lets it begin with its own stream.
pub fn declare<'a>(config: &'a Config, scope: &'a Scope, effect: Effect) -> Job<'a, OperationOutcome<Separation>> {
    Box::pin(async move {
        let mut relay = config.relay.clone();
        let database = if let Scope::Database(database) = scope { &**database } else { &relay.source.connect };
        relay.source.connect = database.named(APPLICATION_NAME);
        let relay = waljet_relay::patterns::expand(&relay).await?;
        let (installation, contents) = inspect(&relay).await.map_err(with_owner_hint)?;
        let starts_relay = contents.has_relay && matches!(scope, Scope::Configured);
        if matches!(scope, Scope::Configured | Scope::Dev { starts_nats: false } | Scope::Serve { starts_nats: false })
        {
            stream::check(&relay, &contents.streams, starts_relay).await?;
            stream::check_others(&relay.nats, &config.dispatch.options.streams, &contents.streams).await?;
        }
        if starts_relay {
            Box::pin(relay_alone::check(&relay)).await?;
        }

        let name = database_name(&relay.source.connect);
        let dry_run_text =
            format!("{name} would lose its positions and its unfinished events; make sure that it is the copy");
        let next = report::next_steps(config, scope, &contents);
        let stream = starts_relay.then(|| relay.stream.stream.clone());
        let outbox: Vec<_> = relay.tables().map(|(_, name)| name.clone()).collect();
        let skipped_rows = LostEventCount::count(effect, Box::pin(installation.outbox_rows(&outbox))).await.events();
        let outcome =
            OperationOutcome::of(Separation { skipped_rows, ..Separation::new(name, contents, stream, scope, effect) });
        if !effect.is_confirmed() {
            return Ok(outcome.and(effect.confirm(&dry_run_text)));
        }
        if !starts_relay {
            Box::pin(installation.separate()).await.map_err(with_owner_hint)?;
            return Ok(outcome.remarks(next));
        }
        // Create the stream before changing the database. NATS rejects a stream whose subjects overlap those of the
        // original's stream, and the command should fail without changes then.
        stream::create(&relay).await?;
        Box::pin(installation.separate()).await.map_err(with_owner_hint)?;
        Ok(match Box::pin(set_up_relay(&relay)).await {
            Ok(()) => outcome.remarks(next),
            failed => outcome.remark("the copy is paused, but its relay is not set up; repeat the command").and(failed),
        })
    })
}

/// Adds `waljet copy` to the hint of a gap that can occur in a copy. If the operator accepted the gap instead, the copy
/// would send webhooks to production customers.
pub fn add_to_hint(fault: &mut Fault) {
    if fault.action == Action::Gap
        && SIGNS_OF_A_COPY.contains(&fault.code)
        && let Some(hint) = &fault.advice
    {
        let hint =
            hint!("{}; but if this database is a copy, such as for staging, run only this: {}", hint, command("copy"));
        fault.set_advice(Some(hint));
    }
}

/// Reads the contents of the database, or fails if it may be the original.
async fn inspect(relay: &RelayOptions) -> Result<(Installation, Contents), Fault> {
    let name = database_name(&relay.source.connect);
    let installation = Installation::open(&relay.source.connect, &relay.source).await?;
    if installation.is_on_standby() {
        let fault = halt(STANDBY, format!("{name} is on a standby, which still follows the original"));
        return Err(fault.hint("if this server is meant to be the copy, promote it first: SELECT pg_promote();"));
    }
    if installation.is_being_restored {
        return Err(unfinished_restore(&name));
    }
    if let Some(process) = installation.running_process(Counted::ProgramAndServices).await? {
        let what = format!("nothing was changed: {name} may be the original, because {process} is using it");
        let hint = "correct the URL; if this is the copy, stop each process of waljet and repeat the command";
        return Err(halt(DATABASE_IN_USE, what).hint(hint));
    }
    let contents = installation.contents().await?;
    Ok((installation, contents))
}

async fn set_up_relay(relay: &RelayOptions) -> Result<(), Failure> {
    forget_earlier_copy(relay).await?;
    relay_alone::create(relay).await
}

fn with_owner_hint(fault: Fault) -> Fault {
    if ![PRIVILEGE, SCHEMA_OLDER].contains(&fault.code) {
        return fault;
    }
    fault.hint("connect as a superuser, or as the owner of schema waljet, who needs REPLICATION if there is a slot")
}
