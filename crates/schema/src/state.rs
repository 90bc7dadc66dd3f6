//! The installed version and the owner of a part of schema `waljet` (a group of objects with one version), and the
//! scripts that install or upgrade it.

use waljet_fault::Remedy::Init;
use waljet_fault::{Code, Fault, hint};

use crate::{OWN_RELATIONS, Part, RELAY, confined, dollar_quoted, private_statement};

/// The schema was upgraded to a version that needs a newer program.
pub const SCHEMA_NEWER: Code = Code::halt("schema-newer");

/// A part of the schema is older than this program, and `waljet init` has to upgrade it first.
pub const SCHEMA_OLDER: Code = Code::halt("schema-older");

/// The version of this program.
const PROGRAM: &str = env!("CARGO_PKG_VERSION");

/// What the result of [`Part::query`] begins with if the database has marked a feature as used.
const USES: &str = "uses ";

/// The first statement of a part. It needs a privilege even if the schema exists.
const CREATE_SCHEMA: &str = "CREATE SCHEMA IF NOT EXISTS waljet;";

/// Completes version 1 of the relay's part: the checkpoint of format 1 lacks a column that no later migration adds.
const COMPLETE_FIRST_RELAY: &str = concat!(
    "DO $complete$ BEGIN IF to_regclass('waljet.checkpoint') IS NOT NULL THEN\n",
    migration!("0006_checkpoint_event.up.sql"),
    "END IF; END $complete$;"
);

/// The installed state of a part in one database.
#[derive(Clone, Debug)]
pub struct State {
    /// The part.
    pub part: Part,
    /// The installed version; 0 if the part is not installed.
    pub version: usize,
    /// The oldest program that can use this version.
    oldest_program: String,
    /// The newest feature that the database has marked as used, and the oldest program that knows it.
    feature: Option<(String, String)>,
    /// The owner of the part, or of the schema if the part is not installed. `None` without the schema.
    owner: Option<SchemaOwner>,
}

#[derive(Clone, Debug)]
struct SchemaOwner {
    /// The role's name, quoted as an SQL identifier.
    name: String,
    /// Whether the connected role can act as the owner.
    is_available: bool,
    is_superuser: bool,
    /// Whether the connected role is the owner itself.
    is_caller: bool,
}

impl Part {
    /// Returns the query for [`State::read`]: one row with one text.
    ///
    /// It reads only the catalogue. So it needs no privilege, and runs no code of the schema's owner. Every command runs it,
    /// so it finds each object by its name: the catalogue has no index on the schema alone.
    ///
    /// A feature that an older program would get wrong marks its first use with a function `waljet.PART_uses_FEATURE`,
    /// whose body names the release that has introduced it. The mark of an unfinished backfill is left to the relay.
    #[must_use]
    pub fn query(&self) -> String {
        format!(
            "SELECT concat((
                SELECT concat('{USES}', feature, ' ', release, ' ')
                FROM pg_catalog.pg_proc p JOIN pg_catalog.pg_namespace n ON n.oid = p.pronamespace,
                    substring(proname::text FROM '^{name}_uses_([a-z0-9_]+)$') feature,
                    substring(prosrc FROM '''([0-9]{{1,9}}[.][0-9]{{1,9}}[.][0-9]{{1,9}})''') release
                WHERE nspname = 'waljet' AND proname LIKE '{name}_uses_%' AND feature IS NOT NULL AND release IS NOT NULL
                    AND NOT starts_with(proname::text, 'relay_uses_backfill_')
                ORDER BY string_to_array(release, '.')::integer[] DESC, feature LIMIT 1), ({}))",
            self.version_query(),
            name = self.name
        )
    }

    /// Returns the query for one text of words: the version, the oldest program, and what is known about the owner.
    ///
    /// `mark` has the owner of one of the objects that show that the part is installed. `stated` extracts the version
    /// and the oldest program from the source of the function `waljet.PART_version`, without calling that function.
    /// A part without the function has version 1. If the schema exists, four words about the owner follow: whether the
    /// connected role can act as the owner, whether the owner is a superuser, whether it is the connected role, and
    /// its name.
    #[must_use]
    pub fn version_query(&self) -> String {
        let Self { name, marks, .. } = self;
        format!(
            "WITH own AS (SELECT oid, nspowner FROM pg_catalog.pg_namespace WHERE nspname = 'waljet'),
            objects AS NOT MATERIALIZED (
                SELECT proname AS name, proowner AS owner, prosrc AS body
                FROM pg_catalog.pg_proc WHERE pronamespace = (SELECT oid FROM own)
                UNION ALL SELECT relname, relowner, ''
                FROM pg_catalog.pg_class WHERE relnamespace = (SELECT oid FROM own)),
            mark AS (SELECT owner FROM objects WHERE name = ANY ('{{{marks}}}') ORDER BY name LIMIT 1),
            stated AS (
                SELECT regexp_match(body, '([0-9]{{1,9}}), *''([0-9.]+)''') AS found
                FROM objects WHERE name = '{name}_version' LIMIT 1)
            SELECT concat_ws(' ',
                CASE WHEN EXISTS (TABLE mark) THEN coalesce((SELECT found[1] || ' ' || found[2] FROM stated), '1 0')
                    ELSE '0 0' END,
                (SELECT (pg_has_role(oid, 'USAGE') AND pg_has_role(oid,
                        CASE WHEN current_setting('server_version_num')::integer < 160000 THEN 'MEMBER' ELSE 'SET' END)
                    )::text || ' ' || rolsuper || ' ' || (rolname = current_user) || ' ' || quote_ident(rolname)
                FROM pg_catalog.pg_roles WHERE oid = coalesce((TABLE mark), (SELECT nspowner FROM own))))"
        )
    }
}

