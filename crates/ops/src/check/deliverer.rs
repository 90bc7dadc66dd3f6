//! The webhook checks of `waljet check`: the master key, the targets, and the retention of the stream.
//!
//! The deliverer is the webhook sender, and a target is an endpoint to which it sends.

use std::time::Duration;

use waljet_config::Config;
use waljet_deliver::{PreparedSettings, TargetStore};
use waljet_fault::Remedy::StartDeliverer;
use waljet_fault::hint::command;
use waljet_fault::{Check, Fault, shell_option, shell_word};
use waljet_job::units::format_duration;
use waljet_postgres::{Duty, Holders, check_journal_reader, deliverer_grants};

use crate::webhooks::{missing_headers, source};

/// Runs the webhook checks. `duty` says whether the connected role is known to run the deliverer.
pub(super) async fn check(config: &Config, duty: Duty) -> Vec<Check> {
    // The built-in NATS server and the master key of `waljet serve` may be out of reach from this directory.
    let is_serve_store_elsewhere = config.servers.is_store_elsewhere;
    let mut checks = vec![match master_key(config).await {
        Err(_) if is_serve_store_elsewhere && config.deliver.options.master_key.is_none() => {
            Check::good("master key", "not checked, because only the running process has the key")
        }
        Ok(()) => Check::good("master key", "the key and the files of the targets can be read"),
        Err(fault) => Check::fault("master key", fault),
    }];
    checks.push(targets(config, duty).await.unwrap_or_else(|fault| Check::fault(TARGETS, fault)));
    if !is_serve_store_elsewhere {
        checks.push(retention(config).await.unwrap_or_else(|fault| Check::fault(RETENTION, fault)));
    }
    let database = &config.relay.source.connect;
    checks.extend(Box::pin(check_journal_reader(database, &deliverer_grants())).await.unwrap_or_default());
    checks.extend(missing_headers(config).map(|(what, hint)| Check::warning("headers", what, hint)));
    checks
}

const TARGETS: &str = "targets";
const RETENTION: &str = "waiting events";

/// Fails if the webhook settings cannot be loaded, or if the database was set up with another master key.
async fn master_key(config: &Config) -> Result<(), Fault> {
    let prepared = PreparedSettings::new(config.deliver.options.clone())?;
    // If the tables cannot be read, the `targets` check reports that.
    let key_mismatch = TargetStore::new(&config.relay.source.connect).other_key(&prepared).await.ok().flatten();
    key_mismatch.map_or(Ok(()), Err)
}

/// Checks that the role has the deliverer's privileges, and that a deliverer runs if there are targets.
async fn targets(config: &Config, duty: Duty) -> Result<Check, Fault> {
    let connect = &config.relay.source.connect;
    let (role, holders) = (connect.user(), Holders::of(connect, &deliverer_grants()).await?);
    let init = command(format!("init --deliver {}", shell_option("--grant-to", role)));
    if let Some(check) = holders.without_grant(TARGETS, role, duty, "deliver", &init).filter(|_| holders.is_installed) {
        return Ok(check);
    }
    let overview = TargetStore::new(connect).overview().await?;
    if overview.owner.is_none() && overview.target_count > 0 {
        let what = format!("{}; no deliverer runs, so their webhooks are not sent", overview.target_count);
        return Ok(Check::warning(TARGETS, what, StartDeliverer));
    }
    let owner = overview.owner.map_or_else(|| "no deliverer runs".to_owned(), |owner| format!("{owner} delivers"));
    Ok(Check::good(TARGETS, format!("{}; {owner}", overview.target_count)))
}

/// Checks that the stream keeps events for at least as long as a target may fail (`deliver.max_outage`).
async fn retention(config: &Config) -> Result<Check, Fault> {
    let source = source(config).await?;
    source.check().await?;
    let Some(retained_for) = source.keeps_for().await? else {
        return Ok(Check::good(RETENTION, "the stream has no max_age"));
    };
    let max_outage = config.deliver.options.limits.longest_outage;
    let (stream, time) = (&config.relay.stream.stream, format_duration(Duration::from_secs(retained_for.as_secs())));
    let what =
        format!("stream {stream:?} keeps them for {time}, and a target may fail for {}", format_duration(max_outage));
    if retained_for >= max_outage {
        return Ok(Check::good(RETENTION, what));
    }
    let hint = format!(
        "raise the stream's max_age (nats stream edit {} --max-age {}) or its size limit, or lower deliver.max_outage; \
         if a service declares the stream, change it there",
        shell_word(stream),
        format_duration(max_outage)
    );
    Ok(Check::warning(RETENTION, format!("{what}: they can expire before they are delivered"), hint))
}
