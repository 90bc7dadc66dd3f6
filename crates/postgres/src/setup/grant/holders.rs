//! Finds out, for `waljet check`, which role has the privileges that a component needs.
//!
//! The dispatcher (for workers) and the deliverer (for webhooks) may run under roles of their own. So it is not always
//! a problem if the connected role lacks their privileges: the check passes if another login role holds all of them.

use futures_util::future::BoxFuture;
use waljet_fault::{Check, Fault, Hint, hint};

use super::{Grant, GrantObject, OWN_SCHEMA};
use crate::connect::control_connection::ControlConnection;
use crate::connect::options::ConnectOptions;
use crate::connect::row::{flag, text};
use crate::error::PRIVILEGE;

/// Whether the connected role is the one that runs a component, such as the dispatcher.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Duty {
    /// The connected role runs the component, so it must have the privileges.
    Certain,
    /// The component may run as a separate role.
    Unknown,
}

/// The roles that hold a set of grants. An object that is not installed needs no grant.
#[derive(Debug)]
pub struct Holders {
    /// Whether all tables named in the grants exist.
    pub is_installed: bool,
    /// The first grant that the connected role lacks.
    pub lacking: Option<Grant>,
    /// The other roles that hold all grants and can log in. Superusers and the owner of schema `waljet` are left out:
    /// they always have the privileges, so they say nothing about who runs the component.
    pub others: Vec<String>,
}

impl Holders {
    /// Reads the catalog.
    ///
    /// # Errors
    ///
    /// Any fault of the connection.
    pub fn of<'a>(connect: &'a ConnectOptions, grants: &'a [Grant]) -> BoxFuture<'a, Result<Self, Fault>> {
        Box::pin(async move { Self::read(&ControlConnection::connect(connect).await?, grants).await })
    }

    pub(crate) async fn read(control: &ControlConnection, grants: &[Grant]) -> Result<Self, Fault> {
        let mut lacking = None;
        for grant in grants {
            lacking = grant.without(control, |privilege| grant.is_met("current_user", privilege)).await?;
            if lacking.is_some() {
                break;
            }
        }
        let exists = |grant: &Grant| match &grant.object {
            GrantObject::Table(table) => Some(format!("{} IS NOT NULL", table.oid())),
            _ => None,
        };
        let sql = format!("SELECT {} AS is_installed", all(grants.iter().filter_map(exists)));
        let is_installed = flag(&control.row("look for the tables of a part", &sql).await?, "is_installed");
        let are_met =
            grants.iter().flat_map(|grant| grant.privileges.iter().map(|privilege| grant.is_met("rolname", privilege)));
        let sql = format!(
            "SELECT rolname FROM pg_roles r WHERE rolcanlogin AND NOT rolsuper AND rolname <> current_user AND {} \
             AND NOT EXISTS (SELECT FROM pg_namespace \
                 WHERE nspname = '{OWN_SCHEMA}' AND pg_has_role(r.oid, nspowner, 'USAGE')) ORDER BY 1",
            all(are_met)
        );
        let others = control.rows("look for the roles of a part", &sql).await?;
        Ok(Self { is_installed, lacking, others: others.iter().map(|row| text(row, "rolname").to_owned()).collect() })
    }

    /// Returns the finding for `waljet check` if `role` lacks a grant. `work` is what the component does, such as
    /// "deliver", and `init` is the command that grants the privileges to `role`. The command is not suggested if
    /// another role does the work.
    #[must_use]
    pub fn without_grant(&self, check: &str, role: &str, duty: Duty, work: &str, init: &Hint) -> Option<Check> {
        let what = format!("role {role:?} cannot {work}: it lacks {}", self.lacking.as_ref()?);
        let hint = hint!("as the owner of schema waljet: {}", init);
        Some(match (duty, self.others.first()) {
            (Duty::Certain, _) => Check::fault(check, Fault::new(PRIVILEGE, what).hint(hint)),
            (Duty::Unknown, Some(other)) => {
                Check::good(check, format!("role {other:?} may {work}, and {role:?} may not"))
            }
            (Duty::Unknown, None) => Check::warning(check, what, hint!("if this role should be able to, {}", hint)),
        })
    }
}

impl Grant {
    /// Returns the condition that a role has a privilege, or that its object does not exist. `role` is SQL.
    fn is_met(&self, role: &str, privilege: &str) -> String {
        format!("coalesce({}, true)", self.has(role, privilege))
    }
}

fn all(conditions: impl Iterator<Item = String>) -> String {
    conditions.chain(["true".to_owned()]).collect::<Vec<_>>().join(" AND ")
}
