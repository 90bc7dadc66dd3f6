//! Warns about security settings in the environment that other PostgreSQL clients enforce but waljet does not.
//!
//! They cause only warnings, because the variables may be intended for another program or another role.

use super::of_database_url;
use crate::database_url::{DATABASE_URL, exported};
use crate::{Address, Config};

const REQUIRE_BINDING: &str = "set postgres.channel_binding = \"require\", which allows only SCRAM over TLS";
const REQUIRE_TLS: &str = "set postgres.sslmode = \"verify-full\"";
const REPLACE_AUTHORITY: &str = "if a certificate was revoked, switch to a new CA in postgres.sslrootcert";

/// Each libpq variable, the value that makes it a requirement (`None` for any value), and the closest alternative.
const VARIABLES: [(&str, Option<&str>, &str); 8] = [
    ("PGREQUIREAUTH", None, REQUIRE_BINDING),
    ("PGREQUIRESSL", Some("1"), REQUIRE_TLS),
    ("PGGSSENCMODE", Some("require"), REQUIRE_TLS),
    ("PGSSLCERTMODE", Some("require"), "require the client's certificate in pg_hba.conf"),
    ("PGSSLCRL", None, REPLACE_AUTHORITY),
    ("PGSSLCRLDIR", None, REPLACE_AUTHORITY),
    ("PGSSLMINPROTOCOLVERSION", Some("TLSv1.3"), "set ssl_min_protocol_version on the server"),
    ("PGREQUIREPEER", None, "use a socket in a directory that only the server can write to"),
];

impl Config {
    /// Returns a message and a hint for each connection security setting in the environment that waljet ignores.
    pub fn ignored_protections(&self) -> Vec<(String, String)> {
        let mut ignored = Vec::new();
        for (name, required_value, alternative) in VARIABLES {
            let Some(value) = exported(name) else { continue };
            if required_value.is_none_or(|required| required.eq_ignore_ascii_case(&value)) {
                let message = format!("{name} is set, but waljet ignores this variable");
                ignored.push((message, format!("{alternative}; then unset {name} for waljet")));
            }
        }
        // The options of `DATABASE_URL` matter only if it points to the server that is in use.
        let is_used = of_database_url().is_some_and(|url| Address::of(&url).servers == self.servers.database.servers);
        let Some(url) = exported(DATABASE_URL).filter(|_| is_used) else { return ignored };
        let has_option = |start: &str| url.split(['?', '&']).any(|part| part.starts_with(start));
        let connect = &self.relay.source.connect;
        if has_option("channelBinding=require") && !connect.requires_channel_binding() {
            let message = "DATABASE_URL has channelBinding=require, but waljet ignores this option";
            ignored.push((message.to_owned(), REQUIRE_BINDING.to_owned()));
        }
        ignored
    }
}
