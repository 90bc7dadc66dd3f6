//! Redacts passwords and tokens in URLs and connection strings, so that they can be printed.
//!
//! A password that was not percent-encoded or quoted may contain any character, so its end is not certain. Text after
//! the start of a secret is shown only if it cannot be part of the secret: after the last `@`, or as an option that
//! libpq knows.
//!
//! `Printable::new` reads one text from left to right, either as `scheme://login@location?query` or as `key=value`
//! pairs, and appends each piece to `shown` or hides it. The *login* is `user:password` or a token. The functions at
//! the end of the file handle comma-separated lists of URLs, in which a comma may also belong to a password.

use super::HIDDEN;

/// Options of libpq that hold no secret. The value of any other is hidden: it may be a misspelt `password`.
const PUBLIC_OPTIONS: [&str; 33] = [
    "application_name",
    "channel_binding",
    "client_encoding",
    "connect_timeout",
    "dbname",
    "fallback_application_name",
    "gssdelegation",
    "gssencmode",
    "gsslib",
    "host",
    "hostaddr",
    "keepalives",
    "keepalives_count",
    "keepalives_idle",
    "keepalives_interval",
    "krbsrvname",
    "load_balance_hosts",
    "options",
    "passfile",
    "port",
    "replication",
    "ssl",
    "ssl_max_protocol_version",
    "ssl_min_protocol_version",
    "sslcert",
    "sslcertmode",
    "sslkey",
    "sslmode",
    "sslnegotiation",
    "sslrootcert",
    "target_session_attrs",
    "tcp_user_timeout",
    "user",
];

/// A URL or a connection string, split into what may be printed and what may not.
#[derive(Default)]
pub(crate) struct Printable {
    /// The text with [`HIDDEN`] instead of all that may be a secret.
    pub shown: String,
    /// The texts that were replaced.
    hidden: Vec<String>,
    /// Whether an option with a possible secret was seen. Its value may contain `&` or spaces, so later unknown options
    /// may be parts of it, and are hidden completely.
    in_secret: bool,
}

/// What the scheme of a URL says about the text before its `@`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scheme {
    /// The text is `user:password`, or only a user.
    Postgres,
    /// The text is `user:password`, or a token. This is for NATS and HTTP, and for an address without a scheme.
    Known,
    /// All of the text may be secret: in `app://x@host`, the user may be `app` and the password `//x`.
    Unknown,
}

impl Scheme {
    fn named(name: &str) -> Self {
        match name {
            "postgres" | "postgresql" => Self::Postgres,
            "nats" | "tls" | "ws" | "wss" | "http" | "https" => Self::Known,
            _ => Self::Unknown,
        }
    }
}

/// What follows the scheme of a URL: `login@location?query`.
struct UrlParts<'a> {
    login: Option<&'a str>,
    /// The hosts, their ports, and the path.
    location: &'a str,
    query: Option<&'a str>,
}

/// How an option is shown, based on its name.
#[derive(PartialEq, Eq)]
enum OptionVisibility {
    Public,
    /// A misspelt public option, or `password`: the name is shown, the value is hidden.
    ValueHidden,
    /// Any other name. Its value is hidden, and after a secret so is the name.
    Unknown,
}

impl Printable {
    /// Finds and hides the secrets in a text.
    pub(crate) fn new(text: &str) -> Self {
        let mut this = Self::default();
        if let Some((scheme, rest)) = text.split_once("://")
            && is_scheme(without_jdbc(scheme))
        {
            this.shown = format!("{scheme}://");
            this.address(Scheme::named(without_jdbc(scheme)), rest);
        } else if is_connection_string(text) {
            this.pairs(text);
        } else {
            this.address(Scheme::Known, text);
        }
        this
    }

    /// Returns whether a message contains any word of the hidden texts.
    pub(crate) fn is_revealed_by(&self, message: &str) -> bool {
        let words = |text: &str| -> Vec<String> {
            text.split(|c: char| !c.is_alphanumeric()).filter(|word| !word.is_empty()).map(str::to_owned).collect()
        };
        let found = words(message);
        self.hidden.iter().flat_map(|text| words(text)).any(|word| found.contains(&word))
    }

