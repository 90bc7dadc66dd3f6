//! `waljet schema`: generates SQL for a service's migration tool: the outbox table, and parts of schema `waljet`.
//!
//! A part is a group of objects with its own version: inbox, consumers, webhooks or timers. The command has no
//! connection, so the script itself reads the version of each part:
//!
//! | the database has | the script runs |
//! | --- | --- |
//! | nothing of the part | today's definitions, from `schema/PART.sql` |
//! | an older version | today's functions and views, then the missing steps from `schema/upgrades/PART.sql` |
//! | this version or a newer one | nothing |
//!
//! So it can run twice, and in any database. It has neither slot nor publication: a transaction cannot create a slot,
//! and `waljet init` adds them.

use std::fmt::Write as _;

use waljet_config::error::CONFIG_VALUE;
use waljet_job::{Failure, halt};
use waljet_schema::{LOCK, MARK_OUTBOX, OWN_RELATIONS, Part, private_block, relations_of};

const OUTBOX: &str = include_str!("../../../migrations/0001_outbox.up.sql");

/// The migration that moves the outbox's mark into a table row. The mark records that an outbox table is new, so that
/// the first `waljet serve` publishes the rows that were inserted before it started.
const MOVE_MARK: &str = include_str!("../../../migrations/0052_outbox_mark_row.up.sql");

/// The first release whose script moves the mark.
const MOVES_MARK_SINCE: &str = "0.6.0";

const INBOX: PartFiles = PartFiles {
    part: &waljet_schema::INBOX,
    definitions: include_str!("../../../schema/inbox.sql"),
    upgrades: include_str!("../../../schema/upgrades/inbox.sql"),
    is_optional: false,
};
const CONSUMERS: PartFiles = PartFiles {
    part: &waljet_schema::CONSUMERS,
    definitions: include_str!("../../../schema/consumers.sql"),
    upgrades: include_str!("../../../schema/upgrades/consumers.sql"),
    is_optional: false,
};
const WEBHOOKS: PartFiles = PartFiles {
    part: &waljet_schema::WEBHOOKS,
    definitions: include_str!("../../../schema/webhooks.sql"),
    upgrades: include_str!("../../../schema/upgrades/webhooks.sql"),
    is_optional: false,
};
const TIMERS: PartFiles = PartFiles {
    part: &waljet_schema::TIMERS,
    definitions: include_str!("../../../schema/timers.sql"),
    upgrades: include_str!("../../../schema/upgrades/timers.sql"),
    is_optional: true,
};

/// Whether the role may add objects to schema `waljet`, or may create that schema.
const MAY_CREATE: &str = "coalesce(has_schema_privilege(to_regnamespace('waljet')::oid, 'CREATE'), \
                          has_database_privilege(current_database(), 'CREATE'))";

/// This statement needs a privilege even if the schema exists, so the script replaces it with a conditional one.
const CREATE_SCHEMA: &str = "CREATE SCHEMA IF NOT EXISTS waljet;";

/// The prefix of a section heading in the definitions.
const HEADING: &str = "-- ==== ";

/// The releases, each with the versions of the parts that it printed.
const RELEASES: [(&str, &[(&str, usize)]); 8] = [
    ("0.1.0", &[("inbox", 1), ("webhooks", 1)]),
    ("0.2.0", &[("inbox", 3), ("consumers", 4), ("webhooks", 4)]),
    ("0.3.0", &[("inbox", 3), ("consumers", 8), ("webhooks", 5), ("timers", 1)]),
    ("0.4.0", &[("inbox", 3), ("consumers", 10), ("webhooks", 7), ("timers", 3)]),
    ("0.5.0", &[("inbox", 4), ("consumers", 17), ("webhooks", 10), ("timers", 5)]),
    ("0.6.0", &[("inbox", 4), ("consumers", 17), ("webhooks", 10), ("timers", 5)]),
    ("0.7.0", &[("inbox", 4), ("consumers", 17), ("webhooks", 10), ("timers", 5)]),
    ("0.8.0", &[("inbox", 4), ("consumers", 18), ("webhooks", 11), ("timers", 6)]),
];

