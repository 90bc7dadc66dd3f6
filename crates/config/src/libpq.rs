//! Builds the PostgreSQL connection options, using libpq's option names.
//!
//! An option can come from `postgres.url`, from its own key such as `postgres.sslmode`, or from a libpq variable such
//! as `PGSSLMODE`. While the configuration is loaded, `apply_url_precedence`, `fill` and `keep_tls_of_database_url`
//! decide which of these wins, in that order, and record the result in `Effective` (the final value of every key).
//! `connect` then builds the options from it.
//!
//! The *origin* of a value is its source, such as the file or the environment. A greater origin has higher priority.

mod ignored;

use std::ffi::OsString;
use std::time::Duration;

use waljet_fault::Fault;
use waljet_job::halt;
use waljet_postgres::{ConnectOptions, Conninfo};

use super::address::Address;
use super::database_url::{DATABASE_URL, DatabaseUrl, exported, ssl_mode};
use super::key::Key;
use super::origin::ValueOrigin;
use super::resolve::Effective;
use super::value::{ConfigValue, RawValue};
use crate::error::CONFIG_VALUE;
use crate::secret::Printable;

/// A key of `[postgres]` that is an option of libpq.
pub(super) struct LibpqOption {
    /// The path of the key.
    pub(super) path: &'static str,
    /// The name of the libpq option.
    name: &'static str,
    /// The libpq environment variable for the option.
    pub(super) variable: &'static str,
}

const fn known(path: &'static str, name: &'static str, variable: &'static str) -> LibpqOption {
    LibpqOption { path, name, variable }
}

/// All keys that are libpq options. The first four are the alternative to `postgres.url`.
pub(super) const OPTIONS: [LibpqOption; 15] = [
    known("postgres.host", "host", "PGHOST"),
    known("postgres.port", "port", "PGPORT"),
    known("postgres.user", "user", "PGUSER"),
    known("postgres.dbname", "dbname", "PGDATABASE"),
    known("postgres.password", "password", "PGPASSWORD"),
    known("postgres.passfile", "passfile", "PGPASSFILE"),
    known("postgres.sslmode", "sslmode", "PGSSLMODE"),
    known("postgres.sslnegotiation", "sslnegotiation", "PGSSLNEGOTIATION"),
    known("postgres.sslrootcert", "sslrootcert", "PGSSLROOTCERT"),
    known("postgres.sslcert", "sslcert", "PGSSLCERT"),
    known("postgres.sslkey", "sslkey", "PGSSLKEY"),
    known("postgres.channel_binding", "channel_binding", "PGCHANNELBINDING"),
    known("postgres.target_session_attrs", "target_session_attrs", "PGTARGETSESSIONATTRS"),
    known("postgres.connect_timeout", "connect_timeout", "PGCONNECT_TIMEOUT"),
    known("postgres.application_name", "application_name", "PGAPPNAME"),
];

/// Returns the keys that cannot be combined with `postgres.url`: host, port, user and database name.
pub(super) fn parts() -> impl Iterator<Item = &'static str> {
    OPTIONS[..4].iter().map(|option| option.path)
}

/// Returns whether `postgres.user` comes from a source with higher priority than `postgres.url`. So processes that
/// share a configuration file can each have a role of their own.
pub(super) fn replaces_user(effective: &Effective) -> bool {
    let [user, url] = ["postgres.user", "postgres.url"].map(|path| effective.entry(path).map(|entry| &entry.origin));
    user.zip(url).is_some_and(|(user, url)| user > url && !user.same_layer(url))
}

