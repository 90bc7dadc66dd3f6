//! Logs the scheduler's notices about targets, such as a pause, a dead letter or an unhealthy endpoint.

use std::collections::BTreeMap;

use tracing::{error, info, warn};
use waljet_fault::hint::command;
use waljet_fault::{shell_operand, shell_option};

use super::observer::Observer;
use crate::error::{EXPIRED, PAUSED, REFUSED, UNHEALTHY};
use crate::registry::Registry;
use crate::rules::{Notice, PauseCause, TargetId};

pub(super) fn log(notices: Vec<(TargetId, Notice)>, registry: &Registry, observer: &dyn Observer) {
    let mut expired = BTreeMap::<&str, u64>::new();
    for (id, notice) in notices {
        let Some(endpoint) = registry.get(id) else { continue };
        let (name, host) = (endpoint.row.name.as_str(), endpoint.row.host());
        match notice {
            Notice::Unhealthy(failure) => {
                warn!(code = %UNHEALTHY, name, host, error = failure.reason.explain(failure.status), "a target is unhealthy; its events wait");
            }
            Notice::Healthy => info!(name, host, "a target is healthy again"),
            Notice::Paused(cause) => {
                let error = if cause == PauseCause::Gone {
                    "the endpoint responded with status 410"
                } else {
                    "the endpoint has failed for as long as deliver.max_outage"
                };
                let hint = command(format!("targets resume {}", shell_operand(name)));
                error!(
                    code = %PAUSED,
                    name,
                    host,
                    error,
                    hint = %hint.printed(),
                    "a target is paused; its events wait, but those that are not copied to the database expire with the retention"
                );
            }
            Notice::DeadLetter(sequence, failure) => {
                observer.dead_letter();
                let error = failure.reason.explain(failure.status);
                let hint = command(format!("dead-letters list {}", shell_option("--target", name)));
                error!(
                    code = %REFUSED,
                    name,
                    host,
                    sequence,
                    error,
                    hint = %hint.printed(),
                    "an event is a dead letter of a target"
                );
            }
            Notice::Expired(events) => *expired.entry(name).or_default() += events,
            Notice::MaybeExpired => {
                error!(code = %EXPIRED, name, "messages that may have been for a target were removed from the stream before delivery");
            }
            Notice::Removed(dropped_events) => info!(name, dropped_events, "a target was removed"),
        }
    }
    for (name, events) in expired {
        error!(code = %EXPIRED, name, events, "events were removed from the stream before a target received them");
    }
}
