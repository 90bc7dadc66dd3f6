//! Translates an application's `DATABASE_URL` into a libpq URL. Each ORM and driver has its own URL dialect.

use std::path::Path;
use std::process::Command;

use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use waljet_fault::Fault;
use waljet_job::halt;
use waljet_postgres::{ConnectOptions, Conninfo};

use crate::error::CONFIG_VALUE;

/// The name of the environment variable that holds the application's database URL.
pub const DATABASE_URL: &str = "DATABASE_URL";

/// The schemes that mean PostgreSQL. JDBC puts `jdbc:` before them, and SQLAlchemy puts `+driver` after them.
const SCHEMES: [&str; 5] = ["postgres", "postgresql", "postgis", "pgsql", "psql"];
/// An unknown option with one of these prefixes is rejected: ignoring it could weaken security or select another
/// server.
const NEVER_IGNORED_PREFIXES: [&str; 4] = ["ssl", "gss", "require", "service"];
/// The socket directories of common PostgreSQL builds.
const SOCKET_DIRECTORIES: [&str; 2] = ["/var/run/postgresql", "/tmp"];

/// A URL that `postgres.url` accepts.
#[allow(missing_debug_implementations, reason = "it can have a password")]
pub struct DatabaseUrl {
    /// The URL.
    pub text: String,
    /// The names of the options that were left out, because they are for another client.
    pub ignored: Vec<String>,
}

impl DatabaseUrl {
    /// Translates an application's URL. `has_user` says whether waljet's own configuration specifies the role.
    ///
    /// # Errors
    ///
    /// The URL is for a database other than PostgreSQL.
    pub fn of_project(url: &str, has_user: bool) -> Result<Self, Fault> {
        // Supply a default only if the `PG*` variable is unset: the configuration applies those variables later.
        let default = |option: &str, others: &Conninfo| match option {
            "user" if exported("PGUSER").is_none() && !has_user => local_user(),
            "host" if exported("PGHOST").is_none() && others.get("hostaddr").is_none() => {
                let port = others.get("port").map(str::to_owned).or_else(|| exported("PGPORT"));
                Some(local_host(port.as_deref().unwrap_or("5432")).to_owned())
            }
            _ => None,
        };
        Self::translate(url, default)
    }

    /// Translates a URL. Unparsable text is left unchanged, so that validation can report it without its password.
    ///
    /// `default` gets the name of the option `user` or `host` if the URL lacks it, and the options that the URL has.
    fn translate(url: &str, default: impl Fn(&str, &Conninfo) -> Option<String>) -> Result<Self, Fault> {
        // `docker run --env-file` keeps quotes, and a shell keeps Windows line endings.
        let url = url.trim();
        let url = ['"', '\''].iter().find_map(|quote| url.strip_prefix(*quote)?.strip_suffix(*quote)).unwrap_or(url);
        let Some(rest) = after_scheme(url)? else { return Ok(Self { text: url.to_owned(), ignored: Vec::new() }) };
        let text = format!("postgres://{rest}");
        let Ok(given) = Conninfo::parse(&text) else { return Ok(Self { text, ignored: Vec::new() }) };

        let (address, query) = split_at_query(rest);
        let (mut options, ignored) = libpq_options(query, &given, url.starts_with("jdbc:"));
        for name in ["user", "host"].into_iter().filter(|name| given.get(name).is_none()) {
            let encoded = |value: String| format!("{name}={}", utf8_percent_encode(&value, NON_ALPHANUMERIC));
            options.extend(default(name, &given).map(encoded));
        }
        let separator = if options.is_empty() { "" } else { "?" };
        Ok(Self { text: format!("postgres://{address}{separator}{}", options.join("&")), ignored })
    }
}

