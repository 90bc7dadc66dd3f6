//! Checks that the relay's slot exists and is usable, that it would survive a failover, and that the server's limits
//! on slots, WAL senders and retained WAL do not endanger it.

use waljet_fault::Remedy::{Init, StartRelay};
use waljet_fault::{Action, Check, Fault, hint};
use waljet_pipeline::error::DROP_SLOT_WARNING;

use super::server::Settings;
use crate::connect::control_connection::ControlConnection;
use crate::connect::row::flag;
use crate::error::{SLOTS_EXHAUSTED, TOO_MANY_CONNECTIONS};
use crate::options::SourceOptions;
use crate::setup::managed::has_patroni;
use crate::setup::slot::SlotState;
use crate::setup::{slot, slot_order};
use crate::sql::quote_literal;

/// The first version that copies logical slots to standbys.
const FIRST_VERSION_WITH_SLOT_SYNC: u32 = 170_000;
/// With a shorter `idle_replication_slot_timeout`, a pause of the relay, for example an upgrade, may lose the slot.
const SHORT_IDLE_SECONDS: i64 = 24 * 60 * 60;

pub(super) async fn check(
    control: &ControlConnection,
    options: &SourceOptions,
    settings: &Settings,
) -> Result<Vec<Check>, Fault> {
    let name = format!("slot {:?}", options.slot);
    if let Err(fault) = slot::validate_name(&options.slot) {
        return Ok(vec![Check::fault(name, fault)]);
    }
    let mut checks = Vec::new();
    match slot::read(control, &options.slot).await? {
        None => {
            checks.push(Check::fault(name, slot::missing(&options.slot)));
            checks.extend(check_slot_capacity(settings));
        }
        Some(state) => {
            checks.extend(existing(control, options, name, &state).await);
            checks.extend(failover(control, &state).await?);
            if !control.standby {
                checks.extend(older_than_publication(control, options).await?);
            }
        }
    }
    checks.extend(check_sender_capacity(settings));
    checks.extend(retention(settings));
    Ok(checks)
}

/// Checks a slot that exists: whether it is usable, who reads it, and how close it is to being invalidated.
async fn existing(control: &ControlConnection, options: &SourceOptions, name: String, state: &SlotState) -> Vec<Check> {
    if let Some(fault) = state.unusable(options.connect.dbname()) {
        return vec![Check::fault(name, fault)];
    }
    let mut checks = Vec::new();
    if let Some(fault) = state.held_up() {
        checks.push(Check::warning(name.clone(), fault.message, fault.advice.unwrap_or_default()));
    }
    if let Some(pid) = state.active_pid {
        let (fault, is_relay) = slot::read_by(control, &options.slot, pid, Action::Retry).await;
        // A running relay is not a fault: a second relay simply waits for the slot.
        if !is_relay {
            checks.push(Check::fault(name, fault));
            return checks;
        }
        checks.push(Check::good(name.clone(), fault.message));
    }
    checks.push(Check::good(name.clone(), described(state)));
    if state.temporary {
        checks.push(Check::warning(
            name.clone(),
            "is temporary: it is dropped at the end of its session",
            hint!("drop it ({DROP_SLOT_WARNING}), then run {}", Init),
        ));
    }
    // Without max_slot_wal_keep_size, there is no safe size, and an `extended` slot is in no danger.
    if let Some(status @ ("extended" | "unreserved")) = state.wal_status.as_deref()
        && let Some(safe) = state.safe_wal_size
    {
        checks.push(Check::warning(
            name,
            format!("wal_status is {status}: the slot is lost after {safe} more bytes of WAL"),
            "start the relay, or raise max_slot_wal_keep_size",
        ));
    }
    checks
}

/// Describes the state of the slot. Newer servers give more details.
fn described(state: &SlotState) -> String {
    let at = state.confirmed_flush.map(|lsn| lsn.to_string()).unwrap_or_default();
    let mut text = format!("at {at}, keeps {} bytes of WAL", state.retained_bytes.unwrap_or_default());
    if let Some(status) = &state.wal_status {
        text.push_str(&format!(", wal_status {status}"));
    }
    if let Some(safe) = state.safe_wal_size {
        text.push_str(&format!(", lost after {safe} more bytes"));
    }
    if let Some(since) = &state.inactive_since {
        text.push_str(&format!(", not read since {since}"));
    }
    match state.failover {
        Some(true) => text.push_str(", marked for failover"),
        Some(false) => text.push_str(", not marked for failover"),
        None => {}
    }
    text
}