impl State {
    /// Reads the result of [`Part::query`].
    #[must_use]
    pub fn read(part: Part, text: &str) -> Option<Self> {
        let (feature, text) = match text.strip_prefix(USES) {
            Some(rest) => {
                let mut words = rest.splitn(3, ' ');
                (Some((words.next()?.to_owned(), words.next()?.to_owned())), words.next()?)
            }
            None => (None, text),
        };
        let mut words = text.splitn(6, ' ');
        let (version, oldest_program) = (words.next()?.parse().ok()?, words.next()?.to_owned());
        let owner = match words.next() {
            Some(available) => Some(SchemaOwner {
                is_available: available.parse().ok()?,
                is_superuser: words.next()?.parse().ok()?,
                is_caller: words.next()?.parse().ok()?,
                name: words.next()?.to_owned(),
            }),
            None => None,
        };
        Some(Self { part, version, oldest_program, feature, owner })
    }

    /// Returns why this program must not use the part: it is [too new](Self::too_new), or [too old](Self::too_old).
    /// A part that is not installed is no reason, since most parts are optional.
    #[must_use]
    pub fn refusal(&self) -> Option<Fault> {
        self.too_new().or_else(|| self.too_old())
    }

    /// Returns a fault if the part lacks a migration of this program, and with it the fixes of that migration.
    #[must_use]
    pub fn too_old(&self) -> Option<Fault> {
        self.is_older().then(|| {
            let Self { part, version, .. } = self;
            let what = format!(
                "part {} of schema waljet has version {version}, but waljet {PROGRAM} needs version {}",
                part.name,
                part.latest()
            );
            let owner = self.owner().unwrap_or_default();
            Fault::new(SCHEMA_OLDER, what).hint(hint!("as role {owner} or as a superuser: {}", Init))
        })
    }

    /// Returns a fault if the part names a newer program, or if the database uses a feature of a newer program. A newer
    /// version alone is no fault, because the previous release keeps running during an upgrade.
    #[must_use]
    pub fn too_new(&self) -> Option<Fault> {
        let Self { part, version, oldest_program, .. } = self;
        if let Some((feature, release)) =
            self.feature.as_ref().filter(|(_, release)| numbers(release) > numbers(PROGRAM))
        {
            let what = format!(
                "part {} of schema waljet uses the feature {feature}, which needs waljet {release} or later; this is {PROGRAM}",
                part.name
            );
            return Some(
                Fault::new(SCHEMA_NEWER, what).hint(format!("use waljet {release} or later with this database")),
            );
        }
        (numbers(oldest_program) > numbers(PROGRAM)).then(|| {
            let what = format!(
                "part {} of schema waljet has version {version}, which needs waljet {oldest_program} or later; this is \
                 {PROGRAM}",
                part.name
            );
            Fault::new(SCHEMA_NEWER, what).hint(format!("use waljet {oldest_program} or later with this database"))
        })
    }

    /// Returns whether the part is installed, and this program has migrations for it.
    #[must_use]
    pub fn is_older(&self) -> bool {
        (1..self.part.latest()).contains(&self.version)
    }

    /// Returns the owner of the part, or of the schema if the part is not installed.
    #[must_use]
    pub fn owner(&self) -> Option<&str> {
        self.owner.as_ref().map(|owner| &*owner.name)
    }