/// Lets `postgres.url` override keys from a source with lower priority. For instance, a password in a URL from the
/// environment overrides the password in the file. Keys from the same source override the URL.
pub(super) fn apply_url_precedence(effective: &mut Effective) {
    let Ok(url) = url(effective) else { return };
    let Some(origin) = effective.entry("postgres.url").map(|entry| entry.origin.clone()) else { return };
    // Only the options after host, port, user and database name can be combined with a URL.
    for LibpqOption { path, name, .. } in &OPTIONS[4..] {
        if url.get(name).is_none() {
            continue;
        }
        let Some(entry) = effective.entries.iter_mut().find(|entry| entry.path == *path) else { continue };
        let has_lower_priority = entry.origin < origin && !entry.origin.same_layer(&origin);
        if has_lower_priority && entry.origin != ValueOrigin::Default {
            // Unset the key, so that the option in the URL applies.
            entry.value = None;
            entry.origin = ValueOrigin::Default;
            entry.secret_file = None;
        }
    }
}

/// Takes options that the configuration does not set from the variables of libpq.
pub(super) fn fill(effective: &mut Effective, variables: &[(OsString, OsString)], faults: &mut Vec<Fault>) {
    // An unparsable URL is reported later, during validation.
    let Ok(url) = url(effective) else { return };
    let has_passfile = effective.is_set("postgres.passfile") || url.get("passfile").is_some();
    for LibpqOption { path, name, variable } in &OPTIONS {
        let is_configured = effective.is_set(path) || url.get(name).is_some();
        // A configured password file takes precedence over `PGPASSWORD`.
        if is_configured || (*name == "password" && has_passfile) {
            continue;
        }
        let given = variables.iter().find(|(found, value)| found == variable && !value.is_empty());
        let (Some((_, value)), Some(key)) = (given, Key::find(path)) else { continue };
        let mut text = as_option(name, &value.to_string_lossy()).to_owned();
        if *name == "connect_timeout" {
            match text.trim().parse::<i64>() {
                // libpq's timeout is a number of seconds. As in a URL, 0 or less selects the default. A positive value
                // is set directly, because the key's upper limit does not apply to the variable.
                Ok(..=0) => continue,
                Ok(seconds) => {
                    let limit = Duration::from_secs(seconds.unsigned_abs());
                    effective.set_from_variable(path, variable, ConfigValue::Duration(limit));
                    continue;
                }
                Err(_) => text.push('s'),
            }
        }
        let raw = RawValue::Untyped(text);
        let Some(value) = ConfigValue::parse(key.kind, &raw) else {
            let found = raw.shown(key.kind);
            let what = format!("{path} (environment {variable}): expected {}, found {found}", key.kind.expects());
            faults.push(halt(CONFIG_VALUE, what));
            effective.faulty.insert((*path).to_owned());
            continue;
        };
        effective.set_from_variable(path, variable, value);
    }
}

/// Normalizes a variable's value as the same option in `DATABASE_URL` would be, and removes trailing line breaks.
fn as_option<'a>(name: &str, value: &'a str) -> &'a str {
    let value = value.trim_end_matches(['\r', '\n']);
    if name == "sslmode" { ssl_mode(value) } else { value }
}

/// Applies the TLS requirements of `DATABASE_URL` if another setting points to the same server, so that TLS is not
/// downgraded by accident. Only an explicit value in waljet's own settings can lower the requirements.
pub(super) fn keep_tls_of_database_url(effective: &mut Effective) {
    let Some(mut application) = of_database_url() else { return };
    let Ok(own_url) = url(effective) else { return };
    // These are the options that waljet would connect with.
    let Ok(effective_options) = options(effective) else { return };
    if Address::of(&application).servers != Address::of(&effective_options).servers {
        return;
    }
    // In libpq, `sslrootcert=system` implies `verify-full`.
    if application.get("sslrootcert") == Some("system") && effective_options.get("sslrootcert") != Some("system") {
        application.set("sslmode", "verify-full");
    }
    // Weaker modes and unset options have the strength `None`, which is less than any `Some`.
    let strength =
        |value: Option<&str>| ["require", "verify-ca", "verify-full"].iter().position(|mode| Some(*mode) == value);
    let is_set_by_user = |name: &str| {
        effective.is_given(&format!("postgres.{name}"))
            || effective.is_given("postgres.url") && own_url.get(name).is_some()
    };
    if is_set_by_user("sslmode") {
        return;
    }
    let is_stronger =
        |name: &&str| strength(application.get(name)) > strength(effective_options.get(name)) && !is_set_by_user(name);
    // Take over the modes that are stricter, and the CA certificates if none are configured.
    let mut names: Vec<&str> = ["sslmode", "channel_binding"].into_iter().filter(is_stronger).collect();
    names.extend(effective_options.get("sslrootcert").is_none().then_some("sslrootcert"));
    for (name, value) in names.into_iter().filter_map(|name| Some((name, application.get(name)?))) {
        effective.set_from_variable(&format!("postgres.{name}"), DATABASE_URL, ConfigValue::Text(value.to_owned()));
    }
}

