//! Parses connection strings in the two forms of libpq.
//!
//! ```text
//! postgres://user:password@host:port,host:port/database?option=value&…     each part percent-encoded
//! host=a,b port=5432 user='it\'s me' …
//! ```
//!
//! Both give the same result: names with values. If a name occurs twice, the last value counts.

use std::collections::BTreeMap;
use std::fmt;
use std::iter::Peekable;
use std::str::Chars;

use waljet_fault::Fault;

use crate::error::invalid;

/// Connection options by their libpq names. `Debug` shows the names only, never a value.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Conninfo(BTreeMap<String, String>);

impl Conninfo {
    /// Reads either form.
    ///
    /// # Errors
    ///
    /// A part is not valid. The fault never contains the text, because that may contain the password.
    pub fn parse(text: &str) -> Result<Self, Fault> {
        let text = text.trim();
        match text.strip_prefix("postgres://").or_else(|| text.strip_prefix("postgresql://")) {
            Some(rest) => url(rest),
            None => pairs(text),
        }
    }

    /// Returns the value of an option.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// Sets an option. An empty value removes it, as in libpq.
    pub fn set(&mut self, name: &str, value: &str) {
        if value.is_empty() {
            self.0.remove(name);
        } else {
            self.0.insert(name.to_owned(), value.to_owned());
        }
    }

    /// Returns only the options that locate the database (host, address, port and name), without credentials.
    #[must_use]
    pub fn location(&self) -> Self {
        let is_location =
            |(name, _): &(String, String)| ["host", "hostaddr", "port", "dbname"].contains(&name.as_str());
        Self(self.0.clone().into_iter().filter(is_location).collect())
    }

    /// Returns all options.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }
}

impl fmt::Debug for Conninfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

/// Reads what follows the scheme of a URL.
fn url(rest: &str) -> Result<Conninfo, Fault> {
    let mut conninfo = Conninfo::default();
    // As in libpq, user and password end at the first @, if no slash is before it.
    let credentials = rest.find(['@', '/']).filter(|at| rest[*at..].starts_with('@'));
    let address = credentials.map_or(rest, |at| &rest[at + 1..]);
    if let Some(at) = credentials {
        let (user, password) = rest[..at].split_once(':').unwrap_or((&rest[..at], ""));
        conninfo.set("user", &decoded("user", user)?);
        conninfo.set("password", &decoded("password", password)?);
    }
    let (address, query) = address.split_once('?').unwrap_or((address, ""));
    // Otherwise a part of a password would be used as a host and appear in messages.
    if address.contains('@') {
        let what = "the URL of the database contains an @ after the one that ends user and password";
        return Err(invalid(what).hint("in a user or password, write @ as %40, / as %2F and : as %3A"));
    }
    let (hosts, database) = address.split_once('/').unwrap_or((address, ""));
    let (mut names, mut ports) = (Vec::new(), Vec::new());
    for host in hosts.split(',') {
        let (name, port) = match host.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            Some((name, port)) => (name, port.strip_prefix(':').unwrap_or(port)),
            None => host.split_once(':').unwrap_or((host, "")),
        };
        names.push(decoded("host", name)?);
        ports.push(decoded("port", port)?);
    }
    if names.iter().any(|name| !name.is_empty()) {
        conninfo.set("host", &names.join(","));
    }
    if ports.iter().any(|port| !port.is_empty()) {
        conninfo.set("port", &ports.join(","));
    }
    conninfo.set("dbname", &decoded("database", database)?);
    for option in query.split('&').filter(|option| !option.is_empty()) {
        let (name, value) = option.split_once('=').ok_or_else(|| invalid("an option of the URL has no value"))?;
        match (decoded("name of an option", name)?.as_str(), decoded(name, value)?.as_str()) {
            // Drivers for Java use this.
            ("ssl", "true") => conninfo.set("sslmode", "require"),
            (name, value) => conninfo.set(name, value),
        }
    }
    Ok(conninfo)
}

/// Decodes the percent encoding of a part of a URL.
fn decoded(part: &str, text: &str) -> Result<String, Fault> {
    let decode = || {
        let (mut bytes, mut rest) = (Vec::with_capacity(text.len()), text.as_bytes());
        while let Some((&first, tail)) = rest.split_first() {
            if first != b'%' {
                bytes.push(first);
                rest = tail;
                continue;
            }
            let (hex, tail) = tail.split_at_checked(2)?;
            let byte = u8::from_str_radix(std::str::from_utf8(hex).ok()?, 16).ok()?;
            // As in libpq, %00 is not allowed.
            bytes.push(Some(byte).filter(|byte| *byte != 0)?);
            rest = tail;
        }
        String::from_utf8(bytes).ok()
    };
    decode().ok_or_else(|| {
        let what = format!("the {part} in the URL of the database is not correctly percent-encoded");
        invalid(what).hint("write a percent sign as %25")
    })
}