    fn hide(&mut self, text: &str) {
        self.shown.push_str(HIDDEN);
        self.hidden.push(text.to_owned());
    }

    /// Appends what follows the scheme to `shown`. If its parts cannot be told apart, all of it counts as the login.
    fn address(&mut self, scheme: Scheme, text: &str) {
        let of_libpq = UrlParts::of_libpq(text).filter(|_| scheme == Scheme::Postgres);
        let is_split_as_in_libpq = of_libpq.is_some();
        let Some(UrlParts { login, location, query }) = of_libpq.or_else(|| UrlParts::split_at_last_at_sign(text))
        else {
            return self.login(scheme, text);
        };
        if let Some(login) = login {
            let is_only_a_user = is_split_as_in_libpq && !login.contains(':');
            if is_only_a_user {
                self.shown.push_str(login);
            } else {
                self.login(scheme, login);
            }
            self.shown.push('@');
        }
        self.shown.push_str(location);
        self.query(query);
    }

    /// Writes the name of a user, if there is one, and hides the rest.
    fn login(&mut self, scheme: Scheme, text: &str) {
        match text.split_once(':').filter(|(name, _)| scheme != Scheme::Unknown && !name.contains(['@', '/', '?'])) {
            Some((name, rest)) => {
                self.shown.push_str(&format!("{name}:"));
                self.hide(rest);
            }
            None => self.hide(text),
        }
    }

    fn query(&mut self, query: Option<&str>) {
        for (at, option) in query.into_iter().flat_map(|query| query.split('&')).enumerate() {
            self.shown.push(if at == 0 { '?' } else { '&' });
            match option.split_once('=') {
                Some((name, value)) => self.option(name, "=", value),
                None => self.hide(option),
            }
        }
    }

    /// Writes an option; `between` separates its name from its value.
    fn option(&mut self, name: &str, between: &str, value: &str) {
        match visibility(name) {
            OptionVisibility::Public => self.shown.push_str(&format!("{name}{between}{value}")),
            OptionVisibility::Unknown if self.in_secret => self.hide(&format!("{name}{between}{value}")),
            found => {
                self.in_secret |= found == OptionVisibility::Unknown || name.contains("password");
                self.shown.push_str(&format!("{name}{}", between.trim_end()));
                self.hide(value);
            }
        }
    }

    /// Writes `name = value` pairs, as libpq reads them. Where they cannot be read, nothing more is shown.
    fn pairs(&mut self, text: &str) {
        let mut rest = text;
        while !rest.trim_start().is_empty() {
            let start = rest.len() - rest.trim_start().len();
            self.shown.push_str(&rest[..start]);
            rest = &rest[start..];
            let name = &rest[..rest.find(|c: char| c == '=' || c.is_whitespace()).unwrap_or(rest.len())];
            let after = &rest[name.len()..];
            let value = after.trim_start().strip_prefix('=').map(str::trim_start);
            let Some((value, end)) = value.and_then(|value| Some((value, value_end(value)?))) else {
                return self.hide(rest);
            };
            // Hide the rest if this name may be part of a secret: it is unknown and follows one, or it has a colon
            // without a port. In `app:c2VjcmV0==`, what looks like a name is a login whose `@host` was forgotten.
            let may_continue_secret = self.in_secret && visibility(name) == OptionVisibility::Unknown;
            if may_continue_secret || !has_only_numeric_ports(name) {
                return self.hide(rest);
            }
            let equals_sign_with_spaces = &after[..after.len() - value.len()];
            self.option(name, equals_sign_with_spaces, &value[..end]);
            rest = &value[end..];
        }
    }
}

impl<'a> UrlParts<'a> {
    /// Ends the login as libpq does: at an `@` that comes before any slash. `None` if another `@` may be the real end.
    fn of_libpq(text: &'a str) -> Option<Self> {
        let login_end = text.find(['@', '/']).filter(|at| text[*at..].starts_with('@'));
        let address = Self::split(text, login_end)?;
        let is_option = |option: &str| {
            option.split_once('=').is_some_and(|(name, _)| visibility(name) != OptionVisibility::Unknown)
        };
        // An `@` in the query cannot be the end of a password if the whole query consists of recognized options.
        let is_query = address.query.is_none_or(|query| !query.contains('@') || query.split('&').all(is_option));
        (!address.location.contains('@') && is_query).then_some(address)
    }

