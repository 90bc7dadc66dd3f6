//! The fault for an outdated part of the schema for consumers or webhooks, with the command that upgrades that part.
//!
//! A plain `waljet init` is the wrong advice here. It does not reach a consumer's separate database, and it would
//! create an outbox and a slot in a database that only consumes events.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use waljet_fault::hint::command;
use waljet_fault::{Fault, hint, shell_option};
use waljet_schema::{CONSUMERS, INBOX, State, WEBHOOKS};

use crate::connect::options::{ConnectOptions, Endpoint, SslMode};

/// The characters that are percent-encoded in a part of a URL.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');

/// Like [`State::too_old`], for a part in the database of `options`.
pub(crate) fn too_old(state: &State, options: &ConnectOptions) -> Option<Fault> {
    let fault = state.too_old()?;
    if ![INBOX.name, CONSUMERS.name, WEBHOOKS.name].contains(&state.part.name) {
        return Some(fault);
    }
    let owner = state.owner().unwrap_or_default();
    let init = if state.part.name == WEBHOOKS.name {
        "init --deliver".to_owned()
    } else if options.is_default_database {
        "init --consumer".to_owned()
    } else {
        // Prefer the connected role, because the owner may be a group that cannot log in.
        let role = if state.upgrade().is_some() { options.user().to_owned() } else { unquoted(owner) };
        format!("init --consumer {}", shell_option("--database", &url(options, &role)))
    };
    let message = format!("in database {}/{}, {}", options.addresses(), options.dbname(), fault.message);
    Some(Fault { message, ..fault }.hint(hint!("to upgrade the schema, run as role {owner}: {}", command(init))))
}

/// Reverses `quote_ident`.
fn unquoted(identifier: &str) -> String {
    let inner = identifier.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
    inner.map_or_else(|| identifier.to_owned(), |inner| inner.replace("\"\"", "\""))
}

/// Returns the database's URL for a role. It has no password, which `PGPASSWORD` or the password file supplies, and it
/// verifies the server as strictly as `options` do.
fn url(options: &ConnectOptions, role: &str) -> String {
    let encoded = |text: &str| utf8_percent_encode(text, RESERVED).to_string();
    let address = |endpoint: &Endpoint| match endpoint {
        Endpoint::Tcp { .. } => endpoint.to_string(),
        Endpoint::Unix { directory, port } => format!("{}:{port}", encoded(&directory.to_string_lossy())),
    };
    let addresses: Vec<_> = options.hosts.iter().map(address).collect();
    let url = format!("postgres://{}@{}/{}", encoded(role), addresses.join(","), encoded(options.dbname()));
    let mode = match options.ssl_mode {
        SslMode::Disable | SslMode::Allow | SslMode::Prefer => return url,
        SslMode::Require => "require",
        SslMode::VerifyCa => "verify-ca",
        SslMode::VerifyFull => "verify-full",
    };
    let root = options.ssl_root_cert.as_ref().map(|file| format!("&sslrootcert={}", encoded(&file.to_string_lossy())));
    format!("{url}?sslmode={mode}{}", root.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_url_leads_to_the_same_database_without_the_password() {
        for given in [
            "postgres://app:secret@one:5433,[::1]/my%20shop?sslmode=verify-full&sslrootcert=/etc/a%26b.pem",
            "host=/run/postgresql user=app password=secret dbname=a/b",
        ] {
            let given = ConnectOptions::parse(given).unwrap();
            let printed = ConnectOptions::parse(&url(&given, &unquoted(r#""The ""owner""@x""#))).unwrap();
            assert_eq!((printed.user(), printed.password.as_deref()), (r#"The "owner"@x"#, None));
            assert_eq!((&printed.hosts, printed.dbname()), (&given.hosts, given.dbname()));
            assert_eq!((printed.ssl_mode, printed.ssl_root_cert), (given.ssl_mode, given.ssl_root_cert));
        }
    }
}