/// Returns an environment variable, unless it is empty.
#[must_use]
pub fn exported(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Returns what follows `://`, or `None` if the text is not a URL.
fn after_scheme(url: &str) -> Result<Option<&str>, Fault> {
    let is_scheme = |scheme: &str| scheme.chars().all(|c| c.is_ascii_alphanumeric() || "+:_-".contains(c));
    let Some((scheme, rest)) = url.split_once("://").filter(|(scheme, _)| is_scheme(scheme)) else { return Ok(None) };
    let name = scheme.trim_start_matches("jdbc:").split('+').next().unwrap_or_default();
    if SCHEMES.iter().any(|known| known.eq_ignore_ascii_case(name)) {
        return Ok(Some(rest));
    }
    Err(halt(CONFIG_VALUE, format!("DATABASE_URL begins with {scheme}://, expected postgres://"))
        .hint("point it at a PostgreSQL server: export DATABASE_URL=postgres://USER:PASSWORD@localhost/DATABASE"))
}

/// Splits a URL into address and query. As in libpq, a `?` in the password does not start the query.
fn split_at_query(rest: &str) -> (&str, &str) {
    let login_end = rest.find(['@', '/']).filter(|at| rest[*at..].starts_with('@')).unwrap_or(0);
    rest[login_end..].find('?').map_or((rest, ""), |at| (&rest[..login_end + at], &rest[login_end + at + 1..]))
}

/// Returns the libpq options as `name=value` (the last occurrence of a name wins), and the names of ignored options.
fn libpq_options(query: &str, given: &Conninfo, is_jdbc: bool) -> (Vec<String>, Vec<String>) {
    let (mut options, mut ignored) = (Vec::new(), Vec::new());
    let mode = |value: &str| format!("sslmode={}", ssl_mode(value));
    for (name, value) in query.split('&').filter_map(|option| option.split_once('=')) {
        match &*percent_decode_str(name).decode_utf8_lossy() {
            // JDBC, node-postgres and asyncpg have this option. It is put first, so that `sslmode` overrides it.
            "ssl" if is_jdbc && value.eq_ignore_ascii_case("true") => options.insert(0, mode("verify-full")),
            "ssl" => options.insert(0, mode(value)),
            "sslmode" => options.push(mode(value)),
            // JDBC's name for this option.
            "channelBinding" => options.push(format!("channel_binding={value}")),
            // Prisma's option. `strict` is translated after the loop, and the other value needs nothing.
            "sslaccept" if ["strict", "accept_invalid_certs"].contains(&value) => {}
            // Without `sslkey`, this is not a client certificate, but Prisma's name for the CA certificate.
            "sslcert" if given.get("sslkey").is_none() => options.push(format!("sslrootcert={value}")),
            // An `@` suggests that the option is really part of a password. Keep it, so that validation reports it.
            other if is_for_another_client(other) && !value.contains('@') => ignored.push(other.to_owned()),
            _ => options.push(format!("{name}={value}")),
        }
    }
    if given.get("sslaccept") == Some("strict") && given.get("sslmode") != Some("disable") {
        options.push(mode("verify-full"));
    }
    (options, ignored)
}

/// Translates the values that other clients have for `sslmode`.
pub(crate) fn ssl_mode(value: &str) -> &str {
    match value.to_ascii_lowercase().as_str() {
        "true" | "1" | "no-verify" => "require",
        "false" | "0" => "disable",
        _ => value,
    }
}

fn is_for_another_client(option: &str) -> bool {
    !ConnectOptions::knows(option)
        && !NEVER_IGNORED_PREFIXES.iter().any(|start| option.to_ascii_lowercase().starts_with(start))
}

/// Returns the name of the user who runs this process, which is the default role for a URL without one.
fn local_user() -> Option<String> {
    // Containers often have no `USER` variable, and the statically linked binary cannot ask the C library.
    let name_from_id_command = || String::from_utf8(Command::new("/usr/bin/id").arg("-un").output().ok()?.stdout).ok();
    let name = std::env::var("USER").ok().filter(|name| !name.is_empty()).or_else(name_from_id_command)?;
    Some(name.trim().to_owned()).filter(|name| !name.is_empty())
}

/// Returns the default host for a URL without one: the directory that has the server's socket, or else `localhost`.
fn local_host(port: &str) -> &'static str {
    let has_socket = |directory: &&str| Path::new(directory).join(format!(".s.PGSQL.{port}")).exists();
    SOCKET_DIRECTORIES.into_iter().find(has_socket).unwrap_or("localhost")
}

