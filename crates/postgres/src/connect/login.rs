//! Looks up the role and the password. The lookup is repeated for each connection, so that credentials can be rotated
//! while the relay runs.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::{fs, io};

use waljet_fault::Fault;

use crate::connect::conninfo::Conninfo;
use crate::connect::options::{ConnectOptions, Endpoint};
use crate::connect::server_error::{at_login, from_client};
use crate::connect::url_list::split_urls;
use crate::error::{AUTHENTICATION, AUTHENTICATION_METHOD, METHODS, exposed_password, invalid, unbound};

/// The default socket directories of PostgreSQL and of distributions. A password file calls them `localhost`.
const DEFAULT_SOCKET_DIRECTORIES: [&str; 3] = ["/tmp", "/var/run/postgresql", "/run/postgresql"];

/// The text of the I/O error with which a connection refuses to send the password in clear text.
pub(super) const PASSWORD_WITHHELD: &str = "password withheld";

/// Role and password.
pub(crate) struct Login {
    /// The role.
    pub(crate) user: String,
    /// The password, if one is configured.
    pub(crate) password: Option<Vec<u8>>,
    /// Explains a missing password in the error message.
    ignored_file: Option<IgnoredFile>,
}

/// A password file that exists and was not used.
enum IgnoredFile {
    OpenToOthers(PathBuf),
    Unreadable(PathBuf, io::Error),
}

impl Login {
    /// Finds role and password for one address. The password comes from the first of: `password_file`, the file with
    /// the URL, the options themselves, and libpq's password file.
    pub(crate) fn at(endpoint: &Endpoint, options: &ConnectOptions) -> Result<Self, Fault> {
        let mut login = Self { user: options.user().to_owned(), password: None, ignored_file: None };
        let mut password = options.password.clone();
        if let Some(path) = &options.conninfo_file {
            let conninfo = Conninfo::parse(&line(path)?)?;
            login.user = conninfo.get("user").map_or(login.user, str::to_owned);
            password = conninfo.get("password").map(str::to_owned);
        } else if let Some(listed) =
            options.list_file.as_ref().and_then(|(path, location)| find_in_url_list(path, location))
        {
            login.user = listed.get("user").map_or(login.user, str::to_owned);
            // The password given at startup may have come from an environment variable.
            password = listed.get("password").map(str::to_owned).or(password);
        }
        if let Some(path) = &options.password_file {
            password = Some(line(path)?);
        }
        login.password = password.map(String::into_bytes);
        if login.password.is_none()
            && let Some(path) = options.passfile.clone().or_else(|| Some(std::env::home_dir()?.join(".pgpass")))
        {
            login.read_passfile(path, endpoint, options)?;
        }
        Ok(login)
    }

    /// Looks for the password in libpq's password file.
    fn read_passfile(&mut self, path: PathBuf, endpoint: &Endpoint, options: &ConnectOptions) -> Result<(), Fault> {
        let text = match waljet_tls::read_lines(&path) {
            Ok(text) => text,
            // The default file is optional, and may be meant for other programs.
            Err(error) if options.passfile.is_none() => {
                self.ignored_file = path.exists().then_some(IgnoredFile::Unreadable(path, error));
                return Ok(());
            }
            Err(error) => return Err(unreadable(&path, error)),
        };
        if is_open_to_others(&path) {
            self.ignored_file = Some(IgnoredFile::OpenToOthers(path));
            return Ok(());
        }
        let host = match endpoint {
            Endpoint::Unix { directory, .. }
                if DEFAULT_SOCKET_DIRECTORIES.iter().any(|known| directory == Path::new(known)) =>
            {
                "localhost".to_owned()
            }
            _ => endpoint.host(),
        };
        let wanted = [&host, &endpoint.port().to_string(), options.dbname(), &self.user];
        self.password = text.lines().find_map(|line| password(line, wanted));
        Ok(())
    }

    /// Returns the fault for a server that requires a password although none is configured.
    pub(crate) fn missing(&self) -> Fault {
        let what = format!("the server requires a password for {}, but none is configured", self.user);
        match &self.ignored_file {
            None => Fault::new(AUTHENTICATION, what)
                .hint("set postgres.password_file, postgres.password or postgres.passfile"),
            Some(IgnoredFile::Unreadable(path, why)) => {
                Fault::new(AUTHENTICATION, format!("{what}: {} was ignored: {why}", path.display()))
                    .hint("correct that file, or set postgres.password_file, postgres.password or postgres.passfile")
            }
            Some(IgnoredFile::OpenToOthers(path)) => {
                let path = path.display();
                Fault::new(AUTHENTICATION, format!("{what}: {path} was ignored, because other users may read it"))
                    .hint(format!("chmod 600 {}", waljet_fault::shell_operand(&path.to_string())))
            }
        }
    }
}

