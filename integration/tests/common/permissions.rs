//! A NATS server whose user has limited permissions.

use anyhow::Result;
use waljet_testbed::{Pair, Rig};

/// The server's users: the tests are the one without credentials.
pub(crate) fn users(permissions: &str) -> String {
    format!(
        "authorization {{ users: [
            {{ user: tests, password: tests }}
            {{ user: relay, password: \"right-secret\", permissions: {{ {permissions} }} }}
        ] }}
        no_auth_user: tests"
    )
}

pub(crate) async fn with_user_on(pair: &Pair, permissions: &str) -> Result<Rig> {
    let mut options = waljet_integration::options(pair)?;
    options.nats.extra = users(permissions);
    let mut rig = Rig::start(options).await?;
    // Create the stream and everything else as a user who has the permissions.
    rig.init().await?;
    rig.set("nats.user", "relay")?;
    rig.set("nats.password", "right-secret")?;
    Ok(rig)
}
