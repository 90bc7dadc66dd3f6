//! Helpers with which other commands detect a `waljet serve` installation, and explain why they cannot reach it.
//!
//! `waljet serve` can run a built-in NATS server, which is reachable only from its own machine. Its active process (the
//! leader) holds a lease in the database, which commands elsewhere can read.

use waljet_config::Config;
use waljet_fault::hint::command;
use waljet_fault::{Fault, hint};
use waljet_job::{Failure, halt};
use waljet_postgres::installation::{Installation, Leader};
use waljet_relay::source::is_read;

use crate::error::SERVE;

/// The `application_name` of sessions that process no events. `waljet copy` does not count them as a running process.
pub const APPLICATION_NAME: &str = "waljet serve";

/// Returns whether `waljet serve` has run with the database of a configuration, or with its original.
pub async fn has_used(config: &Config) -> Result<bool, Failure> {
    Ok(Installation::inspect(&config.relay.source).await?.location().await?.is_some_and(|place| place.is_of_slot))
}

/// Returns the fault of a command that needs the NATS server of `waljet serve`, and has not found it.
pub(crate) fn not_found() -> Fault {
    halt(
        SERVE,
        "cannot reach NATS: the database belongs to waljet serve, but neither that process nor a NATS \
         server responds",
    )
    .hint(hint!(
        "start it: {}; if it is running, repeat this command on its machine, as its user and in its directory",
        command("serve")
    ))
}

/// Reads the lease of the process with the built-in NATS server.
pub(crate) async fn leader(config: &Config) -> Result<Option<Leader>, Fault> {
    let all = Installation::inspect(&config.relay.source).await?.built_in().await?;
    Ok(all.into_iter().find(|found| found.slot == config.relay.source.slot).and_then(|found| found.leader))
}

/// Returns whether some relay reads the outbox although no `waljet serve` holds the lease. The installation
/// has then moved to `waljet run`, which takes no lease.
pub(crate) async fn has_other_relay(config: &Config) -> bool {
    let is_without_leader = leader(config).await.is_ok_and(|leader| leader.is_none_or(|leader| !leader.runs));
    is_without_leader && is_read(&config.relay).await.unwrap_or(false)
}

/// Returns the fault for `waljet status` when no process has reported its state.
pub(crate) fn without_state(why: &str) -> Fault {
    let hint = hint!("start it: {}; if it is running, its log shows what it is waiting for", command("serve"));
    halt(SERVE, why.to_owned()).hint(hint)
}

/// Returns the fault for a command that needs NATS, when only the machine of `waljet serve` can reach the server.
pub(crate) fn needs_store(name: &str) -> Fault {
    let what =
        format!("waljet {name} needs the built-in NATS server of waljet serve, which cannot be reached from here");
    let hint = hint!(
        "repeat the command on the machine of waljet serve, as its user and in its directory; to see events \
         from here: {}",
        command("trace AGGREGATE")
    );
    halt(SERVE, what).hint(hint)
}

/// Returns a fault if `waljet serve` has consumers in databases whose URLs this command does not know.
pub(crate) fn unseen_consumers(config: &Config) -> Option<Fault> {
    let key = config.servers.withheld?;
    let what = format!("this command does not see the consumers in {key} of waljet serve, since URLs are not stored");
    Some(
        halt(SERVE, what)
            .hint(format!("set WALJET_{} to the value that waljet serve uses", key.to_uppercase().replace('.', "__"))),
    )
}
