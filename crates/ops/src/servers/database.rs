//! Chooses between the databases of `DATABASE_URL` and of `PGHOST`, when a command starts with both variables set.
//!
//! Release 0.4.0 preferred `PGHOST`; later ones prefer `DATABASE_URL`. If the old rule leads to an existing
//! installation, the command keeps using that one, and warns.

use waljet_config::database_url::DATABASE_URL;
use waljet_config::{Config, LegacyServerRules, has_pghost_beside_url};
use waljet_fault::{Action, Fault};
use waljet_job::Failure;
use waljet_postgres::error::DATABASE_MISSING;
use waljet_postgres::presence::{self, Presence};

use super::{CandidateServers, Choice, Load, ServerAccess};

const CHOOSE_DATABASE_HINT: &str =
    "for the database of DATABASE_URL, unset PGHOST; or set WALJET_POSTGRES__URL to the one that you mean";

/// Sets the database in `choice` (the command's configuration), and returns a warning if it is that of the old rule.
pub(super) async fn settle(
    choice: &mut Choice,
    access: ServerAccess,
    load: Load<'_>,
) -> Result<Option<String>, Failure> {
    if !has_pghost_beside_url() {
        return Ok(None);
    }
    // Load the configuration twice: `named` follows `DATABASE_URL`, and `earlier` follows the rule of release 0.4.0.
    let [named, earlier] =
        [false, true].map(|database| choice.with(LegacyServerRules { database, ..choice.inputs.kept }, load));
    // If the old rule gives no valid configuration, release 0.4.0 cannot have run with these variables.
    let Ok(earlier) = earlier else { return Ok(None) };
    let old = &earlier.config;
    let old_login = &old.relay.source.connect;
    // `None` if `DATABASE_URL` gives no valid configuration.
    let new = named.as_ref().ok().map(|named| &named.config);
    let new_login = new.map(|new| &new.relay.source.connect);
    // There is nothing to decide if both rules give the same login, and TLS is not weaker. The role and the address
    // must match: another role may lack privileges, and `waljet serve` treats another address as a sign of a copy.
    if new_login.is_some_and(|login| login.describe() == old_login.describe() && login.ssl_mode >= old_login.ssl_mode) {
        return Ok(None);
    }
    let name = new_login.map_or_else(|| "no usable database".to_owned(), ToString::to_string);
    let both = format!("{DATABASE_URL} names {name}, but PGHOST and the other variables of libpq name {old_login}");
    let candidates = CandidateServers { both, earlier: old_login.describe(), hint: CHOOSE_DATABASE_HINT };
    let warning = match compare(old, new).await.map_err(|fault| candidates.undecided(fault))? {
        Earlier::Unused => None,
        // It is the same database, so even a command that deletes something may go ahead.
        Earlier::OtherLogin => Some(candidates.keep(ServerAccess::Writes)?),
        Earlier::OtherDatabase => Some(candidates.keep(access)?),
    };
    *choice = if warning.is_some() { earlier } else { named? };
    Ok(warning)
}

/// What the connection settings of release 0.4.0 lead to.
enum Earlier {
    /// No installation of that release.
    Unused,
    /// An installation in the database of `DATABASE_URL`.
    OtherLogin,
    /// An installation elsewhere.
    OtherDatabase,
}

/// Looks for an installation with the `old` settings, and finds out whether the `new` ones lead to the same one.
async fn compare(old: &Config, new: Option<&Config>) -> Result<Earlier, Fault> {
    let on_same_server = new.filter(|new| new.servers.database.servers == old.servers.database.servers);
    let found = match (installation(old, old).await, on_same_server) {
        // The old login was rejected, often because the variables lack a password for which psql would prompt. If both
        // databases are on one server, use the new login to look into the old database.
        (Err(fault), Some(new)) if fault.action != Action::Retry => {
            if new.servers.database == old.servers.database {
                None
            } else {
                installation(old, new).await.map_err(|_| fault)?
            }
        }
        (found, _) => found?,
    };
    let Some(found) = found else { return Ok(Earlier::Unused) };
    let Some(new) = new else { return Ok(Earlier::OtherDatabase) };
    match installation(new, new).await {
        // Both lead to the same installation. Keep the old login, unless `waljet init` has recorded that the
        // installation was set up with `DATABASE_URL`.
        Ok(Some(named)) if named.identity == found.identity => {
            Ok(if found.follows_database_url { Earlier::Unused } else { Earlier::OtherLogin })
        }
        // The installation was set up with `DATABASE_URL`, so a failure of that URL is no reason to use the old login.
        Err(fault) if found.follows_database_url => Err(fault),
        _ => Ok(Earlier::OtherDatabase),
    }
}

/// Looks for an installation in the database of `config`, with the server and the role of `login`.
async fn installation(config: &Config, login: &Config) -> Result<Option<Presence>, Fault> {
    let source = &config.relay.source;
    match presence::read(&login.relay.source.connect.with_dbname(source.connect.dbname()), &source.slot).await {
        Err(fault) if fault.code == DATABASE_MISSING => Ok(None),
        found => Ok(Some(found?).filter(|found| found.has_relay || found.has_readers)),
    }
}
