use std::fs;
use std::path::Path;

use waljet_fault::Action;

use super::*;

fn error(sqlstate: &str, routine: &str, file: &str) -> ServerError {
    let some = |text: &str| Some(text.to_owned()).filter(|text| !text.is_empty());
    // A language that no server uses.
    let message = "qapla'".to_owned();
    ServerError {
        sqlstate: sqlstate.into(),
        message,
        routine: some(routine),
        file: some(file),
        ..ServerError::default()
    }
}

/// The server's source file. Written in two parts, because a test would take it for a configuration key.
const MAIN_LOOP: &str = concat!("postgres", ".c");

/// The routines are those of PostgreSQL 15 and 18.
#[test]
fn each_sqlstate_obliges_what_the_table_says_in_any_language() {
    let table = [
        ("08P01", "ProcessStartupPacket", "backend_startup.c", PROTOCOL, Action::Retry),
        ("08006", "", "", CONNECTION_LOST, Action::Retry),
        ("0A000", "LoadPublications", "pgoutput.c", UNSUPPORTED, Action::Halt),
        ("0A000", "CheckLogicalDecodingRequirements", "logical.c", STANDBY, Action::Halt),
        ("28000", "ClientAuthentication", "auth.c", AUTHENTICATION, Action::Halt),
        ("28000", "InitializeSessionUserId", "miscinit.c", AUTHENTICATION, Action::Halt),
        ("28000", "InitPostgres", "postinit.c", PRIVILEGE, Action::Halt),
        ("28P01", "auth_failed", "auth.c", AUTHENTICATION, Action::Halt),
        ("3D000", "InitPostgres", "postinit.c", DATABASE_MISSING, Action::Halt),
        ("42501", "InitPostgres", "postinit.c", PRIVILEGE, Action::Halt),
        ("42501", "CheckSlotPermissions", "slot.c", PRIVILEGE, Action::Halt),
        ("42501", "aclcheck_error", "aclchk.c", PRIVILEGE, Action::Halt),
        ("42501", "check_enable_rls", "rls.c", ROW_SECURITY, Action::Halt),
        ("42501", "ExecWithCheckOptions", "execMain.c", ROW_SECURITY, Action::Halt),
        ("42704", "get_publication_oid", "pg_publication.c", PUBLICATION_MISSING, Action::Halt),
        ("42704", "get_publication_oid", "lsyscache.c", PUBLICATION_MISSING, Action::Halt),
        ("42704", "AlterPublication", "publicationcmds.c", PUBLICATION_MISSING, Action::Halt),
        ("42704", "ReplicationSlotAcquire", "slot.c", SLOT_MISSING, Action::Halt),
        ("42704", "copy_replication_slot", "slotfuncs.c", SLOT_MISSING, Action::Halt),
        ("42704", "get_role_oid", "acl.c", SERVER, Action::Retry),
        ("42P01", "parserOpenTable", "parse_relation.c", TABLE_MISSING, Action::Halt),
        ("53300", "InitProcess", "proc.c", TOO_MANY_CONNECTIONS, Action::Retry),
        ("53400", "ReplicationSlotCreate", "slot.c", SLOTS_EXHAUSTED, Action::Retry),
        ("53400", "FileWriteV", "fd.c", SERVER, Action::Retry),
        ("54000", "enlargeStringInfo", "stringinfo.c", ROW_TOO_LONG, Action::Retry),
        ("XX000", "palloc", "mcxt.c", ROW_TOO_LONG, Action::Retry),
        ("XX000", "MemoryContextSizeFailure", "mcxt.c", ROW_TOO_LONG, Action::Retry),
        ("55000", "CheckLogicalDecodingRequirements", "logical.c", WAL_LEVEL, Action::Halt),
        ("55000", "CheckSlotRequirements", "slot.c", WAL_LEVEL, Action::Halt),
        ("55000", "StandbySlotsHaveCaughtup", "slot.c", SLOT_WAITS, Action::Retry),
        ("55000", "LoadPublications", "pgoutput.c", PUBLICATION_MISSING, Action::Halt),
        ("55000", "pg_current_wal_lsn", "xlogfuncs.c", STANDBY, Action::Halt),
        ("55000", "StartLogicalReplication", "walsender.c", SLOT_INVALIDATED, Action::Gap),
        ("55000", "ReplicationSlotAcquire", "slot.c", SLOT_INVALIDATED, Action::Gap),
        ("55000", "pg_replication_slot_advance", "slotfuncs.c", SLOT_INVALIDATED, Action::Gap),
        // The slot was invalidated, belongs to another database, or is a standby's copy. The slot's state shows which.
        ("55000", "CreateDecodingContext", "logical.c", SERVER, Action::Retry),
        ("55006", "ReplicationSlotAcquire", "slot.c", SLOT_ACTIVE, Action::Retry),
        ("55006", "CheckTableNotInUse", "tablecmds.c", SERVER, Action::Retry),
        ("57P01", "ProcessInterrupts", MAIN_LOOP, UNAVAILABLE, Action::Retry),
        ("57P02", "quickdie", MAIN_LOOP, UNAVAILABLE, Action::Retry),
        ("57P03", "ProcessStartupPacket", "postmaster.c", UNAVAILABLE, Action::Retry),
        ("58P01", "WalSndSegmentOpen", "walsender.c", WAL_REMOVED, Action::Gap),
        ("58P01", "internal_load_library", "dfmgr.c", SERVER, Action::Retry),
        ("XX000", "anything", "else.c", SERVER, Action::Retry),
        ("", "", "", SERVER, Action::Retry),
    ];
    for (sqlstate, routine, file, code, action) in table {
        let found = error(sqlstate, routine, file).code();
        assert_eq!((found, found.action()), (code, action), "{sqlstate} {routine}");
    }
    let pooler = ServerError { message: "unsupported startup parameter: replication".into(), ..error("08P01", "", "") };
    assert_eq!(pooler.code(), POOLER);
}

