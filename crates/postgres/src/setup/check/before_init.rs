//! Preflight checks for `waljet init`: finds what would make the command fail, before it changes anything.
//!
//! They cover the server and the slot (or, for a relay that polls the table, the conditions for polling), the outbox
//! tables, the publication, and whether the role may create the objects and grant the privileges. All problems are
//! collected, so that the user can fix them at once.

use futures_util::future::BoxFuture;
use waljet_fault::hint::command;
use waljet_fault::{Check, Fault, Finding, Hint, hint, shell_word};

use super::{POLL_INSTEAD, server, slot as slot_checks, why_no_slot};
use crate::connect::control_connection::ControlConnection;
use crate::connect::options::ConnectOptions;
use crate::connect::row::flag;
use crate::error::PRIVILEGE;
use crate::options::{SourceOptions, TableName};
use crate::setup::findings::fault_of;
use crate::setup::grant::{Grant, RoleKind};
use crate::setup::polling::conditions::Conditions;
use crate::setup::polling::objects::ROUND_TABLE;
use crate::setup::provision::{OTHER_PROGRAM, ProvisionOptions, ProvisionTable};
use crate::setup::publication::{Membership, Published};
use crate::setup::risks::child_tables::ChildTables;
use crate::setup::{grant, matching_tables, slot, standby};
use crate::sql::quote_literal;
use crate::store::checkpoint::CHECKPOINT_TABLE;
use crate::store::dead_letter::DEAD_LETTER_TABLE;

/// A role that gets privileges from `waljet init`.
#[derive(Clone, Debug)]
pub struct Grantee<'a> {
    /// The role's name.
    pub role: &'a str,
    /// What the role is used for.
    pub kind: RoleKind,
    /// The privileges that the role needs.
    pub grants: Vec<Grant>,
}

/// Checks whether [`init`](crate::init) and the grants can succeed, and changes nothing. `flags` are those with
/// which a superuser should repeat the command, quoted for a shell.
///
/// # Errors
///
/// Everything that has to be changed first.
pub fn check_init<'a>(
    options: &'a ProvisionOptions,
    grantees: &'a [Grantee<'a>],
    flags: &'a str,
) -> BoxFuture<'a, Result<(), Vec<Fault>>> {
    Box::pin(async move {
        let mut faults = Vec::new();
        match collect_faults(options, grantees, flags, &mut faults).await {
            Ok(()) if faults.is_empty() => return Ok(()),
            Ok(()) => {}
            Err(fault) => faults.push(fault),
        }
        Err(faults)
    })
}