/// Returns the options of `DATABASE_URL`. A missing host or port comes from the variables of libpq.
fn of_database_url() -> Option<Conninfo> {
    let mut application = Conninfo::parse(&DatabaseUrl::of_project(&exported(DATABASE_URL)?, true).ok()?.text).ok()?;
    add_variables(&mut application, &OPTIONS[..2], &exported);
    Some(application)
}

/// Returns the options of `postgres.url`, merged with those of the individual keys.
pub(super) fn options(effective: &Effective) -> Result<Conninfo, Fault> {
    let mut conninfo = url(effective)?;
    for LibpqOption { path, name, .. } in &OPTIONS {
        if let Some(value) = effective.plain(path) {
            conninfo.set(name, &value);
        }
    }
    Ok(conninfo)
}

/// Builds the address and credentials of the database. Files with secrets are reread for each connection.
pub(crate) fn connect(effective: &Effective) -> Result<ConnectOptions, Fault> {
    let conninfo = options(effective)?;
    let mut options = ConnectOptions::new(&conninfo).map_err(|fault| redact_url_error(effective, fault))?;
    options.is_default_database = true;
    options.password_file = effective.file("postgres.password");
    let has_fixed_password = effective.is_set("postgres.password") && options.password_file.is_none();
    // Rereading the URL from its file would undo a password or a user that another key has set.
    options.conninfo_file =
        effective.renewable_file("postgres.url").filter(|_| !has_fixed_password && !replaces_user(effective));
    options.connect_timeout = effective.duration_if("postgres.connect_timeout").unwrap_or(options.connect_timeout);
    Ok(options)
}

/// Stands in for a `postgres.url` whose file does not exist. Its host never resolves, and its `sslmode` is compatible
/// with all other options.
const UNKNOWN_URL: &str = "postgres://unknown@unknown.invalid/unknown?sslmode=verify-full";

/// Reads `postgres.url`, which may be unset.
fn url(effective: &Effective) -> Result<Conninfo, Fault> {
    match effective.value("postgres.url") {
        Some(ConfigValue::Urls(urls)) => {
            Conninfo::parse(&urls.concat()).map_err(|fault| redact_url_error(effective, fault))
        }
        _ if effective.absent_file("postgres.url").is_some() => Conninfo::parse(UNKNOWN_URL),
        _ => Ok(Conninfo::default()),
    }
}

/// Reads a connection string that was given instead of `[postgres]`. Options that it does not set come from the
/// variables of libpq.
///
/// # Errors
///
/// The string cannot be parsed. The error never reveals a password.
pub fn typed(text: &str) -> Result<ConnectOptions, Fault> {
    with_variables(text, &|variable| std::env::var(variable).ok())
}

/// Parses a validated list of database URLs. If the list is in a file, credentials are reread for each connection.
pub(super) fn databases(effective: &Effective, path: &str) -> Vec<ConnectOptions> {
    let file = effective.renewable_file(path);
    let read = |url: &String| {
        let mut options = typed(url).ok()?;
        options.list_file = file.clone().zip(Conninfo::parse(url).ok().as_ref().map(Conninfo::location));
        Some(options)
    };
    effective.urls(path).iter().filter_map(read).collect()
}

