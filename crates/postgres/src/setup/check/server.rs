//! Checks the server's version and settings, and the role.

use std::collections::HashMap;
use std::time::Duration;

use waljet_fault::hint::command;
use waljet_fault::{Check, Fault, hint};
use waljet_pipeline::error::DROP_SLOT_WARNING;

use crate::connect::control_connection::ControlConnection;
use crate::connect::row::{flag, text};
use crate::error::{PRIVILEGE, STANDBY, VERSION, WAL_LEVEL};
use crate::options::SourceOptions;
use crate::setup::findings::result;
use crate::source::replication::standby_names::{self, StandbyNames};
use crate::sql::quote_ident;

/// The oldest supported version. Since PostgreSQL 14, the server sends keepalives while it skips a large transaction.
const OLDEST_VERSION: u32 = 140_000;
/// The newest major version that the tests run with.
const NEWEST_TESTED: u32 = 19;
/// The first version that turns logical decoding on when the first slot is created, if `wal_level` is `replica`.
const DECODES_ON_DEMAND: u32 = 190_000;
/// The first version with logical decoding on a standby.
const STANDBY_DECODES: u32 = 160_000;
/// With a shorter timeout, the server closes connections after short delays.
const SHORT_TIMEOUT: Duration = Duration::from_secs(5);

/// The check of the role's attributes.
pub(super) const ROLE: &str = "role";
/// The check of the synchronous standbys.
pub(super) const STANDBY_NAMES: &str = "synchronous_standby_names";

/// The settings that are checked, from `pg_settings`.
pub(super) struct Settings {
    values: HashMap<String, String>,
    /// The number of slots.
    pub(super) slots: i64,
    /// The number of running WAL senders.
    pub(super) senders: i64,
}

impl Settings {
    /// Returns a setting as a number, in the unit of `pg_settings`.
    pub(super) fn number(&self, name: &str) -> Option<i64> {
        self.values.get(name)?.parse().ok()
    }

    fn text(&self, name: &str) -> &str {
        self.values.get(name).map(String::as_str).unwrap_or_default()
    }

    async fn read(control: &ControlConnection) -> Result<Self, Fault> {
        let sql = "SELECT name, setting FROM pg_settings WHERE name IN ('wal_level', 'max_replication_slots', \
                   'max_wal_senders', 'wal_sender_timeout', 'max_slot_wal_keep_size', 'idle_replication_slot_timeout', \
                   'synchronous_standby_names', 'effective_wal_level') \
                   UNION ALL SELECT '#slots', count(*)::text FROM pg_replication_slots \
                   UNION ALL SELECT '#senders', count(*)::text FROM pg_stat_replication";
        let rows = control.rows("read settings", sql).await?;
        let pair = |row| (text(row, "name").to_owned(), text(row, "setting").to_owned());
        let mut settings = Self { values: rows.iter().map(pair).collect(), slots: 0, senders: 0 };
        settings.slots = settings.number("#slots").unwrap_or_default();
        settings.senders = settings.number("#senders").unwrap_or_default();
        Ok(settings)
    }
}

/// Adds the checks of server and role to `checks`, and returns the settings for further checks.
pub(super) async fn check(
    control: &ControlConnection,
    options: &SourceOptions,
    checks: &mut Vec<Check>,
) -> Result<Settings, Fault> {
    checks.push(version(control));
    checks.push(standby(control));
    let (settings, role) = tokio::try_join!(Settings::read(control), privilege(control, options))?;
    checks.push(wal_level(control, &settings));
    checks.push(role);
    checks.push(sender_timeout(&settings));
    checks.extend(synchronous(control, &settings, options));
    Ok(settings)
}

pub(super) fn version(control: &ControlConnection) -> Check {
    check_version_number(control.version, &control.version_text)
}

fn check_version_number(number: u32, found: &str) -> Check {
    const NAME: &str = "server version";
    if number / 10_000 > NEWEST_TESTED {
        let what = format!(
            "PostgreSQL {found} is newer than {NEWEST_TESTED}, the newest version that this waljet was tested with: it \
             may not notice a new way in which events are left out"
        );
        return Check::warning(
            NAME,
            what,
            hint!("upgrade waljet; until then, compare table and stream with {}", command("verify")),
        );
    }
    let fault = (number < OLDEST_VERSION).then(|| {
        Fault::new(VERSION, format!("expected PostgreSQL 14 or later, found {found}")).hint("upgrade the server")
    });
    result(NAME, fault, found)
}