    /// Ends the login at the last `@`, so that its password may contain any character.
    fn split_at_last_at_sign(text: &'a str) -> Option<Self> {
        Self::split(text, text.rfind('@'))
    }

    /// Splits at the `@` with this index, if any. Returns `None` if part of a password might end up in the location.
    fn split(text: &'a str, at: Option<usize>) -> Option<Self> {
        let (login, rest) = at.map_or((None, text), |at| (Some(&text[..at]), &text[at + 1..]));
        let (location, query) = rest.split_once('?').map_or((rest, None), |(location, query)| (location, Some(query)));
        let is_certain = match login {
            // In `db?password=p@w`, the `@` belongs to the value of an option.
            Some(login) => !login.split_once('?').is_some_and(|(_, query)| query.contains('=')),
            // In `app:hunter2/shop`, the `@host` was forgotten.
            None => has_only_numeric_ports(location),
        };
        is_certain.then_some(Self { login, location, query })
    }
}

/// Returns whether a text without a scheme consists of `key=value` pairs. A text with an `@` may instead be a login
/// with `=` in its password, so it counts only if it begins with the name of an option.
fn is_connection_string(text: &str) -> bool {
    let first_word = text.split(|c: char| c == '=' || c.is_whitespace()).find(|word| !word.is_empty());
    let begins_with_option = || first_word.is_some_and(|name| visibility(name) != OptionVisibility::Unknown);
    text.contains('=') && (!text.contains('@') || begins_with_option())
}

/// Returns whether every colon after a host is followed by a port number, and not by the rest of `user:password`.
fn has_only_numeric_ports(location: &str) -> bool {
    let hosts = location.split('/').next().unwrap_or_default();
    hosts.split(',').all(|host| port_of(host).bytes().all(|byte| byte.is_ascii_digit()))
}

/// Returns what follows the colon of a host, which may be an IPv6 address in brackets.
pub(crate) fn port_of(host: &str) -> &str {
    host.rsplit_once(']').map_or(host, |(_, port)| port).split_once(':').map_or("", |(_, port)| port)
}

fn visibility(name: &str) -> OptionVisibility {
    let is_near = |known: &&str| name.len() > 4 && strsim::osa_distance(name, known) <= 1 + name.len() / 6;
    match name {
        _ if PUBLIC_OPTIONS.contains(&name) => OptionVisibility::Public,
        "password" | "sslpassword" => OptionVisibility::ValueHidden,
        _ if PUBLIC_OPTIONS.iter().any(is_near) => OptionVisibility::ValueHidden,
        _ => OptionVisibility::Unknown,
    }
}

/// Returns where the first value of a connection string ends; `None` if a quote is not closed.
fn value_end(value: &str) -> Option<usize> {
    let is_quoted = value.starts_with('\'');
    let mut escaped = false;
    for (at, c) in value.char_indices().skip(usize::from(is_quoted)) {
        match c {
            _ if escaped => escaped = false,
            '\\' => escaped = true,
            '\'' if is_quoted => return Some(at + 1),
            c if c.is_whitespace() && !is_quoted => return Some(at),
            _ => {}
        }
    }
    (!is_quoted).then_some(value.len())
}

/// Returns a list of URLs with their secrets hidden. A URL that was split at a comma in its password is rejoined and
/// shown as one.
pub fn printable_urls(urls: &[String]) -> Vec<String> {
    if has_ambiguous_comma(urls) {
        return vec![HIDDEN.to_owned()];
    }
    groups(urls).into_iter().map(|group| Printable::new(&group.join(",")).shown).collect()
}

/// Returns whether an unknown scheme follows a comma. `nats://a:7,x://y@b` may be two URLs, or one with the password
/// `7,x://y`, so none of it can be shown.
pub(crate) fn has_ambiguous_comma(urls: &[String]) -> bool {
    let mut later = urls.iter().skip(1).filter_map(|url| url.split_once("://"));
    later.any(|(scheme, _)| is_scheme(scheme) && Scheme::named(scheme) == Scheme::Unknown)
}