/// What a service uses waljet for.
#[derive(Clone, Copy, Debug)]
pub struct Purposes {
    /// The service publishes events.
    pub outbox: bool,
    /// The service sets timers.
    pub timers: bool,
    /// The service processes events.
    pub consumer: bool,
    /// The service sends webhooks to its customers.
    pub webhooks: bool,
}

impl Purposes {
    fn need_schema(self) -> bool {
        self.timers || self.consumer || self.webhooks
    }
}

/// A part with its generated files.
#[derive(Clone, Copy)]
struct PartFiles {
    part: &'static Part,
    definitions: &'static str,
    upgrades: &'static str,
    /// Whether a role that may not install the part leaves it out.
    is_optional: bool,
}

impl PartFiles {
    /// Writes the PL/pgSQL statements that decide whether the rest of the part's [`block`] runs. They return if the
    /// part is up to date, or if it is optional and the role may not create it. They fail if the part needs an upgrade,
    /// and the role does not own it.
    fn guard(self) -> String {
        let mut text = format!("IF installed >= {} THEN RETURN; END IF;", self.part.latest());
        if self.is_optional {
            let _ = write!(
                text,
                "\nIF installed = 0 AND NOT {MAY_CREATE} THEN RAISE WARNING 'part {} of schema waljet is left out; to \
                 add it, run waljet init as the owner of the schema'; RETURN; END IF;",
                self.part.name
            );
        }
        let _ = write!(
            text,
            "\nIF installed > 0 AND NOT is_owner THEN RAISE insufficient_privilege USING MESSAGE = format('part {} of \
             schema waljet has version %s, but needs version {}, and this role does not own it; run waljet init as its \
             owner, and then repeat this migration', installed); END IF;",
            self.part.name,
            self.part.latest()
        );
        text
    }
}

/// Writes the script. With `since`, it has only the migrations after that release.
///
/// # Errors
///
/// There is no such release.
pub fn script(purposes: Purposes, since: Option<&str>) -> Result<String, Failure> {
    let this = env!("CARGO_PKG_VERSION");
    let after = since.map(|since| format!(", after {since}")).unwrap_or_default();
    let mut text = format!("-- waljet {this}{after}. This can run in a transaction, and more than once.\n");
    if since.is_none() {
        text.push_str(&outbox_block(purposes));
    }
    let Purposes { consumer, webhooks, timers, .. } = purposes;
    for (wanted, files) in [(consumer, INBOX), (consumer, CONSUMERS), (webhooks, WEBHOOKS), (timers, TIMERS)] {
        // The version that the database is known to have; 0 means that the script must handle any.
        let known = since.map_or(Ok(0), |release| version_in(release, files.part))?;
        if wanted && known == 0 {
            text.push_str(&install_or_upgrade(files));
        } else if wanted && known < files.part.latest() {
            text.push_str(&migrations_after(files, known));
        }
    }
    // Move the mark, unless the script starts from a release that has moved it already.
    let mut releases_with_old_mark = RELEASES.iter().take_while(|(name, _)| *name != MOVES_MARK_SINCE);
    let may_have_old_mark = since.is_none_or(|since| releases_with_old_mark.any(|(name, _)| *name == since));
    if purposes.need_schema() && may_have_old_mark {
        let block = private_block(OWN_RELATIONS, &format!("EXECUTE $sql$\n{MOVE_MARK}$sql$;"));
        let _ = write!(text, "\nDO $row$ BEGIN\nPERFORM pg_advisory_xact_lock({LOCK}, 0);\n{block}END $row$;\n");
    }
    Ok(text)
}

/// Writes one statement that creates the outbox table if that is wanted. It marks the outbox as new (`is_new`) if it
/// creates the table, or if the database has no schema `waljet` yet.
fn outbox_block(purposes: Purposes) -> String {
    let outbox = "to_regclass('public.outbox')";
    let create = private_block(&relations_of(outbox), &only_if(&format!("{outbox} IS NULL"), OUTBOX));
    let create = format!("is_new := is_new OR {outbox} IS NULL;\n{create}");
    // The outbox can be new although the table and schema `waljet` exist: an ORM's reset leaves the schema, and its
    // own migration may have just recreated the table. So also mark it if `waljet.outbox_mark` exists.
    let may_be_reset = " OR EXISTS (SELECT FROM pg_tables WHERE schemaname = 'waljet' AND tablename = 'outbox_mark')";
    format!(
        "\nDO $outbox$ DECLARE is_new boolean; BEGIN\nPERFORM pg_advisory_xact_lock({LOCK}, 0);\n\
         is_new := to_regnamespace('waljet') IS NULL{};\n{}{}END $outbox$;\n",
        if purposes.need_schema() { may_be_reset } else { "" },
        if purposes.outbox { &*create } else { "" },
        only_if("is_new", MARK_OUTBOX)
    )
}