    /// Returns `sql` with the statements that let it run as the [owner](Self::owner). They must be one transaction.
    /// New tables get no default privileges.
    ///
    /// A role that cannot act as the owner creates objects as itself. `None` if these include a function that runs with
    /// its privileges: the owner of the schema could replace a table, and so make that function run any code.
    #[must_use]
    pub fn script(&self, sql: &str) -> Option<String> {
        let path = "SET LOCAL search_path = pg_catalog, pg_temp;";
        let sql = private_statement(OWN_RELATIONS, sql);
        let Some(owner) = &self.owner else { return Some(format!("{path}\n{sql}")) };
        let sql = sql.replace(CREATE_SCHEMA, "");
        // Code of an unprivileged owner could gain the caller's privileges with `RESET ROLE`, so confine it.
        if owner.is_available && !owner.is_superuser && !owner.is_caller {
            return Some(format!("{path}\n{}", confined(&owner.name, &format!("EXECUTE {};", dollar_quoted(&sql)))));
        }
        if owner.is_available {
            return Some(format!("{path} SET LOCAL ROLE {};\n{sql}", owner.name));
        }
        // Of the relay's `SECURITY DEFINER` functions, one checks the owners itself. The other exists only with polling,
        // which uses the tables in that schema anyway.
        let lends_privileges = sql.contains("SECURITY DEFINER") && self.part.name != RELAY.name;
        (owner.is_superuser || !lends_privileges).then(|| format!("{path}\n{sql}"))
    }

    /// Returns the script that leads to the latest version. `None` if only the owner may run it.
    #[must_use]
    pub fn upgrade(&self) -> Option<String> {
        self.migration_script(&(self.preparation().unwrap_or_default() + &self.part.since(self.version)))
    }

    /// Returns the script that has to run before the first [`next_migration`](Self::next_migration), if there is one.
    #[must_use]
    pub fn before_migrations(&self) -> Option<String> {
        self.migration_script(&self.preparation()?)
    }

    /// Like [`upgrade`](Self::upgrade), but only up to the next version. A migration may give the objects to another
    /// owner, as whom the next one has to run.
    #[must_use]
    pub fn next_migration(&self) -> Option<String> {
        self.migration_script(self.part.migration_after(self.version)?)
    }

    /// Returns the statements that precede an upgrade from the installed version, if it needs any.
    fn preparation(&self) -> Option<String> {
        if self.part.name == RELAY.name && self.version == 1 {
            return Some(COMPLETE_FIRST_RELAY.to_owned());
        }
        let (versions, statements) = self.part.upgrade_locks()?;
        versions.contains(&self.version).then_some(statements)
    }

    /// Like `script`, but only a role that can act as the owner may change an installed part.
    fn migration_script(&self, sql: &str) -> Option<String> {
        let may_change = self.version == 0 || self.owner.as_ref().is_some_and(|owner| owner.is_available);
        self.script(sql).filter(|_| may_change)
    }
}

/// Returns the three numbers of a program's version, without a suffix such as `-rc.1`.
fn numbers(version: &str) -> [u64; 3] {
    let mut numbers = version.split(['.', '-', '+']).map(|number| number.parse().unwrap_or_default());
    std::array::from_fn(|_| numbers.next().unwrap_or_default())
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use super::*;
    use crate::INBOX;

    fn state(text: &str) -> State {
        State::read(INBOX, text).unwrap()
    }

    #[test]
    fn only_a_program_older_than_the_named_one_refuses() {
        assert!(state("99 0.1.0 true true true postgres").refusal().is_none());
        assert_eq!(state("99 100.0.0 true true true postgres").refusal().unwrap().code, SCHEMA_NEWER);
        assert!(state("uses known 0.1.0 99 0.1.0 true true true postgres").refusal().is_none());
        assert_eq!(state("uses new 100.0.0 99 0.1.0 true true true postgres").refusal().unwrap().code, SCHEMA_NEWER);
        assert!(numbers("0.10.0") > numbers("0.9.1") && numbers("1.0.0-rc.1") == numbers("1.0"));
    }

    #[test]
    fn an_installed_part_needs_the_version_of_this_program() {
        let code = |version: usize| state(&format!("{version} 0.1.0 true true true app")).refusal().map(|f| f.code);
        assert_eq!([code(0), code(INBOX.latest())], [None, None]);
        assert!((1..INBOX.latest()).all(|version| code(version) == Some(SCHEMA_OLDER)));
    }

    #[test]
    fn objects_are_created_as_the_owner_or_lend_it_no_privileges() {
        assert!(state("0 0").upgrade().unwrap().contains(CREATE_SCHEMA));
        let script = state("0 0 true false false \"my app\"").upgrade().unwrap();
        assert!(script.contains("as_owner OWNER TO \"my app\";") && !script.contains(CREATE_SCHEMA));
        assert!(!state("0 0 true false true app").upgrade().unwrap().contains("as_owner"));
        assert!(state("0 0 false false false app").upgrade().is_none());
        assert!(state("0 0 false true false postgres").upgrade().is_some());
        assert!(state("1 0 false true false postgres").upgrade().is_none());
    }
}
