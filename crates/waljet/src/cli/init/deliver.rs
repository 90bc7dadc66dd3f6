//! `waljet init --deliver`: the tables of webhooks. `waljet init` creates them, too, if the configuration has webhooks.

use waljet_deliver::Targets;
use waljet_postgres::{
    DELIVER_SQL, Grantee, RoleKind, deliverer_grants, init_deliver, ownership_warning, target_grants,
};

use super::roles::{Roles, grant_missing, statements};
use crate::render::note;
use waljet_config::Config;
use waljet_job::Failure;

fn grantees(roles: &Roles) -> Vec<Grantee<'_>> {
    let wanted = [(&roles.grant_to, deliverer_grants()), (&roles.producer, target_grants())];
    wanted
        .into_iter()
        .filter_map(|(role, grants)| Some(Grantee { role: role.as_deref()?, kind: RoleKind::Service, grants }))
        .collect()
}

/// Returns the statements.
pub(super) fn sql(config: &Config, roles: &Roles) -> String {
    let grants: String =
        grantees(roles).iter().map(|grantee| statements(grantee, config.source.connect.dbname())).collect();
    format!("{DELIVER_SQL}\n{grants}")
}

/// Creates what is missing.
pub(super) async fn create(config: &Config, roles: &Roles) -> Result<(), Failure> {
    let (connect, grantees) = (&config.source.connect, grantees(roles));
    let done = init_deliver(connect, &grantees).await?;
    super::print_outcome(&done)?;
    for grantee in &grantees {
        grant_missing(connect, grantee).await?;
    }
    if let Some(role) = &roles.producer
        && let Some(warning) = ownership_warning(connect, role).await?
    {
        note(&warning);
    }
    Ok(Targets::new(connect).register(&config.deliver.options).await?)
}
