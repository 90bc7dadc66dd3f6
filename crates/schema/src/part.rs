//! The parts of schema `waljet`: groups of objects that are installed together, each with its own version and
//! migrations. A new migration is one more line at the end of a list.
//!
//! To read what the migrations lead to, see the folder `schema` of the repository.
//!
//! The parts are statics, since each crate that uses a constant would get its own copy of the SQL.

/// Makes a [`Part`] from its `name`, its `marks`, its `first` version, and its files in `migrations/`.
macro_rules! part {
    ($name:literal, $marks:literal, $first:literal, [$($file:literal,)+]) => {
        Part {
            name: $name,
            sql: concat!($(migration!($file, ".up.sql"), "\n",)+),
            marks: $marks,
            first: $first,
            migrations: &[$(migration!($file, ".up.sql"),)+],
        }
    };
}

/// The relay's objects: its position (the checkpoint), its index of published events (the journal), the dead letters,
/// the rounds of polling and `waljet.emit`.
///
/// This list starts at version 2. Version 1 has no fixed content: `waljet init` creates only the objects that the
/// configuration needs, and runs the whole list after each one. So these migrations must be idempotent, and must work
/// if a table is missing.
pub static RELAY: Part = part! { "relay", "checkpoint,dead_letter,message_prefix", 2, [
    "0011_relay_version",
    "0019_polled_partitions",
    "0030_journal",
    "0040_journal_evidence",
    "0042_served_state",
    "0050_unsent_rows",
    "0051_earlier_rows",
    "0053_durable_consumers",
    "0054_low_watermark",
    "0058_table_states",
]};

/// The table and the functions with which an event takes effect once.
pub static INBOX: Part = part! { "inbox", "first_time", 1, [
    "0007_consumer",
    "0012_inbox_exact",
    "0018_inbox_checks",
    "0046_inbox_names",
]};

/// The tables of the crate `waljet-consumer` and of workers.
pub static CONSUMERS: Part = part! { "consumers", "begin_event", 1, [
    "0010_consumer_tables",
    "0013_consumer_discarded",
    "0017_workers",
    "0020_first_declaration",
    "0021_claim_names",
    "0022_limits",
    "0024_consumer_streams",
    "0025_fence_without_row_lock",
    "0028_declared_values",
    "0031_fingerprints",
    "0034_unusual_declarations",
    "0037_id_hashes",
    "0041_long_jobs",
    "0044_backfills",
    "0045_consumer_names",
    "0047_wait_log",
    "0048_short_claim",
    "0056_pause_notes",
]};

/// All migrations of [`CONSUMERS`], in a form that also works after `waljet init --consumer`.
pub const CONSUMERS_SCRIPT: &str = concat!(
    "DO $missing$ BEGIN IF to_regclass('waljet.consumer') IS NULL THEN EXECUTE $tables$\n",
    migration!("0010_consumer_tables.up.sql"),
    "$tables$; END IF; END $missing$;\n",
    migration!("0013_consumer_discarded.up.sql"),
    "\n",
    migration!("0017_workers.up.sql"),
    "\n",
    migration!("0020_first_declaration.up.sql"),
    "\n",
    migration!("0021_claim_names.up.sql"),
    "\n",
    migration!("0022_limits.up.sql"),
    "\n",
    migration!("0024_consumer_streams.up.sql"),
    "\n",
    migration!("0025_fence_without_row_lock.up.sql"),
    "\n",
    migration!("0028_declared_values.up.sql"),
    "\n",
    migration!("0031_fingerprints.up.sql"),
    "\n",
    migration!("0034_unusual_declarations.up.sql"),
    "\n",
    migration!("0037_id_hashes.up.sql"),
    "\n",
    migration!("0041_long_jobs.up.sql"),
    "\n",
    migration!("0044_backfills.up.sql"),
    "\n",
    migration!("0045_consumer_names.up.sql"),
    "\n",
    migration!("0047_wait_log.up.sql"),
    "\n",
    migration!("0048_short_claim.up.sql"),
    "\n",
    migration!("0056_pause_notes.up.sql"),
);