#[test]
fn a_fault_keeps_what_the_server_said() {
    let error = ServerError {
        message: "Replikations-Slot »w« ist aktiv für PID 7".into(),
        detail: Some("more".into()),
        hint: Some("wait".into()),
        ..error("55006", "ReplicationSlotAcquire", "slot.c")
    };
    let fault = error.clone().into_fault("start replication");
    let expected = "could not start replication: Replikations-Slot »w« ist aktiv für PID 7 (SQLSTATE 55006); more";
    assert_eq!(fault.summary(), expected);
    assert_eq!(fault.hint.as_deref(), Some("wait"));
    let outer = Fault::new(SERVER, "outer").cause(fault);
    assert_eq!(ServerError::of(&outer), Some(&error));
    assert!(ServerError::has_sqlstate(&outer, "55006") && ServerError::has_sqlstate(&outer, "55"));
    assert!(
        !ServerError::has_sqlstate(&outer, "22") && !ServerError::has_sqlstate(&Fault::new(SERVER, "55006"), "55006")
    );
}

#[test]
fn a_fault_has_no_values_of_a_row() {
    let error = ServerError { detail: Some("Failing row contains (hunter2).".into()), ..error("23514", "", "") };
    assert!(!error.into_fault("store the event").summary().contains("hunter2"));
}

#[test]
fn an_option_that_the_server_refuses_is_one_of_the_connection() {
    let fault = |file| at_login(error("42704", "find_option", file).into_fault("connect"));
    assert_eq!((fault("guc.c").code, fault("guc.c").action), (CONNECT_OPTIONS, Action::Halt));
    assert_eq!(fault("acl.c").code, SERVER);
}

/// Functions that compare texts, as they appear in the source code.
const COMPARED: [&str; 6] = [".contains(", ".starts_with(", ".ends_with(", ".find(", ".strip_prefix(", ".split_once("];

/// Fields and functions that contain a text of the server.
const OF_SERVER: [&str; 5] = ["summary()", ".message", "message()", "detail()", ".detail"];

/// Allowed lines. They compare a text of waljet, or of a program that only writes English.
const OTHERS: [&str; 4] = [
    // PgBouncer's.
    "self.message.contains(\"unsupported startup parameter\")",
    // The name of the relay.
    "fault.message.ends_with(&format!(\"({})\", options.connect.application_name()))",
    // A server address in a message.
    "fault.message.contains(address)",
    // A gap that the checkpoint has recorded.
    "fault.message.strip_prefix(DETECTED_BEFORE)",
];

/// No decision depends on a text of the server, because its language is that of `lc_messages`.
#[test]
fn no_text_of_the_server_decides_anything() {
    let crates = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let mut left: Vec<_> = ["postgres", "pipeline", "waljet", "tls"].map(|name| crates.join(name).join("src")).into();
    let (mut files, mut found) = (0, Vec::new());
    while let Some(path) = left.pop() {
        if path.is_dir() {
            left.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
            continue;
        }
        let name = path.to_string_lossy().into_owned();
        if !name.ends_with(".rs") || name.ends_with("tests.rs") {
            continue;
        }
        files += 1;
        let source = fs::read_to_string(&path).unwrap();
        let product = source.split("#[cfg(test)]").next().unwrap_or_default();
        found.extend(product.lines().filter(|line| compares_text(line)).map(|line| format!("{name}: {}", line.trim())));
    }
    assert!(files > 100, "only {files} files were looked at");
    assert!(found.is_empty(), "decide by SQLSTATE and routine (ServerError::has_sqlstate):\n{}", found.join("\n"));
}

fn compares_text(line: &str) -> bool {
    let compares = |text: &str| COMPARED.iter().any(|how| line.contains(&format!("{text}{how}")));
    OF_SERVER.iter().any(|text| compares(text)) && !OTHERS.iter().any(|other| line.contains(other))
}
