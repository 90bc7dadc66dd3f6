//! SQL for the migration tool of a service: the outbox table, and the parts of schema `waljet` that a service uses.
//!
//! The script reads the version of each part, and applies only what is missing. So it can run twice, and in any
//! database. It has neither slot nor publication: a transaction cannot create a slot, and `waljet init` adds them.

use std::fmt::Write as _;

use waljet_config::error::CONFIG_VALUE;
use waljet_job::{Failure, halt};
use waljet_schema::{CONSUMERS, INBOX, LOCK, Part, WEBHOOKS};

const OUTBOX: &str = include_str!("../../../migrations/0001_outbox.up.sql");

/// It needs a privilege even if the schema exists, so the script has a condition instead.
const CREATE_SCHEMA: &str = "CREATE SCHEMA IF NOT EXISTS waljet;";

/// The releases before this one, each with the versions of the parts that it printed.
const RELEASES: [(&str, &[(&str, usize)]); 1] = [("0.1.0", &[("inbox", 1), ("webhooks", 1)])];

/// What a service uses waljet for.
#[derive(Clone, Copy, Debug)]
pub struct Purposes {
    /// It publishes events.
    pub outbox: bool,
    /// It processes events.
    pub consumer: bool,
    /// Its customers get webhooks.
    pub webhooks: bool,
}

/// Writes the script. With `since`, it has only what has changed after that release.
///
/// # Errors
///
/// There is no such release.
pub fn script(purposes: Purposes, since: Option<&str>) -> Result<String, Failure> {
    let this = env!("CARGO_PKG_VERSION");
    let after = since.map(|since| format!(", after {since}")).unwrap_or_default();
    let mut text = format!("-- waljet {this}{after}. This can run in a transaction, and more than once.\n");
    if purposes.outbox && since.is_none() {
        let create = format!("IF to_regclass('public.outbox') IS NULL THEN EXECUTE $sql$\n{OUTBOX}$sql$; END IF;");
        let _ =
            write!(text, "\nDO $outbox$ BEGIN\nPERFORM pg_advisory_xact_lock({LOCK}, 0);\n{create}\nEND $outbox$;\n");
    }
    for (wanted, part) in [(purposes.consumer, INBOX), (purposes.consumer, CONSUMERS), (purposes.webhooks, WEBHOOKS)] {
        let known = since.map_or(Ok(0), |release| version_in(release, part))?;
        if wanted && known < part.latest() {
            text.push_str(&upgrade(part, known));
        }
    }
    Ok(text)
}

/// Writes the statements for a service that processes events.
pub(crate) fn of_consumer() -> String {
    upgrade(INBOX, 0) + &upgrade(CONSUMERS, 0)
}

/// Returns the version of a part in the SQL of a release.
fn version_in(release: &str, part: Part) -> Result<usize, Failure> {
    let this = env!("CARGO_PKG_VERSION");
    match RELEASES.iter().find(|(name, _)| *name == release) {
        Some((_, versions)) => {
            Ok(versions.iter().find(|(name, _)| *name == part.name).map_or(0, |(_, version)| *version))
        }
        None if release == this => Ok(part.latest()),
        None => {
            let known = RELEASES.map(|(name, _)| name).join(", ");
            let what = format!("--since is {release:?}, expected one of the releases {known} and {this}");
            Err(Failure::usage([halt(CONFIG_VALUE, what).hint("without --since, the script upgrades any release")]))
        }
    }
}

/// Writes one statement that applies the migrations of a part after version `known`.
fn upgrade(part: Part, known: usize) -> String {
    let (name, query) = (part.name, part.query());
    let mut steps = String::new();
    for (version, sql) in part.migrations().filter(|(version, _)| *version > known) {
        let _ = writeln!(
            steps,
            "IF installed < {version} THEN EXECUTE $sql$\n{}$sql$; END IF;",
            sql.replace(CREATE_SCHEMA, "")
        );
    }
    // A service that has never used the part has nothing to upgrade.
    let absent = match known {
        0 => "IF to_regnamespace('waljet') IS NULL THEN CREATE SCHEMA waljet; END IF;".to_owned(),
        _ => format!(
            "IF installed < {known} THEN RAISE WARNING 'part {name} of schema waljet is not installed; to add it, run \
             waljet schema without --since'; RETURN; END IF;"
        ),
    };
    // The tool goes on in the same transaction, so it gets its search path back.
    format!(
        "\nDO ${name}$\n#variable_conflict use_column\nDECLARE installed integer; path constant text := \
         current_setting('search_path'); BEGIN\n\
         PERFORM pg_advisory_xact_lock({LOCK}, 0);\n\
         installed := split_part(({query}), ' ', 1);\n\
         {absent}\n\
         PERFORM set_config('search_path', 'pg_catalog, pg_temp', true);\n\
         {steps}\
         PERFORM set_config('search_path', path, true);\n\
         END ${name}$;\n"
    )
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use waljet_job::Exit;

    use super::*;

    #[test]
    fn a_script_has_only_what_was_asked_for() {
        let publisher = Purposes { outbox: true, consumer: false, webhooks: false };
        let outbox = script(publisher, None).unwrap();
        assert!(outbox.contains("CREATE TABLE public.outbox") && !outbox.contains("waljet.inbox"));
        let upgrade = script(Purposes { consumer: true, ..publisher }, Some("0.1.0")).unwrap();
        assert!(upgrade.contains("first_time_exact") && !upgrade.contains("CREATE TABLE waljet.inbox"));
        assert!(!upgrade.contains("public.outbox") && !upgrade.contains("waljet.target"));
        assert_eq!(script(publisher, Some("7")).unwrap_err().exit, Exit::Usage);
    }

    #[test]
    fn no_migration_ends_the_quotes_around_it() {
        for part in [INBOX, CONSUMERS, WEBHOOKS] {
            assert!(!part.sql.contains("$sql$") && !part.sql.contains(&format!("${}$", part.name)), "{}", part.name);
        }
    }
}