/// The webhook targets, and the tables of the deliverer, which sends events to them.
pub static WEBHOOKS: Part = part! { "webhooks", "complete_target", 1, [
    "0008_deliver",
    "0014_target_guard",
    "0015_target_rules",
    "0016_target_credentials",
    "0026_target_repeats",
    "0027_target_patterns",
    "0032_delivery_fingerprint",
    "0035_unusual_target_types",
    "0038_journaled_head",
    "0043_target_attempts",
    "0055_public_event_types",
]};

/// The table and the functions of timers.
pub static TIMERS: Part = part! { "timers", "timer", 1, [
    "0023_timers",
    "0029_timer_values",
    "0033_timer_schedules",
    "0036_unusual_timers",
    "0039_kept_runs",
    "0057_kept_timers",
]};

/// All parts.
pub static PARTS: [Part; 5] = [RELAY, INBOX, CONSUMERS, WEBHOOKS, TIMERS];

/// Objects of schema `waljet` that are installed together, and have one version.
#[derive(Clone, Copy, Debug)]
pub struct Part {
    /// The name of the part. From version 2 on, the function `waljet.NAME_version` returns the part's version.
    pub name: &'static str,
    /// The SQL of all migrations of the part.
    pub sql: &'static str,
    /// The tables or functions whose existence shows that the part is installed, separated by commas.
    pub(crate) marks: &'static str,
    /// The version that the first of `migrations` leads to.
    first: usize,
    migrations: &'static [&'static str],
}

impl Part {
    /// Returns the migration that follows a version.
    pub(crate) fn migration_after(&self, version: usize) -> Option<&'static str> {
        self.migrations.get(version.saturating_add(1).saturating_sub(self.first)).copied()
    }

    /// Returns the version that this program installs.
    #[must_use]
    pub fn latest(&self) -> usize {
        self.first + self.migrations.len() - 1
    }

    /// Returns each migration with the version that it leads to.
    pub fn migrations(&self) -> impl Iterator<Item = (usize, &'static str)> {
        (self.first..).zip(self.migrations.iter().copied())
    }

    /// Returns the migrations after a version.
    #[must_use]
    pub fn since(&self, version: usize) -> String {
        self.between(version, self.latest())
    }

    /// Returns the migrations after a version, up to another one.
    #[must_use]
    pub fn between(&self, from: usize, to: usize) -> String {
        // The number of migrations in the list that a version includes.
        let count = |version: usize| version.saturating_add(1).saturating_sub(self.first);
        self.migrations.get(count(from)..count(to)).unwrap_or_default().join("\n")
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use super::*;

    #[test]
    fn each_migration_states_the_version_that_it_leads_to() {
        for part in PARTS {
            for (sql, version) in part.migrations.iter().zip(part.first..).filter(|(_, version)| *version > 1) {
                let (_, function) = sql.split_once(&format!("FUNCTION waljet.{}_version(", part.name)).unwrap();
                assert!(function.contains(&format!("AS $$ SELECT {version}, '")), "{} {version}", part.name);
                assert!(part.since(version - 1).starts_with(sql) && !part.since(version).contains(sql));
            }
            // A database with another encoding rejects characters that it does not have, even in comments.
            assert!(part.sql.is_ascii() && part.since(part.latest()).is_empty(), "{}", part.name);
        }
    }

    #[test]
    fn each_file_belongs_to_one_part() {
        for file in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../migrations")).unwrap() {
            let (path, name) = file.map(|file| (file.path(), file.file_name().into_string().unwrap())).unwrap();
            // The earlier files include version 1 of the relay. The outbox belongs to no part.
            if name.ends_with(".up.sql") && name.as_str() > "0010" && !name.contains("_outbox_") {
                let sql = std::fs::read_to_string(path).unwrap();
                assert_eq!(PARTS.iter().filter(|part| part.migrations.contains(&&*sql)).count(), 1, "{name}");
            }
        }
    }

    #[test]
    fn the_script_for_consumers_has_all_their_migrations() {
        assert!(CONSUMERS_SCRIPT.ends_with(&CONSUMERS.since(1)));
    }

    #[test]
    fn the_function_of_consumers_takes_the_lock_that_the_programs_take() {
        assert!(CONSUMERS.sql.contains(&format!("pg_advisory_xact_lock_shared({}, $1)", crate::LOCK)));
    }
}