/// Writes the statements for a service that processes events.
pub(crate) fn of_consumer() -> String {
    install_or_upgrade(INBOX) + &install_or_upgrade(CONSUMERS)
}

/// Writes the statement for a service that sends webhooks.
pub(crate) fn of_webhooks() -> String {
    install_or_upgrade(WEBHOOKS)
}

/// Writes the statement for a service that sets timers.
pub(crate) fn of_timers() -> String {
    install_or_upgrade(TIMERS)
}

/// Returns the version of a part in the SQL of a release; 0 if it did not print the part.
fn version_in(release: &str, part: &Part) -> Result<usize, Failure> {
    let this = env!("CARGO_PKG_VERSION");
    match RELEASES.iter().find(|(name, _)| *name == release) {
        Some((_, versions)) => {
            Ok(versions.iter().find(|(name, _)| *name == part.name).map_or(0, |(_, version)| *version))
        }
        None => {
            let earlier: Vec<&str> = RELEASES.iter().map(|(name, _)| *name).filter(|name| *name != this).collect();
            let known = earlier.join(", ");
            let what = format!("--since is {release:?}, expected one of the releases {known} and {this}");
            Err(Failure::usage([halt(CONFIG_VALUE, what).hint("without --since, the script upgrades any release")]))
        }
    }
}

/// Writes one statement that brings a part from any version, or from none, to today's.
fn install_or_upgrade(files: PartFiles) -> String {
    let PartFiles { part, definitions, upgrades, .. } = files;
    let definitions = without_first_paragraph(definitions).replace(CREATE_SCHEMA, "");
    let mut sections = definitions.split(HEADING);
    let mut body = format!("\n{}\n", sections.next().unwrap_or_default().trim_end());
    body.push_str("\nIF to_regnamespace('waljet') IS NULL THEN CREATE SCHEMA waljet; END IF;\n");
    for section in sections {
        let sql = format!("{HEADING}{}\n", section.trim_end());
        // Only functions and views are replaced in an existing installation. Rerunning the other sections would undo
        // what an operator has set, such as grants and row-level security. Views are replaced before the upgrade steps
        // change their tables, because queries lock in that order too, and another order could deadlock.
        if section.starts_with("Functions") || section.starts_with("Views") {
            let _ = write!(body, "\nEXECUTE $sql$\n{sql}$sql$;\n");
        } else {
            let _ = write!(body, "\n{}", only_if("installed = 0", &sql));
        }
    }
    let steps = without_first_paragraph(upgrades);
    let _ = write!(body, "\nIF installed > 0 THEN\n{HEADING}Only for an older database ====\n\n{steps}END IF;\n\n");
    block(part, &files.guard(), &body)
}

/// Writes one statement that applies the migrations of a part after version `known`.
fn migrations_after(files: PartFiles, known: usize) -> String {
    let part = files.part;
    let later = part.migrations().filter(|(version, _)| *version > known);
    let steps: String = later.map(|(version, sql)| only_if(&format!("installed < {version}"), sql)).collect();
    // A service that has never used the part has nothing to upgrade.
    let early_return = format!(
        "IF installed = 0 THEN RAISE WARNING 'part {name} of schema waljet is not installed; to add it, run waljet \
         schema without --since'; RETURN; END IF;\n\
         IF installed < {known} THEN RAISE EXCEPTION 'part {name} of schema waljet has version %, which is older than \
         the release in --since; run waljet schema without --since', installed; END IF;\n{}",
        files.guard(),
        name = part.name
    );
    block(part, &early_return, &steps)
}

