//! Chooses between the databases of `DATABASE_URL` and of `PGHOST`, when a command starts with both variables set.
//!
//! Release 0.4.0 preferred `PGHOST`; later ones prefer `DATABASE_URL`. If the old rule leads to an existing
//! installation, the command keeps using that one, and warns.
//!
//! Throughout this file, `old` is the configuration under the rule of release 0.4.0, and `new` is the one that follows
//! `DATABASE_URL`. The `Earlier` enum and the `earlier` field also refer to the old rule.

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
    // Load the configuration once under each rule. `database: true` selects the old rule.
    let [new_choice, old_choice] =
        [false, true].map(|database| choice.with(LegacyServerRules { database, ..choice.inputs.kept }, load));
    // If the old rule gives no valid configuration, release 0.4.0 cannot have run with these variables.
    let Ok(old_choice) = old_choice else { return Ok(None) };
    let old = &old_choice.config;
    let old_login = &old.relay.source.connect;
    // `None` if `DATABASE_URL` gives no valid configuration.
    let new = new_choice.as_ref().ok().map(|loaded| &loaded.config);
    let new_login = new.map(|new| &new.relay.source.connect);
    // There is nothing to decide if both rules give the same login, and TLS is not weaker. The role and the address
    // must match: another role may lack privileges, and `waljet serve` treats another address as a sign of a copy.
    if new_login.is_some_and(|login| login.describe() == old_login.describe() && login.ssl_mode >= old_login.ssl_mode) {
        return Ok(None);
    }
    let new_name = new_login.map_or_else(|| "no usable database".to_owned(), ToString::to_string);
    let both = format!("{DATABASE_URL} names {new_name}, but PGHOST and the other variables of libpq name {old_login}");
    let candidates = CandidateServers { both, earlier: old_login.describe(), hint: CHOOSE_DATABASE_HINT };
    // `keep` returns the warning that the command stays with the old settings. For `ServerAccess::Deletes` it fails
    // instead, so that nothing is deleted in a database that the user may not have meant.
    let warning = match compare(old, new).await.map_err(|fault| candidates.undecided(fault))? {
        Earlier::Unused => None,
        // It is the same database, so pass `Writes`: even a command that deletes something may go ahead.
        Earlier::OtherLogin => Some(candidates.keep(ServerAccess::Writes)?),
        Earlier::OtherDatabase => Some(candidates.keep(access)?),
    };
    *choice = if warning.is_some() { old_choice } else { new_choice? };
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
    let old_installation = match (installation(old, old).await, on_same_server) {
        // The old login was rejected, often because the variables lack a password for which psql would prompt. If both
        // databases are on one server, use the new login to look into the old database.
        (Err(fault), Some(new)) if fault.action != Action::Retry => {
            if new.servers.database == old.servers.database {
                // Both name the same database, so the old settings offer only a login that does not work.
                None
            } else {
                // If this fails too, report the failure of the old login.
                installation(old, new).await.map_err(|_| fault)?
            }
        }
        // Any other failure leaves the question open, so the caller reports it.
        (result, _) => result?,
    };
    let Some(old_installation) = old_installation else { return Ok(Earlier::Unused) };
    // The old settings lead to an installation. Without a valid new configuration, it is the only choice.
    let Some(new) = new else { return Ok(Earlier::OtherDatabase) };
    match installation(new, new).await {
        // Both lead to the same installation. Keep the old login, unless `waljet init` has recorded that the
        // installation was set up with `DATABASE_URL`.
        Ok(Some(new_installation)) if new_installation.identity == old_installation.identity => {
            Ok(if old_installation.follows_database_url { Earlier::Unused } else { Earlier::OtherLogin })
        }
        // The installation was set up with `DATABASE_URL`, so a failure of that URL is no reason to use the old login.
        Err(fault) if old_installation.follows_database_url => Err(fault),
        // The new settings lead to another installation or to none, or they fail. Stay with the old installation.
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
