//! The normalized address of a database, which two processes can compare without connecting to it.

use std::fmt;

use serde::{Deserialize, Serialize};
use waljet_postgres::Conninfo;

/// Common ways to refer to the local server. All are normalized to `localhost`.
const LOCAL_HOSTS: [&str; 5] = ["127.0.0.1", "::1", "/var/run/postgresql", "/run/postgresql", "/tmp"];

/// The address of a database, without credentials. It may be partial if it comes from libpq's environment variables.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq, Serialize)]
pub struct Address {
    /// The `host:port` of each server, separated by commas.
    pub servers: Option<String>,
    /// The name of the database.
    pub name: Option<String>,
}

impl Address {
    /// Returns the address that these options connect to. As in libpq, the database name defaults to the role name.
    pub(crate) fn of(options: &Conninfo) -> Self {
        let name = options.get("dbname").or(options.get("user")).map(str::to_owned);
        Self { name, ..Self::as_written(options) }
    }

    /// Returns the address as written in the options, without defaulting the database name to the role name.
    pub(crate) fn as_written(options: &Conninfo) -> Self {
        // As in libpq, a single port applies to all hosts.
        let ports = options.get("port").unwrap_or_default().split(',').cycle();
        let server = |(host, port): (&str, &str)| {
            let host = if LOCAL_HOSTS.contains(&host) { "localhost" } else { host };
            let host = if host.starts_with('/') { host.to_owned() } else { host.to_ascii_lowercase() };
            format!("{host}:{}", if port.is_empty() { "5432" } else { port })
        };
        let servers = options.get("hostaddr").or(options.get("host")).map(|hosts| {
            let mut all: Vec<String> = hosts.split(',').zip(ports).map(server).collect();
            all.sort();
            all.join(",")
        });
        Self { servers, name: options.get("dbname").map(str::to_owned) }
    }

    /// Returns whether a connection may have to try more than one server.
    #[must_use]
    pub fn has_several_servers(&self) -> bool {
        self.servers.as_ref().is_some_and(|servers| servers.contains(','))
    }

    /// Returns whether `other` matches every part of this address that is set. An unset part matches anything.
    pub(crate) fn fits(&self, other: &Self) -> bool {
        (self.servers.is_none() || self.servers == other.servers) && (self.name.is_none() || self.name == other.name)
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.servers.as_deref().unwrap_or_default(), self.name.as_deref().unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_login_and_the_spelling_do_not_count() {
        let of = |url: &str| Address::of(&Conninfo::parse(url).unwrap()).to_string();
        for url in
            ["postgres://a:b@LocalHost/shop?sslmode=require", "postgres://shop@127.0.0.1:5432", "host=/tmp user=shop"]
        {
            assert_eq!(of(url), "localhost:5432/shop", "{url}");
        }
        assert_eq!(of("postgres://u@b:1,a/d"), "a:5432,b:1/d");
        assert_eq!(of("host=/tmp/One port=7 dbname=d"), "/tmp/One:7/d");
    }
}