/// Writes a block of PL/pgSQL in which the variable `installed` has the database's version of the part, or 0, and
/// `is_owner` says whether the role can act as the part's owner.
///
/// The block takes the advisory lock that serializes changes to the schema, and reads both variables from the result of
/// the part's version query, whose words are separated by spaces. Unless `early_return` leaves the block, it takes the
/// locks that an upgrade needs, and runs `body` with a safe search path. `private_block` revokes what default
/// privileges grant on the new relations.
fn block(part: &Part, early_return: &str, body: &str) -> String {
    let name = part.name;
    let query = part.version_query();
    let body = private_block(OWN_RELATIONS, body);
    let locks = part.upgrade_locks().map_or_else(String::new, |(versions, statements)| {
        only_if(&format!("installed BETWEEN {} AND {}", versions.start(), versions.end()), &statements)
    });
    // The migration tool continues in the same transaction, so restore its search path.
    format!(
        "\nDO ${name}$\n#variable_conflict use_column\nDECLARE part_state text; installed integer; is_owner boolean;\n\
         path constant text := current_setting('search_path'); BEGIN\n\
         PERFORM pg_advisory_xact_lock({LOCK}, 0);\n\
         part_state := ({query});\n\
         installed := split_part(part_state, ' ', 1);\n\
         is_owner := split_part(part_state, ' ', 3) = 'true';\n\
         {early_return}\n\
         PERFORM set_config('search_path', 'pg_catalog, pg_temp', true);\n\
         {locks}{body}\
         PERFORM set_config('search_path', path, true);\n\
         END ${name}$;\n"
    )
}

/// Wraps SQL in a PL/pgSQL condition.
fn only_if(condition: &str, sql: &str) -> String {
    format!("IF {condition} THEN EXECUTE $sql$\n{sql}$sql$; END IF;\n")
}

/// The first paragraph of a generated file only says that it is generated.
fn without_first_paragraph(file: &str) -> &str {
    file.split_once("\n\n").map_or(file, |(_, rest)| rest)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use waljet_job::Exit;

    use super::*;

    #[test]
    fn a_script_has_only_what_was_asked_for() {
        let publisher = Purposes { outbox: true, timers: false, consumer: false, webhooks: false };
        let outbox = script(publisher, None).unwrap();
        assert!(outbox.contains("CREATE TABLE public.outbox") && !outbox.contains("waljet.inbox"));
        let upgrade = script(Purposes { consumer: true, ..publisher }, Some("0.1.0")).unwrap();
        assert!(upgrade.contains("first_time_exact") && !upgrade.contains("CREATE TABLE waljet.inbox"));
        assert!(!upgrade.contains("TABLE public.outbox") && !upgrade.contains("waljet.target"));
        assert_eq!(script(publisher, Some("7")).unwrap_err().exit, Exit::Usage);
    }

    /// Migrations added after a release do not change the crate's version, so the listed one may be below the latest.
    #[test]
    fn this_release_is_listed_with_all_parts() {
        for PartFiles { part, .. } in [INBOX, CONSUMERS, WEBHOOKS, TIMERS] {
            let version = version_in(env!("CARGO_PKG_VERSION"), part).unwrap();
            assert!((1..=part.latest()).contains(&version), "{}", part.name);
        }
    }

    #[test]
    fn the_script_has_only_the_last_definition_of_what_migrations_have_replaced() {
        let script = script(Purposes { outbox: true, timers: true, consumer: true, webhooks: true }, None).unwrap();
        for object in ["FUNCTION waljet.claim(", "FUNCTION waljet.forget(", "VIEW waljet.target_status "] {
            let definitions = script.lines().filter(|line| line.starts_with("CREATE") && line.contains(object));
            assert_eq!(definitions.count(), 1, "{object}");
        }
    }

    #[test]
    fn no_file_ends_the_quotes_around_it() {
        for PartFiles { part, definitions, .. } in [INBOX, CONSUMERS, WEBHOOKS, TIMERS] {
            for sql in [part.sql, definitions] {
                assert!(!sql.contains("$sql$") && !sql.contains(&format!("${}$", part.name)), "{}", part.name);
                // A database with another encoding rejects characters that it does not have, even in comments.
                assert!(sql.is_ascii(), "{}", part.name);
            }
        }
    }
}
