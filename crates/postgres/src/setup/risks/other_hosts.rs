//! Looks for the relay's slot on the other hosts of a connection URL with several hosts, which are usually standbys.
//!
//! A standby should have a copy of the slot, maintained by PostgreSQL or Patroni, so that the slot survives a failover.
//! But a former primary keeps its own slot when it becomes a standby. Nobody advances that slot, so it retains WAL, and
//! PostgreSQL cannot replace it by a copy. waljet only reports it, because it may belong to a relay that reads this
//! standby on purpose.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;
use waljet_event::Lsn;
use waljet_fault::{Check, Fault};
use waljet_pipeline::error::DROP_SLOT_WARNING;

use super::Risks;
use crate::connect::control_connection::ControlConnection;
use crate::connect::options::Endpoint;
use crate::connect::row::parsed;
use crate::error::timed_out;
use crate::options::SourceOptions;
use crate::setup::managed::has_patroni;
use crate::setup::slot::{self, SlotState};
use crate::sql::quote_literal;

const NAME: &str = "other hosts";
/// How long a host that is down may delay a command, or the start of `waljet serve`.
const HOST_TIMEOUT: Duration = Duration::from_secs(3);
/// Patroni advances its copies only every few seconds, so they may keep a segment of WAL more than the original.
const COPY_LAG_BYTES: u64 = 16 * 1024 * 1024;

/// What a host has under the name of the slot.
enum SlotOnHost {
    /// The host is the relay's own server, or another session reads the slot there.
    InUse,
    /// No slot, or none that would survive a promotion.
    Nothing,
    /// A copy that PostgreSQL's slot synchronization maintains.
    CopyOfPostgres,
    /// A copy that Patroni advances.
    CopyOfPatroni,
    /// A slot that nobody reads or advances, and that keeps WAL.
    Unread(Box<SlotState>),
}

/// Adds a finding for each host, and returns whether any host has a copy made by Patroni. `own` is the slot that the
/// relay reads.
pub(super) async fn check(
    control: &ControlConnection,
    options: &SourceOptions,
    own: Option<&SlotState>,
    risks: &mut Risks,
) -> bool {
    let hosts = options.connect.endpoints().iter().filter(|host| host.at(None) != control.endpoint.at(None));
    let responses = hosts.map(|host| async move {
        let response = timeout(HOST_TIMEOUT, inspect_host(control, options, host, own)).await;
        (host, response.unwrap_or_else(|_| Err(timed_out("read the slot", HOST_TIMEOUT))))
    });
    let (name, mut has_copy) = (&options.slot, false);
    for (host, response) in join_all(responses).await {
        match response {
            Ok(SlotOnHost::Unread(slot)) => risks.problems.push(unread(host, &slot)),
            Ok(copy @ (SlotOnHost::CopyOfPostgres | SlotOnHost::CopyOfPatroni)) => {
                has_copy |= matches!(copy, SlotOnHost::CopyOfPatroni);
                risks.remarks.push(Check::good(NAME, format!("{host} has a copy of slot {name:?}")));
            }
            Ok(SlotOnHost::Nothing) if own.is_some_and(|own| own.failover == Some(true)) => {
                risks.remarks.push(Check::warning(
                    NAME,
                    format!("{host} has no usable copy of slot {name:?} yet, which a failover to it needs"),
                    "set sync_replication_slots = on there, and let the relay run; see docs/reference/failover.md",
                ));
            }
            Ok(SlotOnHost::Nothing | SlotOnHost::InUse) => {}
            Err(fault) => risks.remarks.push(Check::warning(
                NAME,
                format!("it is not known whether {host} keeps WAL for a slot {name:?}: {}", fault.summary()),
                "run the command again when that host responds, or remove the host from postgres.url",
            )),
        }
    }
    has_copy
}

async fn inspect_host(
    control: &ControlConnection,
    options: &SourceOptions,
    host: &Endpoint,
    own: Option<&SlotState>,
) -> Result<SlotOnHost, Fault> {
    // Remove the fence, which admits only the relay's own server and would treat this one as a failover.
    let mut connect = options.connect.clone();
    connect.fence = None;
    let other = ControlConnection::connect_to(&connect, host).await?;
    // The same start time means that this host is just another name for the same server.
    if other.started == control.started {
        return Ok(SlotOnHost::InUse);
    }
    let is_ours = |slot: &SlotState| slot.database.as_deref() == Some(connect.dbname()) && !slot.temporary;
    let Some(slot) = slot::read(&other, &options.slot).await?.filter(is_ours) else { return Ok(SlotOnHost::Nothing) };
    Ok(if slot.synced == Some(true) {
        if slot.invalidation_reason.is_none() { SlotOnHost::CopyOfPostgres } else { SlotOnHost::Nothing }
    } else if !control.standby && is_advanced_by_patroni(&other, &slot, own).await? {
        SlotOnHost::CopyOfPatroni
    } else if slot.active_pid.is_some() {
        SlotOnHost::InUse
    } else {
        SlotOnHost::Unread(Box::new(slot))
    })
}

/// Returns whether a slot looks like Patroni's copy. Patroni does not mark its copies, and does not advance a slot that
/// it was told to ignore. So a slot counts as a copy if it keeps up: it is at most `COPY_LAG_BYTES` behind the original
/// or the standby's last restartpoint, whichever is earlier.
async fn is_advanced_by_patroni(
    other: &ControlConnection,
    slot: &SlotState,
    own: Option<&SlotState>,
) -> Result<bool, Fault> {
    let Some((at, own_at)) = slot.confirmed_flush.zip(own.and_then(|own| own.confirmed_flush)) else {
        return Ok(false);
    };
    if !other.standby || slot.failover == Some(true) || !has_patroni(other).await? {
        return Ok(false);
    }
    let row = other.row("read the last restartpoint", "SELECT redo_lsn FROM pg_control_checkpoint()").await?;
    let restartpoint: Lsn = parsed(&row, "redo_lsn")?;
    Ok(own_at.min(restartpoint).bytes_since(at) <= COPY_LAG_BYTES)
}

fn unread(host: &Endpoint, slot: &SlotState) -> Check {
    let (name, bytes) = (&slot.name, slot.retained_bytes.unwrap_or_default());
    let what = format!(
        "nobody reads slot {name:?} on {host}, which keeps {bytes} bytes of WAL for it, and cannot get a new copy of the \
         slot while it exists"
    );
    let drop = format!("SELECT pg_drop_replication_slot({});", quote_literal(name));
    let hint = format!("unless another relay or tool advances it ({DROP_SLOT_WARNING}), run on {host}: {drop}");
    Check::warning("unread slot", what, hint)
}