fn standby(control: &ControlConnection) -> Check {
    const NAME: &str = "primary";
    match (control.standby, control.version >= STANDBY_DECODES) {
        (false, _) => Check::good(NAME, "the server is a primary"),
        (true, true) => Check::warning(
            NAME,
            "the server is a standby: the slot is lost if the primary lowers wal_level, or removes catalogue rows that \
             the slot needs",
            hint!(
                "set hot_standby_feedback = on; if you change to the primary, drop the slot here \
                 ({DROP_SLOT_WARNING}): {}",
                command("slot drop --yes")
            ),
        ),
        (true, false) => Check::fault(
            NAME,
            Fault::new(
                STANDBY,
                format!(
                    "the server is a standby, and PostgreSQL {} does not support logical decoding on standbys",
                    control.version_text
                ),
            )
            .hint("connect the relay and all commands to the primary"),
        ),
    }
}

fn wal_level(control: &ControlConnection, settings: &Settings) -> Check {
    let found = settings.text("wal_level");
    if found == "replica" && control.version >= DECODES_ON_DEMAND {
        // A standby decodes only what its primary writes.
        let is_off = control.standby && settings.text("effective_wal_level") != "logical";
        let fault = is_off.then(|| {
            Fault::new(WAL_LEVEL, "effective_wal_level of the standby: expected logical, found replica")
                .hint("connect to the primary; or set wal_level = 'logical' there, and restart it")
        });
        return result("wal_level", fault, "replica, which this version raises to logical while a slot exists");
    }
    let fault = (found != "logical").then(|| {
        Fault::new(WAL_LEVEL, format!("wal_level: expected logical, found {found}"))
            .hint("ALTER SYSTEM SET wal_level = 'logical'; then restart the server")
    });
    result("wal_level", fault, found)
}

/// Checks that the role may open a replication connection.
async fn privilege(control: &ControlConnection, options: &SourceOptions) -> Result<Check, Fault> {
    let sql = "SELECT r.rolreplication OR r.rolsuper AS may, r.rolname AS name \
               FROM pg_roles r WHERE r.rolname = current_user";
    let row = control.row("read the role's privileges", sql).await?;
    let role = text(&row, "name");
    if flag(&row, "may") {
        return Ok(Check::good(ROLE, format!("{role} may use replication")));
    }
    // Managed services do not grant the attribute, but membership of a role.
    let hint = format!("ALTER ROLE {0} REPLICATION; on Amazon RDS: GRANT rds_replication TO {0};", quote_ident(role));
    let managed =
        "SELECT EXISTS (SELECT FROM pg_roles WHERE rolname = 'rds_replication' AND pg_has_role(oid, 'MEMBER')) AS may";
    if flag(&control.row("read the role's privileges", managed).await?, "may") {
        return Ok(Check::good(ROLE, format!("{role} may use replication, as a member of rds_replication")));
    }
    let message = format!("role {:?} lacks the REPLICATION attribute", options.connect.user());
    Ok(Check::fault(ROLE, Fault::new(PRIVILEGE, message).hint(hint)))
}

fn sender_timeout(settings: &Settings) -> Check {
    const NAME: &str = "wal_sender_timeout";
    let timeout =
        Duration::from_millis(settings.number(NAME).and_then(|millis| u64::try_from(millis).ok()).unwrap_or_default());
    let seconds = timeout.as_secs_f32();
    let what = if timeout.is_zero() {
        "off: the server never detects a dead relay, and its slot stays active".to_owned()
    } else if timeout < SHORT_TIMEOUT {
        format!("{seconds} s: a short delay ends the connection")
    } else {
        return Check::good(NAME, format!("{seconds} s"));
    };
    Check::warning(NAME, what, "ALTER SYSTEM SET wal_sender_timeout = '60s'; SELECT pg_reload_conf();")
}

/// Fails if the relay would count as a synchronous standby by accident. Warns if the setting names it: each commit then
/// waits for the relay, even while NATS is unavailable. On a standby, the setting has no effect.
fn synchronous(control: &ControlConnection, settings: &Settings, options: &SourceOptions) -> Option<Check> {
    let names = (!control.standby).then(|| settings.text(STANDBY_NAMES))?;
    let ours = options.connect.application_name();
    match StandbyNames::allowing_stream(names, ours) {
        Ok(StandbyNames::Relay) => {}
        Ok(_) => return None,
        Err(fault) => return Some(Check::fault(STANDBY_NAMES, fault)),
    }
    let consequence = if options.wait_until_visible {
        ", so it does not wait until transactions are visible, and an event can arrive before its rows"
    } else {
        ""
    };
    Some(Check::warning(
        STANDBY_NAMES,
        format!("{names:?} matches this relay's application_name {ours:?}: commits may wait for it{consequence}"),
        standby_names::HINT,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_after_the_tested_ones_is_a_warning() {
        use waljet_fault::Finding;
        assert!(matches!(check_version_number(130_020, "13.20").finding, Finding::Fault(_)));
        assert!(matches!(check_version_number(190_099, "19.99").finding, Finding::Good(_)));
        assert!(matches!(check_version_number(200_000, "20.0").finding, Finding::Warning { .. }));
    }
}