/// Reads `name = value` pairs.
fn pairs(text: &str) -> Result<Conninfo, Fault> {
    let mut conninfo = Conninfo::default();
    let mut chars = text.chars().peekable();
    let skip_whitespace = |chars: &mut Peekable<Chars<'_>>| while chars.next_if(|c| c.is_whitespace()).is_some() {};
    loop {
        skip_whitespace(&mut chars);
        if chars.peek().is_none() {
            return Ok(conninfo);
        }
        let mut name = String::new();
        while let Some(c) = chars.next_if(|c| *c != '=' && !c.is_whitespace()) {
            name.push(c);
        }
        skip_whitespace(&mut chars);
        if chars.next() != Some('=') {
            return Err(invalid("the connection options are neither a postgres:// URL nor key=value pairs"));
        }
        skip_whitespace(&mut chars);
        let value = value(&mut chars).ok_or_else(|| invalid(format!("the value of {name} has no closing quote")))?;
        conninfo.set(&name, &value);
    }
}

/// Reads a value with or without quotes. After a backslash, the next character has no special meaning.
fn value(chars: &mut Peekable<Chars<'_>>) -> Option<String> {
    let quoted = chars.next_if_eq(&'\'').is_some();
    let mut value = String::new();
    loop {
        match chars.peek() {
            None => return (!quoted).then_some(value),
            Some('\'') if quoted => {
                chars.next();
                return Some(value);
            }
            Some(c) if !quoted && c.is_whitespace() => return Some(value),
            Some('\\') => {
                chars.next();
                value.push(chars.next()?);
            }
            Some(_) => value.extend(chars.next()),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a failed parse fails the test")]
mod tests {
    use super::*;

    fn parsed(text: &str) -> String {
        let conninfo = Conninfo::parse(text).unwrap();
        conninfo.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(" ")
    }

    /// The examples of the manual, section 34.1.1.2, and other common forms.
    #[test]
    fn urls_are_read_as_libpq_reads_them() {
        for (url, expected) in [
            ("postgresql://", ""),
            ("postgresql://localhost", "host=localhost"),
            ("postgresql://localhost:5433", "host=localhost port=5433"),
            ("postgresql://localhost/mydb", "dbname=mydb host=localhost"),
            ("postgresql://user@localhost", "host=localhost user=user"),
            ("postgresql://user:secret@localhost", "host=localhost password=secret user=user"),
            (
                "postgresql://other@localhost/otherdb?connect_timeout=10&application_name=myapp",
                "application_name=myapp connect_timeout=10 dbname=otherdb host=localhost user=other",
            ),
            (
                "postgresql://host1:123,host2:456/somedb?target_session_attrs=any",
                "dbname=somedb host=host1,host2 port=123,456 target_session_attrs=any",
            ),
            ("postgresql:///mydb?host=localhost&port=5433", "dbname=mydb host=localhost port=5433"),
            ("postgresql://[2001:db8::1234]/database", "dbname=database host=2001:db8::1234"),
            ("postgresql://[::1]:5,b/d", "dbname=d host=::1,b port=5,"),
            ("postgresql://%2Fvar%2Flib%2Fpostgresql/dbname", "dbname=dbname host=/var/lib/postgresql"),
            (
                "postgresql://user@localhost:5433/mydb?options=-c%20synchronous_commit%3Doff",
                "dbname=mydb host=localhost options=-c synchronous_commit=off port=5433 user=user",
            ),
            (
                "postgres://u%40x:p%3A%2F%3F%23@h/d%2F1?ssl=true",
                "dbname=d/1 host=h password=p:/?# sslmode=require user=u@x",
            ),
            ("postgres://u:p?w#@h/d?user=v&password=", "dbname=d host=h user=v"),
        ] {
            assert_eq!(parsed(url), expected, "{url}");
        }
    }

    #[test]
    fn pairs_may_have_quotes_blanks_and_backslashes() {
        let text = r" host=db port = 5433 user=u password='it\'s a \\ x' options='-c a=b' dbname='' host=c\ d ";
        assert_eq!(parsed(text), r"host=c d options=-c a=b password=it's a \ x port=5433 user=u");
    }

    #[test]
    fn what_was_not_encoded_is_reported_and_never_shown() {
        for (text, part) in [
            ("postgres://u:hunter%2@h/d", "the password"),
            ("postgres://u:100%@h/d", "the password"),
            ("postgres://u:hunter@2@h/d", "an @"),
            ("postgres://u:hunter/2@h/d", "an @"),
            ("postgres://h/d?sslrootcert=%zz", "the sslrootcert"),
            ("postgres://h/d?sslmode", "an option"),
            ("host=h password='hunter", "the value of password"),
            ("hunter2", "neither"),
        ] {
            let fault = Conninfo::parse(text).unwrap_err();
            assert!(fault.summary().contains(part) && !fault.summary().contains("hunter"), "{}", fault.summary());
        }
        assert_eq!(format!("{:?}", Conninfo::parse("host=h password=hunter2").unwrap()), r#"{"host", "password"}"#);
    }
}