/// Returns whether one of the URLs of a list was split at a comma of its password. For example, `nats://u:a,b@host`
/// arrives as the two items `nats://u:a` and `b@host`.
pub(crate) fn has_split_url(urls: &[String]) -> bool {
    urls.chunk_by(|_, next| !has_scheme(next)).any(|urls| {
        // The first item has a scheme but no `@`, and a later item looks like the end of its login.
        let ends_login = |url: &String| url.split_once('@').is_some_and(|(rest, _)| !rest.contains(':'));
        let lacks_login_end = has_scheme(&urls[0]) && !urls[0].contains('@');
        let location = urls[0].split_once("://").map_or("", |(_, location)| location);
        lacks_login_end
            && urls[1..].iter().any(|url| ends_login(url) || url.contains('@') && !has_only_numeric_ports(location))
    })
}

/// Groups the items of a list that may be parts of one URL. Items without a scheme join the previous one, up to the
/// last item with an `@`. If any of them has options (`?` or `=`), all of them join.
fn groups(urls: &[String]) -> Vec<&[String]> {
    let mut groups = Vec::new();
    for urls in urls.chunk_by(|_, next| !has_scheme(next)) {
        let has_options = urls.iter().any(|url| url.contains(['?', '=']));
        let up_to_last_login = urls.iter().rposition(|url| url.contains('@')).map_or(0, |last| last + 1);
        let (first, rest) = urls.split_at(if has_options { urls.len() } else { up_to_last_login });
        groups.extend((!first.is_empty()).then_some(first));
        groups.extend(rest.chunks(1));
    }
    groups
}

fn has_scheme(url: &str) -> bool {
    url.split_once("://").is_some_and(|(scheme, _)| is_scheme(scheme))
}

fn without_jdbc(scheme: &str) -> &str {
    scheme.strip_prefix("jdbc:").unwrap_or(scheme)
}