#[cfg(test)]
mod tests {
    use waljet_postgres::SslMode;

    use super::*;

    fn translated(url: &str) -> DatabaseUrl {
        DatabaseUrl::translate(url, |name, _| Some(format!("my {name}"))).unwrap()
    }

    fn options(url: &str) -> Result<ConnectOptions, String> {
        ConnectOptions::parse(&translated(url).text).map_err(|fault| fault.summary())
    }

    #[test]
    fn the_dialects_name_the_same_database() {
        for url in [
            "postgresql://u:p?w@h:5/d?schema=public&connection_limit=5&pool_timeout=10&pgbouncer=true",
            "postgresql+asyncpg://u@h:5/d?prepared_statement_cache_size=0",
            "postgis://u@h:5/d",
            "jdbc:postgresql://h:5/d?user=u&currentSchema=a",
            " \"postgres://u@h:5/d?pool_max_conns=3\"\r",
            "host=h port=5 user=u dbname=d password=a://b",
        ] {
            assert_eq!(options(url).unwrap().describe(), "u@h:5/d", "{url}");
        }
        let url = translated("postgres://u:p?w=1@h/d?schema=a&options=-c%20a%3Db&pool_timeout=1");
        assert_eq!(url.text, "postgres://u:p?w=1@h/d?options=-c%20a%3Db");
        assert_eq!(url.ignored, ["schema", "pool_timeout"]);
    }

    #[test]
    fn a_missing_user_or_host_is_added() {
        assert_eq!(options("postgres://h/d").unwrap().describe(), "my user@h:5432/d");
        assert_eq!(options("postgres://u@:5/d?schema=a").unwrap().describe(), "u@my host:5/d");
    }

    #[test]
    fn the_options_for_tls_keep_their_meaning() {
        for (query, mode) in [
            ("sslmode=no-verify", SslMode::Require),
            ("ssl=1", SslMode::Require),
            ("ssl=false", SslMode::Disable),
            ("ssl=verify-full", SslMode::VerifyFull),
            ("sslmode=verify-ca&ssl=true&uselibpqcompat=true", SslMode::VerifyCa),
            ("sslaccept=strict&sslmode=require", SslMode::VerifyFull),
            ("sslaccept=accept_invalid_certs", SslMode::Prefer),
        ] {
            assert_eq!(options(&format!("postgres://u@h/d?{query}")).unwrap().ssl_mode, mode, "{query}");
        }
        for (query, mode) in [("ssl=true", SslMode::VerifyFull), ("sslmode=require&ssl=true", SslMode::Require)] {
            assert_eq!(options(&format!("jdbc:postgresql://h/d?{query}")).unwrap().ssl_mode, mode, "{query}");
        }
        assert_eq!(options("postgres://u@h/d?sslcert=ca.pem").unwrap().ssl_root_cert, Some("ca.pem".into()));
    }

    #[test]
    fn what_would_lead_elsewhere_or_weaken_tls_is_refused() {
        for url in ["postgres://u@h/d?sslmod=require", "postgres://u@h/d?SSLMode=require", "postgres://u:1/a?b=c@h/d"] {
            assert!(options(url).unwrap_err().contains("is not known"), "{url}");
        }
        for url in ["mysql://u:hunter2@h/d", "prisma+postgres://h/?api_key=hunter2", "sqlite:///hunter2.db"] {
            let error = DatabaseUrl::translate(url, |_, _| None).err().unwrap().summary();
            assert!(error.contains("expected postgres://") && !error.contains("hunter2"), "{error}");
        }
    }
}
