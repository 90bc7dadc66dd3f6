//! Warns that Patroni drops idle slots that its configuration does not list. That configuration is not in the database,
//! so waljet cannot check it.

use waljet_fault::Remedy::Init;
use waljet_fault::{Check, hint};

use crate::connect::control_connection::ControlConnection;
use crate::options::SourceOptions;
use crate::setup::slot::SlotState;

/// Returns the check that names the entry of Patroni's configuration that keeps it from dropping the slot. `has_copy`
/// says whether a standby has what looks like Patroni's copy.
pub(super) fn check(
    control: &ControlConnection,
    options: &SourceOptions,
    slot: Option<&SlotState>,
    has_copy: bool,
) -> Check {
    const NAME: &str = "Patroni";
    let name = &options.slot;
    // A JSON string is also a valid YAML string.
    let fields = format!("type: logical, database: {}, plugin: pgoutput", serde_json::json!(options.connect.dbname()));
    // With `slots`, Patroni creates the slot on the primary and copies it. That is wrong for a slot on a standby, and
    // for one that PostgreSQL copies itself, so Patroni must only ignore those.
    let entry = if control.standby || slot.is_some_and(|slot| slot.failover == Some(true)) {
        format!("ignore_slots: [{{name: {name}, {fields}}}]")
    } else {
        format!("slots: {{{name}: {{{fields}}}}}")
    };
    if has_copy {
        return Check::good(NAME, format!("a standby has the slot, too, so Patroni seems to have this entry: {entry}"));
    }
    let what = format!(
        "Patroni is connected to this server, and waljet cannot see its configuration: unless that names slot {name:?}, \
         Patroni may drop the slot while no relay reads it"
    );
    // If the slot does not exist yet, the entry must wait, or Patroni would create the slot before its publication.
    let when = if slot.is_some() {
        "if it is missing".into()
    } else {
        hint!("list the slot in ignore_slots now; after {}", Init)
    };
    let hint =
        hint!("{}, add this entry with patronictl edit-config, and remove it before you drop the slot: {entry}", when);
    Check::warning(NAME, what, hint)
}