/// Warns if there is a standby without a copy of the slot. The slot would be lost if the standby is promoted.
async fn failover(control: &ControlConnection, state: &SlotState) -> Result<Option<Check>, Fault> {
    const NAME: &str = "failover";
    let sql = "SELECT EXISTS (SELECT FROM pg_stat_replication r JOIN pg_replication_slots s ON s.active_pid = r.pid \
               WHERE s.slot_type = 'physical') AS standby";
    let Some(remedy) = state.failover_remedy() else { return Ok(None) };
    if control.standby || !flag(&control.row("look for standbys", sql).await?, "standby") {
        return Ok(None);
    }
    // Patroni copies slots itself, and has its own check.
    if has_patroni(control).await? {
        return Ok(None);
    }
    let (name, version) = (&state.name, &control.version_text);
    let message = if control.version >= FIRST_VERSION_WITH_SLOT_SYNC {
        format!("it seems that there is a standby without a copy of slot {name:?}: a failover loses the slot")
    } else {
        format!(
            "there is a standby, but PostgreSQL {version} cannot copy logical slots to it: a failover loses slot \
             {name:?}"
        )
    };
    Ok(Some(Check::warning(NAME, format!("{message}, unless another tool copies it"), remedy)))
}

/// Warns if the publication is newer than the slot's position. The server uses the publication as it was when a row was
/// written. So it skips rows from before the publication, or cannot decode them.
///
/// If there are other slots, a new slot inherits their older `catalog_xmin`, so the check is skipped. Even without
/// them, the [age of the slot](slot_order::slot_age) is an estimate, so the warning names only a possibility.
async fn older_than_publication(control: &ControlConnection, options: &SourceOptions) -> Result<Option<Check>, Fault> {
    let sql = format!(
        "SELECT age(p.xmin) < {} AS newer FROM pg_publication p, pg_replication_slots s \
         WHERE p.pubname = {} AND s.slot_name = {} AND s.confirmed_flush_lsn < pg_current_wal_lsn() \
         AND NOT EXISTS (SELECT FROM pg_replication_slots o WHERE o.slot_name <> s.slot_name \
         AND (o.catalog_xmin IS NOT NULL OR o.xmin IS NOT NULL))",
        slot_order::slot_age(&options.slot),
        quote_literal(&options.publication),
        quote_literal(&options.slot)
    );
    let rows = control.rows("compare slot and publication", &sql).await?;
    Ok(rows.first().is_some_and(|row| flag(row, "newer")).then(|| {
        Check::warning(
            "order",
            format!(
                "publication {:?} may have been created or changed after the position of slot {:?}; if so, the server \
                 may skip earlier rows, or stop the stream",
                options.publication, options.slot
            ),
            hint!("start {}: it reports whether rows are missing and how to publish them from the table", StartRelay),
        )
    }))
}

/// Returns a fault if no further slot can be created.
pub(super) fn check_slot_capacity(settings: &Settings) -> Option<Check> {
    let limit = settings.number("max_replication_slots").filter(|limit| settings.slots >= *limit)?;
    let fault = Fault::new(SLOTS_EXHAUSTED, format!("all {limit} replication slots are in use"));
    let hint = format!(
        "drop an unused slot ({DROP_SLOT_WARNING}), or ALTER SYSTEM SET max_replication_slots = {}; and restart",
        limit + 5
    );
    Some(Check::fault("max_replication_slots", fault.hint(hint)))
}

fn check_sender_capacity(settings: &Settings) -> Option<Check> {
    let limit = settings.number("max_wal_senders").filter(|limit| settings.senders >= *limit)?;
    let fault = Fault::new(TOO_MANY_CONNECTIONS, format!("all {limit} WAL senders are in use"));
    let hint = format!("ALTER SYSTEM SET max_wal_senders = {}; and restart", limit + 5);
    Some(Check::fault("max_wal_senders", fault.hint(hint)))
}

/// Checks the limits after which the server removes the WAL of a slot.
fn retention(settings: &Settings) -> Vec<Check> {
    const NAME: &str = "max_slot_wal_keep_size";
    let mut checks = vec![match settings.number(NAME) {
        Some(megabytes) if megabytes >= 0 => {
            Check::good(NAME, format!("{megabytes} MB; a relay that is further behind loses its slot"))
        }
        _ => Check::warning(
            NAME,
            "no limit: during a long outage of the relay or NATS, WAL can fill the disk",
            "set a limit that covers your longest outage and fits on the disk, for example: ALTER SYSTEM SET \
             max_slot_wal_keep_size = '10GB'; SELECT pg_reload_conf();",
        ),
    }];
    if let Some(seconds) = settings.number("idle_replication_slot_timeout").filter(|seconds| *seconds > 0) {
        let message = format!("{seconds} s: if the relay does not run for longer, the slot and its events are lost");
        checks.push(if seconds < SHORT_IDLE_SECONDS {
            Check::warning(
                "idle_replication_slot_timeout",
                message,
                "ALTER SYSTEM SET idle_replication_slot_timeout = 0; SELECT pg_reload_conf();",
            )
        } else {
            Check::good("idle_replication_slot_timeout", message)
        });
    }
    checks
}