fn is_scheme(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphabetic())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(text: &str) -> String {
        Printable::new(text).shown
    }

    #[test]
    fn passwords_and_tokens_are_hidden_and_all_else_is_shown() {
        for (text, expected) in [
            ("postgres://app:pw@db:5432/x?sslmode=require", "postgres://app:<hidden>@db:5432/x?sslmode=require"),
            ("postgres://app@db/x", "postgres://app@db/x"),
            (
                "postgres://app:pw@a:1,b:2/x?application_name=me@x",
                "postgres://app:<hidden>@a:1,b:2/x?application_name=me@x",
            ),
            ("postgresql://db/x?user=a&password=pw&port=1", "postgresql://db/x?user=a&password=<hidden>&port=1"),
            ("postgres://[::1]:5/x", "postgres://[::1]:5/x"),
            ("nats://tok@host:4222", "nats://<hidden>@host:4222"),
            ("tls://u:p@host", "tls://u:<hidden>@host"),
            ("u:p@host:4222", "u:<hidden>@host:4222"),
            ("host:4222", "host:4222"),
            ("host=db password='p w' user=x", "host=db password=<hidden> user=x"),
            ("host=db password = p\\ w user=x", "host=db password =<hidden> user=x"),
            ("host=db sslpassword=abc", "host=db sslpassword=<hidden>"),
        ] {
            assert_eq!(shown(text), expected);
        }
    }

    #[test]
    fn what_was_mistyped_hides_what_may_be_a_part_of_a_secret() {
        for (text, expected) in [
            ("postgres://app:p@w/d@db/x", "postgres://app:<hidden>@db/x"),
            ("postgres://app:p?w/d@db/x?sslmode=require", "postgres://app:<hidden>@db/x?sslmode=require"),
            ("postgres://app:p?w=d/@db/x", "postgres://app:<hidden>"),
            ("postgres://app:hunter2/x", "postgres://app:<hidden>"),
            ("postgres://app@db/x?pasword=p&w", "postgres://app@db/x?pasword=<hidden>&<hidden>"),
            ("postgres://app:pw@db/x?sslmod=require", "postgres://app:<hidden>@db/x?sslmod=<hidden>"),
            ("host=db pasword=pw user=x", "host=db pasword=<hidden> user=x"),
            ("host=db password=p w user=x", "host=db password=<hidden> <hidden>"),
            ("host=db password='p'w=d user=x", "host=db password=<hidden><hidden>"),
            ("host=db password='p w", "host=db <hidden>"),
            ("postgres://db?password=p@w", "postgres://<hidden>"),
            ("postgres://db:5432?password=p@w", "postgres://db:<hidden>"),
            ("to=ken@host:4222", "<hidden>@host:4222"),
            ("mysql://app:pw@db/x", "mysql://<hidden>@db/x"),
            ("http://c:4318/v1?api-key=pw", "http://c:4318/v1?api-key=<hidden>"),
        ] {
            assert_eq!(shown(text), expected);
        }
    }

    #[test]
    fn a_comma_in_a_password_splits_no_url() {
        let urls = |text: &str| text.split(',').map(str::to_owned).collect::<Vec<_>>();
        let whole = urls("nats://u:p@a:1,nats://u:p@b:2,c:3");
        assert_eq!(printable_urls(&whole), ["nats://u:<hidden>@a:1", "nats://u:<hidden>@b:2", "c:3"]);
        for text in ["nats://u:12,34@a:1,b:2", "nats://u:p,w:d@a:1,b:2"] {
            assert_eq!(printable_urls(&urls(text)), ["nats://u:<hidden>@a:1", "b:2"]);
            assert!(has_split_url(&urls(text)), "{text}");
        }
        for text in ["nats://u:7,x://y@a:1,b:2", "nats://u:p@a,natss://u:pw=="] {
            assert_eq!(printable_urls(&urls(text)), [HIDDEN]);
        }
        for text in ["nats://a:1,u:p@b:2", "nats://u:p@a:1,u:p@b:2", "a:1,b:2"] {
            assert!(!has_split_url(&urls(text)), "{text}");
        }
    }

    /// Some characters that only passwords use in these tests, then those that are special in a URL or a connection
    /// string.
    const CHARACTERS: &str = "XYZÄ789:/?#[]@!$&'()*+,;=% \\\"-._~";

    #[test]
    fn no_part_of_any_password_is_shown_in_whatever_way_it_was_typed() {
        let (seed, characters) = (fastrand::u64(..), CHARACTERS.chars().collect::<Vec<_>>());
        let mut random = fastrand::Rng::with_seed(seed);
        for _ in 0..1_000 {
            let secret: String =
                (0..random.usize(1..14)).map(|_| characters[random.usize(..characters.len())]).collect();
            let encoded: String = secret.bytes().map(|byte| format!("%{byte:02X}")).collect();
            let quoted = secret.replace('\\', "\\\\").replace('\'', "\\'");
            let token = secret.replace(':', "");
            for text in [
                format!("postgres://app:{secret}@db:5432/shop"),
                format!("postgres://app:{secret}@a:1,b:2/shop?sslmode=require"),
                format!("postgres://app:{encoded}@db/shop"),
                format!("postgres://db/shop?user=app&password={secret}&port=1"),
                format!("postgres://db?password={secret}"),
                format!("postgres://db:5432?user=app&password={secret}"),
                format!("host=db user=app password={secret} dbname=shop"),
                format!("host=db user=app password='{secret}' dbname=shop"),
                format!("host=db user=app password='{quoted}' dbname=shop"),
                format!("nats://app:{secret}@nats:4222"),
                format!("nats://{token}@nats:4222"),
                format!("nats://a:4222,nats://app:{secret}@nats:4222"),
                format!("app:{secret}@nats:4222"),
            ] {
                let urls: Vec<String> = text.split(',').map(str::to_owned).collect();
                for shown in [shown(&text), printable_urls(&urls).join(",")] {
                    let found = shown.find(|c| CHARACTERS[..8].contains(c));
                    assert_eq!(found, None, "seed {seed}: {text:?} is shown as {shown:?}");
                }
            }
        }
    }
}