/// Adds all problems to `faults`. Fails only if the checks cannot continue.
async fn collect_faults(
    options: &ProvisionOptions,
    grantees: &[Grantee<'_>],
    flags: &str,
    faults: &mut Vec<Fault>,
) -> Result<(), Fault> {
    slot::validate_name(&options.slot)?;
    let control = options.connect.acquire().await?;
    if control.standby {
        standby::check(&control, options).await?;
    }
    let (source, polls) = (options.source(), options.polled.is_some());
    let has_slot = !polls && check_slot(&control, &source, faults).await?;
    if polls {
        fault_of(server::version(&control)).map_or(Ok(()), Err)?;
    }
    let polled = Conditions::read_all(&control, source.polled_tables(), None).await?;
    faults.extend(polled.iter().flatten().flat_map(Conditions::before_init));

    // Each table, with whether it exists.
    let mut tables = Vec::new();
    let published = Published::read(&control, &source).await?;
    for (table, state) in options.tables.iter().zip(&published.all) {
        faults.extend(unsuitable_table_fault(table, state));
        tables.push((table, state.kind.is_some()));
    }
    if !polls && published.exists() && tables.iter().all(|(_, exists)| *exists) {
        faults.extend(Box::pin(matching_tables::fault(&control, &source, &published)).await?);
    }
    let denied = missing_privileges(&control, options, &tables, polls || published.exists()).await?;
    faults.extend(denied.map(|fault| fault.hint(ask_superuser(options, flags))));
    for Grantee { role, kind, grants } in grantees {
        match grant::attributes(&control, role, *kind).await {
            Ok(_) => faults.extend(grant::may_grant(&control, &options.connect, role, grants).await.err()),
            Err(fault) => faults.push(fault),
        }
    }

    if !has_slot && !polls && faults.is_empty() {
        // If inserts are redirected to child tables, a new slot would send none of the events.
        let routed = Box::pin(ChildTables::routed(&control, &source)).await?;
        faults.extend(routed.map(|fault| fault.hint(format!("use declarative partitions instead; {POLL_INSTEAD}"))));
    }

    if faults.is_empty() {
        control.keep_open();
    }
    Ok(())
}

/// Adds why the slot cannot be created or used. Returns whether it exists.
pub(crate) async fn check_slot(
    control: &ControlConnection,
    source: &SourceOptions,
    faults: &mut Vec<Fault>,
) -> Result<bool, Fault> {
    let mut checks = Vec::new();
    let (settings, found) =
        tokio::join!(server::check(control, source, &mut checks), slot::read(control, &source.slot));
    let (settings, found) = (settings?, found?);
    if found.is_none() {
        checks.extend(slot_checks::check_slot_capacity(&settings));
    }
    // If the slot exists, no remaining step needs the REPLICATION attribute. And a deployment must not fail during an
    // outage of the standbys, after which the relay continues by itself.
    checks.retain(|check| found.is_none() || ![server::ROLE, server::STANDBY_NAMES].contains(&&*check.name));
    let last_reason = checks.iter_mut().rfind(|check| why_no_slot(check).is_some());
    if let Some(Check { finding: Finding::Fault(fault), .. }) = last_reason {
        suggest_polling(fault);
    }
    faults.extend(checks.into_iter().filter_map(fault_of));
    faults.extend(found.as_ref().and_then(|slot| slot.unusable(source.connect.dbname())));
    Ok(found.is_some())
}

/// Appends polling as an alternative to the fault's hint.
fn suggest_polling(fault: &mut Fault) {
    // The advice is about settings of the server, so it names no command of waljet.
    let remedy = fault.advice.as_ref().map(|hint| format!("{}; ", hint.plain().trim_end_matches(';')));
    fault.set_advice(Some(hint!("{}{POLL_INSTEAD}", remedy.unwrap_or_default())));
}

/// Returns why a table cannot be an outbox. A missing table is no fault if `init` will create it.
fn unsuitable_table_fault(table: &ProvisionTable, state: &Membership) -> Option<Fault> {
    match (state.kind, table.form) {
        (None, Some(_)) => None,
        // Another program writes to the table and defines its layout.
        (None, None) => state.table_fault(&table.name).map(|fault| fault.hint(OTHER_PROGRAM)),
        (Some(_), _) => state.table_fault(&table.name),
    }
}

/// Returns a fault that lists the missing objects that the role may not create. `tables` has each outbox table with
/// whether it exists.
async fn missing_privileges(
    control: &ControlConnection,
    options: &ProvisionOptions,
    tables: &[(&ProvisionTable, bool)],
    has_publication: bool,
) -> Result<Option<Fault>, Fault> {
    // The objects to create, each with its schema.
    let mut to_create: Vec<(String, String)> = Vec::new();
    for (table, exists) in tables {
        if !exists && table.form.is_some() {
            to_create.push((format!("table {}", table.name), table.name.schema.clone()));
        }
    }
    // The relay's own tables, each with whether this configuration uses it.
    let own = [
        (options.checkpoint, CHECKPOINT_TABLE),
        (options.dead_letters, DEAD_LETTER_TABLE),
        (options.polled.is_some(), ROUND_TABLE),
    ];
    for (_, name) in own.iter().filter(|(used, _)| *used) {
        let sql = format!("SELECT {} IS NOT NULL AS present", name.parse::<TableName>()?.oid());
        if !flag(&control.row(&format!("look for table {name}"), &sql).await?, "present") {
            to_create.push((format!("table {name}"), "waljet".to_owned()));
        }
    }
    let emit = "SELECT EXISTS (SELECT FROM pg_proc p JOIN pg_namespace n ON n.oid = p.pronamespace \
                WHERE n.nspname = 'waljet' AND p.proname = 'message_prefix') AS present";
    if options.message_prefix.is_some() && !flag(&control.row("look for waljet.emit", emit).await?, "present") {
        to_create.push(("functions waljet.emit and waljet.emit_bytes".to_owned(), "waljet".to_owned()));
    }
    // Creating an object needs `CREATE` on its schema, or on the database if the schema is missing, too. `denied`
    // collects the objects, and `lacks` the missing privileges.
    let (mut denied, mut lacks) = (Vec::new(), Vec::new());
    for (what, schema) in to_create {
        let sql = format!(
            "SELECT coalesce((SELECT has_schema_privilege(oid, 'CREATE') FROM pg_namespace WHERE nspname = {0}), \
             has_database_privilege(current_database(), 'CREATE')) AS may, \
             EXISTS (SELECT FROM pg_namespace WHERE nspname = {0}) AS present",
            quote_literal(&schema)
        );
        let row = control.row(&format!("check who may create {what}"), &sql).await?;
        if !flag(&row, "may") {
            denied.push(what);
            lacks.push(if flag(&row, "present") {
                format!("CREATE on schema {schema}")
            } else {
                "CREATE on the database".to_owned()
            });
        }
    }
    // Creating a publication needs `CREATE` on the database, and the ownership of its tables.
    if !has_publication {
        let mut why = Vec::new();
        let sql = "SELECT has_database_privilege(current_database(), 'CREATE') AS may";
        if !flag(&control.row("check who may create a publication", sql).await?, "may") {
            why.push("CREATE on the database".to_owned());
        }
        let listed: Vec<_> = tables.iter().map(|(table, _)| (&table.name, [])).collect();
        let sql = "SELECT FROM pg_class WHERE oid = listed.oid AND NOT pg_has_role(relowner, 'USAGE')";
        let foreign = control.rows_of_each("read the owner of the outbox", [], listed, sql).await?;
        for ((table, _), _) in tables.iter().zip(foreign).filter(|(_, rows)| !rows.is_empty()) {
            why.push(format!("the ownership of table {}", table.name));
        }
        if !why.is_empty() {
            denied.push(format!("publication {}", options.publication));
            lacks.extend(why);
        }
    }
    if denied.is_empty() {
        return Ok(None);
    }
    lacks.dedup();
    let connect = &options.connect;
    let what = format!("role {:?} may not create {}: it lacks {}", connect.user(), denied.join(", "), lacks.join(", "));
    Ok(Some(Fault::new(PRIVILEGE, what)))
}

/// Returns the hint for objects that the role may not create.
fn ask_superuser(options: &ProvisionOptions, flags: &str) -> Hint {
    let variable = as_superuser(&options.connect);
    let hint = hint!(
        "have a superuser create the objects and grant what the relay needs: {variable} {}",
        command(format!("init {flags}"))
    );
    // Without `create_slot`, the command has more to do than SQL can, such as a backfill of the existing rows.
    if options.create_slot {
        hint!("{}; or have a superuser run the output of {}", hint, command(format!("init --print {flags}")))
    } else {
        hint
    }
}

/// Returns the assignment of `WALJET_POSTGRES__URL` with which a shell command connects to this database as `postgres`.
/// A Unix socket needs the keyword/value form, and any other address gets a URL.
fn as_superuser(connect: &ConnectOptions) -> String {
    let (addresses, database) = (connect.addresses(), connect.dbname());
    let url = match addresses.split_once("/.s.PGSQL.") {
        Some((directory, port)) => {
            let escaped = |text: &str| text.replace('\\', "\\\\").replace('\'', "\\'").replace(' ', "\\ ");
            format!(
                "host={} port={port} user=postgres password=PASSWORD dbname={}",
                escaped(directory),
                escaped(database)
            )
        }
        None => {
            let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
            let encoded = |byte| if is_plain(byte) { char::from(byte).to_string() } else { format!("%{byte:02X}") };
            format!("postgres://postgres:PASSWORD@{addresses}/{}", database.bytes().map(encoded).collect::<String>())
        }
    };
    // Always quote the URL, because the user will replace PASSWORD with a text that may have special characters.
    let word = shell_word(&url);
    if word == url { format!("WALJET_POSTGRES__URL='{url}'") } else { format!("WALJET_POSTGRES__URL={word}") }
}