/// Returns the fault for a failed login of the SQL client. It is the same as for the replication connection.
pub(crate) fn from_login(context: &str, login: &Login, error: tokio_postgres::Error) -> Fault {
    // The client reports these errors only as texts.
    let why = Error::source(&error).map(ToString::to_string).unwrap_or_default();
    match why.as_str() {
        "password missing" => login.missing(),
        PASSWORD_WITHHELD => exposed_password(),
        "server did not use channel binding" => unbound(),
        "unsupported authentication method" | "unsupported SASL mechanism" => {
            Fault::new(AUTHENTICATION_METHOD, format!("could not {context}")).cause(error).hint(METHODS)
        }
        _ => at_login(from_client(context, error)),
    }
}

/// Returns the password of a line `host:port:database:user:password`, if its first four fields match `wanted`. A `*`
/// matches everything. A colon or backslash in a field follows a backslash.
fn password(line: &str, wanted: [&str; 4]) -> Option<Vec<u8>> {
    if line.starts_with('#') {
        return None;
    }
    let mut fields = vec![String::new()];
    let mut is_escaped = false;
    for c in line.chars() {
        match (c, fields.last_mut()) {
            ('\\', _) if !is_escaped => {
                is_escaped = true;
                continue;
            }
            (':', _) if !is_escaped => fields.push(String::new()),
            (c, Some(field)) => field.push(c),
            (_, None) => {}
        }
        is_escaped = false;
    }
    let matches = fields.len() > 4 && fields.iter().zip(wanted).all(|(field, wanted)| field == "*" || field == wanted);
    matches.then(|| fields.swap_remove(4).into_bytes())
}

/// Whether other users than the owner may read or write a file.
#[cfg(unix)]
fn is_open_to_others(path: &Path) -> bool {
    use std::os::unix::fs::PermissionsExt;

    fs::metadata(path).is_ok_and(|file| file.permissions().mode() & 0o077 != 0)
}

#[cfg(not(unix))]
fn is_open_to_others(_path: &Path) -> bool {
    false
}

/// Finds a database in a file of URLs. If the database is no longer listed, the credentials from startup stay in use,
/// because the set of databases only changes with a restart.
fn find_in_url_list(path: &Path, location: &Conninfo) -> Option<Conninfo> {
    let urls = split_urls(&waljet_tls::read_text(path).ok()?);
    urls.iter().filter_map(|url| Conninfo::parse(url).ok()).find(|listed| listed.location() == *location)
}

/// Reads a secret. A line break at the end is not part of it, since editors and `echo` add one.
fn line(path: &Path) -> Result<String, Fault> {
    let text = waljet_tls::read_text(path).map_err(|error| unreadable(path, error))?;
    Ok(text.trim_end_matches(['\r', '\n']).to_owned())
}

fn unreadable(path: &Path, error: io::Error) -> Fault {
    let what = format!("could not read the password from {}", path.display());
    invalid(what).hint("check the path; the user of this process must be allowed to read the file").cause(error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unreadable_default_file_is_named_when_a_password_is_missing() {
        let path = std::env::temp_dir().join(format!("waljet-pgpass-{}", std::process::id()));
        let options = ConnectOptions::parse("host=h user=u").unwrap();
        let message = || {
            let mut login = Login { user: "u".to_owned(), password: None, ignored_file: None };
            login.read_passfile(path.clone(), &options.endpoints()[0], &options).unwrap();
            login.missing().message
        };
        fs::create_dir(&path).unwrap();
        assert!(message().contains(&format!("{} was ignored: ", path.display())), "{}", message());
        fs::remove_dir(&path).unwrap();
        assert!(!message().contains("ignored"));
    }

    #[test]
    fn the_first_line_that_fits_gives_the_password() {
        let lines = "# a comment\n\
                     db:5432:shop:other:no\n\
                     db:5433:*:relay:no\n\
                     db:*:sh\\:op:re\\\\lay:p\\:w\\\\d:rest\n\
                     *:*:*:*:any\n\
                     short:1:2\n";
        let find = |wanted: [&str; 4]| {
            let found = lines.lines().find_map(|line| password(line, wanted));
            found.map(|password| String::from_utf8_lossy(&password).into_owned())
        };
        assert_eq!(find(["db", "5432", "sh:op", "re\\lay"]).as_deref(), Some("p:w\\d"));
        assert_eq!(find(["db", "5432", "shop", "relay"]).as_deref(), Some("any"));
        assert_eq!(password("a:1:2:3:p", ["b", "1", "2", "3"]), None);
    }
}
