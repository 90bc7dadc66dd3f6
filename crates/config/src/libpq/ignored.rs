//! Warns about security settings in the environment that other PostgreSQL clients enforce but waljet does not.
//!
//! They cause only warnings, because the variables may be intended for another program or another role.

use crate::Config;
use crate::database_url::exported;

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
    #[must_use]
    pub fn ignored_protections() -> Vec<(String, String)> {
        let mut ignored = Vec::new();
        for (name, required_value, alternative) in VARIABLES {
            let Some(value) = exported(name) else { continue };
            if required_value.is_none_or(|required| required.eq_ignore_ascii_case(&value)) {
                let message = format!("{name} is set, but waljet ignores this variable");
                ignored.push((message, format!("{alternative}; then unset {name} for waljet")));
            }
        }
        ignored
    }
}
