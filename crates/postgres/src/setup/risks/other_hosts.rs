//! Looks for the relay's slot on the other hosts of the URL.
//!
//! A former primary keeps its slot when it becomes a standby. Nobody advances that slot, and PostgreSQL cannot replace
//! it by a copy. waljet does not drop it, because it may belong to a relay that reads this standby on purpose.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;
use waljet_event::Lsn;
use waljet_fault::{Check, Fault};
use waljet_pipeline::error::DROP_SLOT_WARNING;

use super::{Risks, patroni};
use crate::connect::control::Control;
use crate::connect::options::Endpoint;
use crate::connect::row::parsed;
use crate::error::timed_out;
use crate::options::SourceOptions;
use crate::setup::slot::{self, SlotState};
use crate::sql::quote_literal;

const NAME: &str = "other hosts";
/// A host that is down must not hold up a command, or the start of `waljet serve`, for longer.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);
/// Patroni advances its copies only every few seconds, so they may keep a segment of WAL more than the original.
const COPY_LAG_BYTES: u64 = 16 * 1024 * 1024;

/// What a host has under the name of the slot.
enum Found {
    /// It is the relay's own server, or somebody reads the slot there.
    InUse,
    /// No slot, or none that would survive a promotion.
    Nothing,
    CopyOfPostgres,
    CopyOfPatroni,
    Unread(Box<SlotState>),
}

/// Adds what each host has, and returns whether one has a copy of Patroni. `own` is the slot that the relay reads.
pub(super) async fn check(
    control: &Control,
    options: &SourceOptions,
    own: Option<&SlotState>,
    risks: &mut Risks,
) -> bool {
    let hosts = options.connect.endpoints().iter().filter(|host| host.at(None) != control.endpoint.at(None));
    let answers = hosts.map(|host| async move {
        let answer = timeout(ANSWER_WITHIN, ask(control, options, host, own)).await;
        (host, answer.unwrap_or_else(|_| Err(timed_out("read the slot", ANSWER_WITHIN))))
    });
    let (name, mut has_copy) = (&options.slot, false);
    for (host, answer) in join_all(answers).await {
        match answer {
            Ok(Found::Unread(slot)) => risks.problems.push(unread(host, &slot)),
            Ok(copy @ (Found::CopyOfPostgres | Found::CopyOfPatroni)) => {
                has_copy |= matches!(copy, Found::CopyOfPatroni);
                risks.remarks.push(Check::good(NAME, format!("{host} has a copy of slot {name:?}")));
            }
            Ok(Found::Nothing) if own.is_some_and(|own| own.failover == Some(true)) => {
                risks.remarks.push(Check::warning(
                    NAME,
                    format!("{host} has no usable copy of slot {name:?} yet, which a failover to it needs"),
                    "set sync_replication_slots = on there, and let the relay run; see docs/advanced/failover.md",
                ));
            }
            Ok(Found::Nothing | Found::InUse) => {}
            Err(fault) => risks.remarks.push(Check::warning(
                NAME,
                format!("it is not known whether {host} keeps WAL for a slot {name:?}: {}", fault.summary()),
                "repeat the command when that host answers, or remove the host from postgres.url",
            )),
        }
    }
    has_copy
}

async fn ask(
    control: &Control,
    options: &SourceOptions,
    host: &Endpoint,
    own: Option<&SlotState>,
) -> Result<Found, Fault> {
    // A fence would take the other server for a failover.
    let mut connect = options.connect.clone();
    connect.fence = None;
    let other = Control::connect_to(&connect, host).await?;
    if other.started == control.started {
        return Ok(Found::InUse);
    }
    let is_ours = |slot: &SlotState| slot.database.as_deref() == Some(connect.dbname()) && !slot.temporary;
    let Some(slot) = slot::read(&other, &options.slot).await?.filter(is_ours) else { return Ok(Found::Nothing) };
    Ok(if slot.synced == Some(true) {
        if slot.invalidation_reason.is_none() { Found::CopyOfPostgres } else { Found::Nothing }
    } else if !control.standby && is_advanced_by_patroni(&other, &slot, own).await? {
        Found::CopyOfPatroni
    } else if slot.active_pid.is_some() {
        Found::InUse
    } else {
        Found::Unread(Box::new(slot))
    })
}

/// Patroni's copies have no mark, and it leaves a slot behind that it was told to ignore. So a slot counts as a copy
/// until it keeps WAL that neither the original nor the standby's last restartpoint needs.
async fn is_advanced_by_patroni(other: &Control, slot: &SlotState, own: Option<&SlotState>) -> Result<bool, Fault> {
    let Some((at, own_at)) = slot.confirmed_flush.zip(own.and_then(|own| own.confirmed_flush)) else {
        return Ok(false);
    };
    if !other.standby || slot.failover == Some(true) || !patroni::is_connected(other).await? {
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