/// Parses a connection string, and fills in the options that it lacks from the variables that `variable` looks up.
fn with_variables(text: &str, variable: &dyn Fn(&str) -> Option<String>) -> Result<ConnectOptions, Fault> {
    let mut conninfo = Conninfo::parse(text)?;
    add_variables(&mut conninfo, &OPTIONS, variable);
    ConnectOptions::new(&conninfo).map_err(|fault| without_password(text, "the URL of the database", fault))
}

/// Fills in those of `options` that `conninfo` lacks, from libpq's environment variables.
fn add_variables(conninfo: &mut Conninfo, options: &[LibpqOption], variable: &dyn Fn(&str) -> Option<String>) {
    let has_passfile = conninfo.get("passfile").is_some();
    for LibpqOption { name, variable: known, .. } in options {
        if conninfo.get(name).is_none() && (*name != "password" || !has_passfile) {
            conninfo.set(name, as_option(name, &variable(known).unwrap_or_default()));
        }
    }
}

/// As [`without_password`], for `postgres.url`.
fn redact_url_error(effective: &Effective, fault: Fault) -> Fault {
    let Some(ConfigValue::Urls(urls)) = effective.value("postgres.url") else { return fault };
    without_password(&urls.concat(), "postgres.url", fault)
}

/// Prevents an error from showing a password that was read as something else, because it was not percent-encoded or
/// quoted.
fn without_password(url: &str, name: &str, fault: Fault) -> Fault {
    if !Printable::new(url).is_revealed_by(&fault.summary()) {
        return fault;
    }
    halt(
        fault.code,
        format!("{name} cannot be read: its user name or password contains special characters that must be escaped"),
    )
    .hint(
        "in a URL, write @ as %40, / as %2F, ? as %3F, & as %26, % as %25; in key=value pairs, put the value in single \
         quotes, with a \\ before ' and \\",
    )
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use super::super::file;
    use super::super::resolve::resolve;
    use super::*;

    fn filled(text: &str, variables: &[(&str, &str)]) -> (Effective, Vec<String>) {
        let (given, mut faults) = (file::read("w.toml", text).unwrap(), Vec::new());
        let mut effective = resolve(&given, &|_| Ok("from a file\n".to_owned()), &mut faults);
        let variables: Vec<_> = variables.iter().map(|(name, value)| (name.into(), value.into())).collect();
        fill(&mut effective, &variables, &mut faults);
        super::super::check::check(&effective, &mut faults);
        (effective, faults.into_iter().map(|fault| fault.message).collect())
    }

    #[test]
    fn a_typed_url_leaves_the_rest_to_the_variables() {
        let variables = |name: &str| match name {
            "PGUSER" => Some("billing".to_owned()),
            "PGHOST" => Some("other".to_owned()),
            "PGPASSWORD" => Some("secret\n".to_owned()),
            _ => None,
        };
        let options = with_variables("postgres://db.example/shop", &variables).unwrap();
        assert_eq!(options.describe(), "billing@db.example:5432/shop");
        assert!(options.environment().unwrap().contains(&("PGPASSWORD", "secret".to_owned())));
        let fault = with_variables("postgres://u:pa/ss@db.example/shop", &variables).unwrap_err();
        assert!(!fault.summary().contains("ss@"), "{}", fault.summary());
    }

    /// Where the relay connects to, and with which password.
    fn described(text: &str, variables: &[(&str, &str)]) -> String {
        let (effective, faults) = filled(text, variables);
        assert_eq!(faults, Vec::<String>::new());
        let password = match effective.value("postgres.password") {
            Some(ConfigValue::Secret(secret)) => secret.expose().to_owned(),
            _ => "none".to_owned(),
        };
        format!("{} {password}", connect(&effective).unwrap().describe())
    }

    #[test]
    fn variables_of_libpq_fill_what_is_open_and_nothing_else() {
        let all = [("PGHOST", "h"), ("PGPORT", "7"), ("PGUSER", "u"), ("PGDATABASE", "d"), ("PGPASSWORD", "p")];
        assert_eq!(described("", &all), "u@h:7/d p");
        assert_eq!(described("[postgres]\nurl = \"postgres://a:b@c/e\"\n", &all), "a@c:7/e none");
        assert_eq!(described("[postgres]\nurl = \"postgres:///e\"\n", &all), "u@h:7/e p");
        assert_eq!(described("[postgres]\nhost = \"x\"\nuser = \"y\"\n", &all), "y@x:7/d p");
        assert_eq!(described("[postgres]\npassword_file = \"/f\"\n", &all), "u@h:7/d from a file");
        assert_eq!(described("[postgres]\npassfile = \"/f\"\n", &all), "u@h:7/d none");
    }

    #[test]
    fn a_variable_of_libpq_is_shown_as_the_origin_and_checked_as_the_key() {
        let variables = [("PGSSLMODE", "verify-ca"), ("PGCONNECT_TIMEOUT", "3"), ("PGCHANNELBINDING", "maybe")];
        let (effective, faults) = filled("[postgres]\nurl = \"postgres://a@b/c\"\n", &variables);
        assert_eq!(
            faults,
            ["postgres.channel_binding (environment PGCHANNELBINDING): expected \"disable\" or \"prefer\" or \
                 \"require\", found \"maybe\""]
        );
        let entry = effective.entry("postgres.sslmode").unwrap();
        assert_eq!(entry.origin.to_string(), "environment PGSSLMODE");
        assert_eq!(connect(&effective).unwrap().connect_timeout, Duration::from_secs(3));
    }

    #[test]
    fn a_key_beside_a_url_overrides_what_the_url_says() {
        let beside = "password = \"p&w\"\nsslmode = \"require\"\n";
        for url in ["postgres://a:x@b/c?sslmode=disable", "host=b user=a password=x dbname=c"] {
            let (effective, _) = filled(&format!("[postgres]\nurl = \"{url}\"\n{beside}"), &[]);
            let options = connect(&effective).unwrap();
            assert_eq!(
                (options.describe().as_str(), options.ssl_mode),
                ("a@b:5432/c", waljet_postgres::SslMode::Require)
            );
        }
    }

    #[test]
    fn a_url_overrides_keys_of_a_source_with_lower_priority() {
        let text = "[postgres]\nurl = \"postgres://a@b/c\"\npassword_file = \"/f\"\nsslmode = \"require\"\n";
        let of = |url: &str| {
            let (mut given, mut faults) = (file::read("w.toml", text).unwrap(), Vec::new());
            let (path, origin) =
                ("postgres.url".to_owned(), ValueOrigin::Environment("WALJET_POSTGRES__URL".to_owned()));
            given.push(super::super::origin::GivenValue { path, raw: RawValue::Untyped(url.to_owned()), origin });
            let mut effective = resolve(&given, &|_| Ok("from a file\n".to_owned()), &mut faults);
            apply_url_precedence(&mut effective);
            fill(&mut effective, &[], &mut faults);
            assert!(faults.is_empty(), "{faults:?}");
            let options = connect(&effective).unwrap();
            (options.describe(), options.password_file.is_some(), options.ssl_mode)
        };
        let require = waljet_postgres::SslMode::Require;
        assert_eq!(of("postgres://admin:x@b/c"), ("admin@b:5432/c".to_owned(), false, require));
        // Options that the URL does not set still come from the file.
        assert_eq!(of("postgres://admin@b/c"), ("admin@b:5432/c".to_owned(), true, require));
    }

    #[test]
    fn parts_become_one_address() {
        let text = "[postgres]\nhost = [\"a\", \"b\"]\nport = [1, 2]\nuser = \"o'x\"\ndbname = \"d\"\npassword = \"p \
                    w\\\\\"\n";
        assert_eq!(described(text, &[]), "o'x@a:1,b:2/d p w\\");
        assert_eq!(filled(&text.replace("[1, 2]", "[1, 2, 3]"), &[]).1.len(), 1);
    }
}
